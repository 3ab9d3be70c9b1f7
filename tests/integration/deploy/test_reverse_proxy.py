"""Which requests the reverse proxies in deploy/ forward to the booking service, and which they reject."""

import asyncio
import json
import shutil
import ssl
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
import trustme

from dbgrains.testing.redis_server import free_port
from tests.architecture.source import ROOT

pytestmark = pytest.mark.thorough

HOST = "booking.example.com"

PROXIES = [
    pytest.param(name, marks=pytest.mark.skipif(shutil.which(name) is None, reason=f"{name} is not installed"), id=name)
    for name in ("nginx", "traefik")
]


def nginx(folder: Path, port: int, service: int) -> list[str]:
    """The command for nginx with our file, other ports, and a folder of its own."""
    site = (ROOT / "deploy" / "nginx.conf").read_text(encoding="utf-8")
    site = site.replace("443", f"127.0.0.1:{port}").replace("127.0.0.1:8000", f"127.0.0.1:{service}")
    (folder / "site.conf").write_text(site.replace("/etc/nginx/", f"{folder}/"))
    paths = "".join(
        f"{name}_temp_path {folder}/{name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    (folder / "nginx.conf").write_text(
        f"daemon off; pid {folder}/pid; events {{}} http {{ access_log off; {paths} include site.conf; }}"
    )
    return ["nginx", "-p", str(folder), "-c", str(folder / "nginx.conf"), "-e", "stderr"]


def traefik(folder: Path, port: int, service: int) -> list[str]:
    """The command for Traefik likewise."""
    rules = (ROOT / "deploy" / "traefik.yaml").read_text(encoding="utf-8")
    rules = rules.replace("127.0.0.1:8000", f"127.0.0.1:{service}")
    files = f"{{certFile: {folder}/booking.crt, keyFile: {folder}/booking.key}}"
    (folder / "rules.yaml").write_text(f"{rules}\ntls: {{certificates: [{files}]}}\n")
    return [
        "traefik",
        f"--entryPoints.websecure.address=127.0.0.1:{port}",
        f"--providers.file.filename={folder}/rules.yaml",
        "--global.checkNewVersion=false",
    ]


@asynccontextmanager
async def behind(name: str, folder: Path) -> AsyncIterator[httpx.AsyncClient]:
    """A client of the booking service behind this proxy."""
    authority, port, service = trustme.CA(), free_port(), free_port()
    certificate = authority.issue_cert(HOST)
    certificate.cert_chain_pems[0].write_to_path(folder / "booking.crt")
    certificate.private_key_pem.write_to_path(folder / "booking.key")
    context = ssl.create_default_context()
    authority.configure_trust(context)
    command = ("-m", "uvicorn", "booking:app", "--port", str(service), "--proxy-headers", "--log-level", "warning")
    server = await asyncio.create_subprocess_exec(sys.executable, *command, cwd=ROOT / "examples" / "booking")
    proxy = await asyncio.create_subprocess_exec(*{"nginx": nginx, "traefik": traefik}[name](folder, port, service))
    try:
        async with httpx.AsyncClient(transport=Named(port, context), base_url=f"https://{HOST}") as client:
            while True:
                with suppress(httpx.TransportError):
                    if (await client.get("/concerts/jazz")).status_code == 200:
                        break
                await asyncio.sleep(0.05)
            yield client
    finally:
        for process in (proxy, server):
            process.terminate()
            await process.wait()


class Named(httpx.AsyncHTTPTransport):
    """Connects to a port of this machine, whatever host a URL names."""

    def __init__(self, port: int, context: ssl.SSLContext) -> None:
        super().__init__(verify=context)
        self._port = port

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        request.extensions = {**request.extensions, "sni_hostname": request.url.host}
        request.url = request.url.copy_with(host="127.0.0.1", port=self._port)
        return await super().handle_async_request(request)


@pytest.mark.timeout(60)
@pytest.mark.parametrize("name", PROXIES)
async def test_only_buyer_routes_are_forwarded(name: str, tmp_path: Path):
    async with behind(name, tmp_path) as client:
        async with client.stream("GET", "/concerts/jazz/events") as events:
            lines = events.aiter_lines()
            first: Any = json.loads((await anext(lines)).removeprefix("data: "))
            held = await client.post("/concerts/jazz/seats/A1", params={"buyer": "ada"})
            while not (line := await anext(lines)):
                pass
        hidden = [(await client.get(path)).status_code for path in ("/health", "/health/readyz", "/docs", "/")]
        large = await client.post("/concerts/jazz/seats/A2", params={"buyer": "ada"}, content=b"x" * 100_000)
        with pytest.raises((httpx.ConnectError, httpx.HTTPStatusError)):  # by a new connection, or by this one
            (await client.get("https://elsewhere.example/concerts/jazz")).raise_for_status()

    assert first["A1"] == "free"
    assert held.status_code == 200
    assert json.loads(line.removeprefix("data: ")) == {"A1": "held"}
    assert hidden == [404] * 4
    assert large.status_code == 413


@pytest.mark.timeout(60)
@pytest.mark.parametrize("name", PROXIES)
async def test_client_can_buy_with_20_pages_open(name: str, tmp_path: Path):
    async with behind(name, tmp_path) as client, AsyncExitStack() as pages:
        opened = [await pages.enter_async_context(client.stream("GET", "/concerts/jazz/events")) for _ in range(21)]
        held = await client.post("/concerts/jazz/seats/A1", params={"buyer": "ada"})

    assert [page.status_code for page in opened] == [200] * 20 + [429]
    assert held.status_code == 200
