"""The devices example, started with the command in its README and watched in a real browser."""

import asyncio
import re
import signal
import sys
from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.support.browser import browser_page, needs_chromium

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(120), needs_chromium]

COMMAND = Path(__file__).parents[3] / "examples" / "devices" / "fleet_web.py"


async def url_in(log: asyncio.StreamReader) -> str:
    lines = []
    async for line in log:
        lines.append(line.decode())
        if found := re.search(r"running on (http://\S+)", lines[-1]):
            return found[1]
    raise AssertionError("".join(lines))


async def test_map_shows_the_fleet_and_zooms(monkeypatch):
    monkeypatch.delenv("DBGRAINS_REDIS", raising=False)
    server = await asyncio.create_subprocess_exec(
        sys.executable, COMMAND, "--vehicles", "200", "--port", "0", stderr=asyncio.subprocess.PIPE
    )
    try:
        url = await url_in(server.stderr)
        async with browser_page(requests_may_fail=True) as page:
            await page.goto(url)
            await expect(page.get_by_text("Vehicles in view: 200.")).to_be_visible()

            await page.get_by_role("img").click()
            await expect(page.get_by_text(re.compile(r"Vehicles in view: \d\d\."))).to_be_visible()

            server.send_signal(signal.SIGINT)  # an open page must not delay the shutdown
            _, log = await server.communicate()
            await expect(page.get_by_text("Reconnecting")).to_be_visible()
    finally:
        if server.returncode is None:
            server.kill()
            await server.communicate()

    assert "Traceback" not in log.decode()
