"""The counters as Restate virtual objects: a Restate server in front of a Python service on Hypercorn."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import restate
import uvloop
from hypercorn.asyncio import serve
from hypercorn.config import Config

from benchmarks.durable_http.service import COUNTERS, READY_S, Databases, Service
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone
from dbgrains.testing.redis_server import DIES_WITH_US, free_port

SETTINGS: Final = """\
disable-telemetry = true
listen-mode = "tcp"
bind-ip = "127.0.0.1"
advertised-host = "127.0.0.1"
bind-port = {fabric}
[admin]
bind-address = "127.0.0.1:{admin}"
[ingress]
bind-address = "127.0.0.1:{ingress}"
"""

_NO_PROXY: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))

counter = restate.VirtualObject("Counter")


@counter.handler()
async def increment(context: restate.ObjectContext) -> int:
    value: int = (await context.get("value") or 0) + 1
    context.set("value", value)
    return value


@counter.handler(kind="shared")
async def get(context: restate.ObjectSharedContext) -> int:
    value: int = await context.get("value") or 0
    return value


@asynccontextmanager
async def start(_: Databases) -> AsyncIterator[Service]:
    port, admin, ingress = free_port(), free_port(), free_port()
    with _server(SETTINGS.format(fabric=free_port(), admin=admin, ingress=ingress)):
        async with await MemberProcess.start(__name__, str(port), ready_timeout_s=READY_S):
            await asyncio.to_thread(_post_when_ready, admin, "/deployments", {"uri": f"http://127.0.0.1:{port}"})
            await asyncio.to_thread(_post_when_ready, ingress, "/Counter/0/get")
            yield Service(ingress, "/Counter/%d/increment", partial(asyncio.to_thread, _stored_total, ingress))


@contextmanager
def _server(settings: str) -> Iterator[None]:
    """Run restate-server in a temporary directory. Its log is added to any error."""
    with tempfile.TemporaryDirectory(prefix="dbgrains-restate-") as directory:
        config, log = Path(directory, "restate.toml"), Path(directory, "log")
        config.write_text(settings)
        command = ["/bin/sh", "-c", DIES_WITH_US, "restate-server", "--no-logo", "--config-file", str(config)]
        environment = {"PATH": os.environ["PATH"]}  # RESTATE_* variables would override the settings
        with (
            log.open("wb") as output,
            subprocess.Popen(
                command, cwd=directory, env=environment, stdin=subprocess.PIPE, stdout=output, stderr=output
            ),
        ):  # leaving the block closes stdin, which kills the server
            try:
                yield
            except Exception as error:
                error.add_note(f"restate-server logged:\n{log.read_text()[-2000:]}")
                raise


def _stored_total(ingress: int) -> int:
    with ThreadPoolExecutor(16) as pool:
        return sum(pool.map(partial(_post, ingress), (f"/Counter/{number}/get" for number in range(COUNTERS))))


def _post_when_ready(port: int, path: str, body: object = None) -> None:
    deadline = time.monotonic() + READY_S
    while True:
        try:
            _post(port, path, body)
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)
        else:
            return


def _post(port: int, path: str, body: object = None) -> Any:
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", method="POST")
    if body is not None:
        request.data = json.dumps(body).encode()
        request.add_header("Content-Type", "application/json")
    with _NO_PROXY.open(request, timeout=30) as response:
        return json.load(response)


async def main() -> None:
    config = Config()
    config.bind = [f"127.0.0.1:{sys.argv[1]}"]
    config.keep_alive_max_requests = sys.maxsize  # by default Hypercorn closes a connection after 1,000 requests
    config.keep_alive_timeout = 600
    announce()
    await serve(restate.app([counter]), config, shutdown_trigger=parent_gone)


if __name__ == "__main__":
    uvloop.run(main())
