"""A real Chromium without a window, driven by its DevTools protocol."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import aiohttp

from tests.support.waiting import until

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")

OPTIONS = (
    "--headless=new", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run", "--disable-quic",
    "--disable-background-networking", "--disable-component-update", "--disable-sync", "--remote-debugging-port=0",
    *(["--no-sandbox"] if hasattr(os, "geteuid") and os.geteuid() == 0 else []),  # root can't start it otherwise
)  # fmt: skip

START_S = 60.0


class Page:
    """One page of the browser."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self.errors: list[str] = []
        """Errors of its scripts, and what the browser has refused by its security policy."""
        self._socket = socket
        self._numbers = count(1)
        self._answers: dict[int, asyncio.Future[Any]] = {}

    async def call(self, method: str, **parameters: Any) -> Any:
        """Call a method of the protocol."""
        number = next(self._numbers)
        answer = self._answers[number] = asyncio.get_running_loop().create_future()
        await self._socket.send_json({"id": number, "method": method, "params": parameters})
        return await answer

    async def evaluate(self, expression: str) -> Any:
        """Return the value of a JavaScript expression."""
        found = await self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in found, found["exceptionDetails"]
        return found["result"].get("value")

    async def text(self) -> str:
        """What a reader sees."""
        return str(await self.evaluate("document.body?.innerText ?? ''"))

    async def open(self, url: str) -> None:
        """Go to a URL."""
        await self.call("Page.navigate", url=url)

    async def shows(self, text: str, timeout: float = 30.0) -> None:
        """Wait until the page shows a text."""

        async def is_shown() -> bool:
            try:
                return text in await self.text()
            except AssertionError as error:
                if "Inspected target navigated" not in str(error):
                    raise
                return False  # the page was replaced during the read

        await until(is_shown, timeout)

    async def looks_like(self, width: int, height: int, *, phone: bool = False, dark: bool = False) -> None:
        """Change the size of the window, the kind of device, and the colours that the user prefers."""
        await self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=2 if phone else 1,
            mobile=phone,
        )  # fmt: skip
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        await self.call("Emulation.setEmulatedMedia", features=[scheme])

    async def picture(self, path: Path) -> None:
        """Save what the window shows as PNG."""
        found = await self.call("Page.captureScreenshot", format="png")
        path.write_bytes(base64.b64decode(found["data"]))

    async def listen(self) -> None:
        """Take what the browser sends, until it closes the connection."""
        async for message in self._socket:
            found = json.loads(message.data)
            if (answer := self._answers.pop(found.get("id", 0), None)) is not None:
                if "error" in found:
                    answer.set_exception(AssertionError(found["error"]))
                else:
                    answer.set_result(found["result"])
            elif found.get("method") == "Log.entryAdded" and found["params"]["entry"]["level"] == "error":
                self.errors.append(found["params"]["entry"]["text"])
            elif found.get("method") == "Runtime.exceptionThrown":
                self.errors.append(str(found["params"]["exceptionDetails"]))


@asynccontextmanager
async def a_page() -> AsyncIterator[Page]:
    """Start the browser with an empty page; it has ended afterwards."""
    assert CHROMIUM is not None
    with TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        process = await asyncio.create_subprocess_exec(
            CHROMIUM, *OPTIONS, f"--user-data-dir={profile}", "about:blank",
            stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL,
        )  # fmt: skip
        try:
            announced = Path(profile, "DevToolsActivePort")
            await until(lambda: announced.exists() and announced.read_text().count("\n"), START_S)
            address = f"http://127.0.0.1:{announced.read_text().splitlines()[0]}"
            async with aiohttp.ClientSession() as session:
                async with session.get(f"{address}/json/list") as answer:
                    target = next(target for target in await answer.json() if target["type"] == "page")
                async with session.ws_connect(target["webSocketDebuggerUrl"], max_msg_size=0) as socket:
                    page = Page(socket)
                    listening = asyncio.create_task(page.listen())
                    await page.call("Page.enable")
                    await page.call("Log.enable")
                    await page.call("Runtime.enable")
                    yield page
                    await socket.close()
                    await listening
        finally:
            process.terminate()
            await process.wait()
