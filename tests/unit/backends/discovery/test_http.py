"""Calls to the HTTP API of a registry, here a small server in a thread."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread

import pytest

from dbgrains.backends.discovery.http import HttpApi
from dbgrains.errors import StorageUnavailableError
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TIMEOUT_S = 2.0


class Server(BaseHTTPRequestHandler):
    """Responds to a request only after `may_respond` is set."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    received, may_respond, responded = Event(), Event(), Event()

    def do_GET(self) -> None:
        self.received.set()
        self.may_respond.wait()
        with suppress(ConnectionError):
            self.send_response(200)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"ok")
        self.responded.set()

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing."""


@pytest.fixture
async def api() -> AsyncIterator[HttpApi]:
    for event in (Server.received, Server.may_respond, Server.responded):
        event.clear()
    with ThreadingHTTPServer(("127.0.0.1", 0), Server) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        api = HttpApi(f"http://127.0.0.1:{server.server_port}", timeout_s=TIMEOUT_S, headers=dict)
        yield api
        await api.close()
        Server.may_respond.set()
        server.shutdown()
        thread.join()


async def test_blocked_event_loop_causes_no_timeout(api: HttpApi):
    call = asyncio.create_task(api.call("GET", "/"))
    await until(Server.received.is_set)  # uvloop may buffer a write until a later iteration

    Server.may_respond.set()
    assert Server.responded.wait(30)
    time.sleep(TIMEOUT_S)  # noqa: ASYNC251  blocks the event loop past the deadline

    assert (await call).body == b"ok"


async def test_unresponsive_server_times_out(api: HttpApi):
    with pytest.raises(StorageUnavailableError, match="no answer within 2 s"):
        await api.call("GET", "/")
