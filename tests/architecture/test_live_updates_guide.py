"""What the guide "Live updates" says of its reader and its endpoint. tests/multiprocess/asgi has the crashes."""

import asyncio
import sys
from contextlib import asynccontextmanager

import pytest
from fastapi.testclient import TestClient

from dbgrains import Cluster, StorageUnavailableError
from tests.architecture.pages import empty_module, examples
from tests.architecture.source import ROOT
from tests.support.waiting import until


@pytest.fixture
def guide(monkeypatch):
    module = empty_module("chat")
    monkeypatch.setitem(sys.modules, "chat", module)
    for block in examples(ROOT / "docs/guides/live-updates.md"):
        if block.prints is None:
            exec(compile(block.text, "live-updates.md", "exec", dont_inherit=True), vars(module))
    monkeypatch.setenv("DBGRAINS_REDIS", "unused")
    module.Cluster = lambda name, redis, **options: Cluster(name, **options)  # these tests need no database
    return module


class Feed:
    """Stands in for the room, so that a test decides which of the stored changes are announced."""

    def __init__(self, guide, cluster):
        self._guide, self._publisher = guide, cluster.publisher()
        self.stored = self.reads = 0
        self.sent = []
        self.is_client_ready = asyncio.Event()
        self.is_client_ready.set()

    async def since(self, number):
        self.reads += 1
        return [self._guide.Change(one, "") for one in range(number + 1, self.stored + 1)]

    async def send(self, change):
        await self.is_client_ready.wait()
        self.sent.append(change.number)

    async def announce(self, *numbers):
        for number in numbers:
            self.stored = max(self.stored, number)
            await self._publisher.publish("feed", self._guide.Change(number, ""), wait_for="delivered")


@asynccontextmanager
async def followed(guide):
    async with guide.new_cluster() as cluster, asyncio.TaskGroup() as tasks:
        feed = Feed(guide, cluster)
        following = tasks.create_task(guide.follow(cluster, "feed", 0, feed.since, feed.send))
        await until(lambda: feed.reads)
        yield feed
        following.cancel()


@pytest.mark.parametrize(("announced", "repairs"), [((1, 2, 3, 4), 0), ((1, 2, 1, 3, 3, 4), 0), ((1, 3, 2, 4), 1)])
async def test_reader_repairs_only_gaps(guide, announced, repairs):
    async with followed(guide) as feed:
        await feed.announce(*announced)
        await until(lambda: 4 in feed.sent)

    assert (feed.sent, feed.reads - 1) == ([1, 2, 3, 4], repairs)


async def test_slow_client_catches_up(guide):
    async with followed(guide) as feed:
        feed.is_client_ready.clear()
        await feed.announce(*range(1, 151))
        feed.is_client_ready.set()
        await until(lambda: 150 in feed.sent)

    assert (feed.sent, feed.reads) == (list(range(1, 151)), 2)


async def test_silence_reveals_a_lost_last_message(guide):
    guide.QUIET_S = 0.01
    async with followed(guide) as feed:
        feed.stored = 1
        await until(lambda: feed.sent)

    assert feed.sent == [1]


@pytest.mark.parametrize("line", [{"key": "k" * 300, "text": "tea"}, {"key": "k", "text": 5}])
def test_invalid_line_is_rejected(guide, line):
    with TestClient(guide.app) as client, client.websocket_connect("/rooms/tea?user=ada") as socket:
        socket.send_json(line)

        assert socket.receive_json() == {"rejected": line["key"]}


def test_outage_closes_the_socket(guide, monkeypatch):
    async def unavailable(*_args, **_options):
        raise StorageUnavailableError("no response")

    monkeypatch.setattr(Cluster, "subscribe", unavailable)
    with TestClient(guide.app) as client, client.websocket_connect("/rooms/tea?user=ada") as socket:
        closed = socket.receive()

    assert closed["code"] == 1013


def test_resent_line_is_said_once_and_users_share_no_keys(guide):
    with TestClient(guide.app) as client:
        for user, text in [("ada", "Hello"), ("ada", "Hello"), ("bob", "Hi, Ada")]:
            with client.websocket_connect(f"/rooms/tea?user={user}") as socket:
                socket.send_json({"key": "1", "text": text})
                while "saved" not in socket.receive_json():
                    pass

        with client.websocket_connect("/rooms/tea?user=carol&after=0") as socket:
            assert socket.receive_json() == {"number": 1, "text": "Hello"}
            assert socket.receive_json() == {"number": 2, "text": "Hi, Ada"}
