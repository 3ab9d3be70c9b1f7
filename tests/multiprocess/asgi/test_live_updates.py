"""The code of the guide "Live updates", under uvicorn and with real WebSocket clients."""

import asyncio
import json
import sys
from contextlib import ExitStack, contextmanager, suppress
from itertools import count

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import WebSocketException

from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.architecture.pages import examples
from tests.architecture.source import ROOT
from tests.multiprocess.support.web_server import WebServer
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(400)]

SERVERS = 3
ROOMS = 6
"""Enough for the killed member to host some of the rooms, topics and queues."""
LINES = 20
"""Lines of each client around one fault."""
RECOVERY_S = 90
RECONNECT_S = 0.1


class Client:
    """A browser that does the two duties of the guide. After a lost connection, it tries the next server."""

    def __init__(self, name, room, urls):
        self.name, self.room, self._urls = name, room, urls
        self.changes = []
        self.saved = []
        self.connections = 0
        self._unsent = asyncio.Queue()
        self._in_flight = None
        self._numbers = count()

    def say(self, lines):
        for _ in range(lines):
            self._unsent.put_nowait(f"{self.name} {next(self._numbers)}")

    async def run(self):
        for attempt in count():
            after = self.changes[-1]["number"] if self.changes else 0
            url = f"{self._urls[attempt % len(self._urls)]}/rooms/{self.room}?user={self.name}&after={after}"
            with suppress(OSError, WebSocketException):
                async with connect(url, proxy=None) as socket, asyncio.TaskGroup() as tasks:
                    self.connections += 1
                    is_saved = asyncio.Event()
                    writing = tasks.create_task(self._write(socket, is_saved))
                    await self._read(socket, is_saved)
                    writing.cancel()
            await asyncio.sleep(RECONNECT_S)

    async def _write(self, socket, is_saved):
        with suppress(WebSocketException):
            while True:
                self._in_flight = self._in_flight or await self._unsent.get()
                is_saved.clear()
                await socket.send(json.dumps({"key": self._in_flight, "text": self._in_flight}))
                await is_saved.wait()

    async def _read(self, socket, is_saved):
        with suppress(WebSocketException):
            async for text in socket:
                message = json.loads(text)
                assert "rejected" not in message
                if "saved" in message:
                    self.saved.append(message["saved"])
                    self._in_flight = None
                    is_saved.set()
                else:
                    self.changes.append(message)


@contextmanager
def database(store):
    """Yields the environment that names the database, and a function that crashes and restarts it."""
    if store == "redis":
        with EmbeddedRedis(persistent=True, options={"appendfsync": "always"}, skip_quarantine=True) as redis:
            yield {"DBGRAINS_REDIS": redis.url}, lambda: redis.restart(crash=True)
    else:
        with PostgresServer() as postgres:
            yield {"DBGRAINS_POSTGRES": postgres.dsn}, lambda: (postgres.stop(crashes=True), postgres.start())


def application(store):
    """The guide's `chat.py`. Its poll is turned off, because that would hide a topic that delivers nothing."""
    blocks = [block.text for block in examples(ROOT / "docs/guides/live-updates.md") if block.prints is None]
    assert any("QUIET_S = " in block for block in blocks)
    source = "\n".join([*blocks, "QUIET_S = 3600\n"])
    return source.replace('redis=os.environ["DBGRAINS_REDIS"]', f'{store}=os.environ["DBGRAINS_{store.upper()}"]')


async def say_through(clients, fault, lines=LINES):
    """Have every client say its lines, and inject the fault while they do."""
    before = len(clients[0].saved)
    for client in clients:
        client.say(lines)
    await until(lambda: any(len(client.saved) > before + lines // 4 for client in clients), RECOVERY_S)
    await asyncio.to_thread(fault)
    await until(lambda: all(len(client.saved) == before + lines for client in clients), RECOVERY_S)


async def all_have_heard(clients):
    await until(lambda: all(len(client.changes) >= SERVERS * len(client.saved) for client in clients), RECOVERY_S)


async def test_clients_get_each_change_once_through_crashes(store, tmp_path):
    (tmp_path / "chat.py").write_text(application(store))
    with database(store) as (environment, restart_database), ExitStack() as stack:
        servers = [WebServer(tmp_path, "chat:app", **environment) for _ in range(SERVERS)]
        for server in servers:
            stack.callback(server.end)
            stack.callback(lambda server=server: sys.stderr.write(server.output))  # shown after a failure
        await asyncio.gather(*(server.listens() for server in servers))
        urls = [server.url.replace("http", "ws") for server in servers]
        clients = [
            Client(f"client-{first}", f"room-{room}", urls[first:] + urls[:first])
            for room in range(ROOMS)
            for first in range(SERVERS)
        ]

        async with asyncio.TaskGroup() as tasks:
            running = [tasks.create_task(client.run()) for client in clients]
            await say_through(clients, lambda: None)
            await all_have_heard(clients)
            await say_through(clients, servers[0].process.kill)
            await all_have_heard(clients)
            await say_through(clients, restart_database)
            await say_through(clients, lambda: None, lines=1)  # without the poll, only a later line may show a gap
            await all_have_heard(clients)
            for task in running:
                task.cancel()

        assert [server.ended for server in servers] == [True, False, False]
        assert not any("Exception in ASGI application" in server.output for server in servers)
    for client in clients:
        neighbors = [other for other in clients if other.room == client.room]
        texts = [change["text"] for change in client.changes]
        assert client.changes == neighbors[0].changes
        assert [change["number"] for change in client.changes] == list(range(1, SERVERS * len(client.saved) + 1))
        assert [text for text in texts if text.startswith(client.name)] == client.saved
    assert all(client.connections > 1 for client in clients[::SERVERS])
