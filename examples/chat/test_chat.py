"""The chat, as its browsers see it."""

import asyncio
from typing import Any

import chat
import pytest
from fastapi.testclient import TestClient

from dbgrains import MemorySubscriberStore, Props, Reminders, Topics
from dbgrains.testing import cluster_of


@pytest.fixture(autouse=True)
def in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the tests out of the databases that the shell's variables name."""
    monkeypatch.delenv("DBGRAINS_REDIS", raising=False)
    monkeypatch.delenv("DBGRAINS_POSTGRES", raising=False)


class Browser:
    """An open page."""

    def __init__(self, socket: Any) -> None:
        self.socket = socket
        self.lines: list[tuple[str, str]] = []
        self.people: list[str] = []
        self.position = self.error = ""

    def until(self, condition: Any) -> None:
        while not condition():
            news = self.socket.receive_json()
            if "line" in news:
                self.lines.append((news["line"]["who"], news["line"]["text"]))
            if "people" in news:
                self.people = news["people"]["names"]
            self.position = news.get("position", self.position)
            self.error = news.get("error", self.error)


@pytest.fixture
def client():
    with TestClient(chat.app) as client:
        yield client


def test_clients_get_ordered_lines_and_presence(client: TestClient):
    with client.websocket_connect("/rooms/tea/socket?who=Ada") as first:
        ada = Browser(first)
        ada.until(lambda: ada.people == ["Ada"])
        first.send_text("hello")
        with client.websocket_connect("/rooms/tea/socket?who=Bob") as second:
            bob = Browser(second)
            second.send_text("hi <b>Ada</b>")

            for one in (ada, bob):
                one.until(lambda one=one: len(one.lines) == 2)
                assert one.lines == [("Ada", "hello"), ("Bob", "hi <b>Ada</b>")]
            ada.until(lambda: ada.people == ["Ada", "Bob"])
        ada.until(lambda: ada.people == ["Ada"])


def test_reconnect_replays_missed_lines_once(client: TestClient):
    with client.websocket_connect("/rooms/tea/socket?who=Ada") as socket:
        ada = Browser(socket)
        for number in range(5):
            socket.send_text(f"line {number}")
        ada.until(lambda: len(ada.lines) == 3)
        after_three = ada.position
        ada.until(lambda: len(ada.lines) == 5)  # a test client that closes cancels the handler, also with unread lines

    with client.websocket_connect(f"/rooms/tea/socket?who=Ada&after={after_three}") as socket:
        again = Browser(socket)
        again.until(lambda: len(again.lines) == 2)

        assert again.lines == [("Ada", "line 3"), ("Ada", "line 4")]


def test_last_lines_arrive_after_disconnect(client: TestClient):
    texts = [f"line {number}" for number in range(20)]
    sent = [*texts[:5], "x" * (chat.TEXT_MAX + 1), *texts[5:]]
    events = [{"type": "websocket.connect"}, *({"type": "websocket.receive", "text": text} for text in sent)]

    async def receive():
        await asyncio.sleep(0)
        return events.pop(0) if events else {"type": "websocket.disconnect", "code": 1000}

    async def send(event):
        if event["type"] == "websocket.send":
            raise ConnectionResetError  # as a server does whose client has gone

    scope = {"type": "websocket", "path": "/rooms/tea/socket", "query_string": b"who=Ada", "headers": []}
    client.portal.call(chat.app, {**scope, "state": client.app_state}, receive, send)

    with client.websocket_connect("/rooms/tea/socket?who=Bob") as socket:
        bob = Browser(socket)
        bob.until(lambda: "Bob" in bob.people)
        assert [text for _, text in bob.lines] == texts


def test_writer_is_notified_of_rejected_line(client: TestClient):
    with client.websocket_connect("/rooms/tea/socket?who=Ada") as socket:
        ada = Browser(socket)
        socket.send_text("x" * (chat.TEXT_MAX + 1))

        ada.until(lambda: ada.error)

    assert "1 to 2000 characters" in ada.error


async def test_room_survives_member_shutdown():
    store, messages = MemorySubscriberStore(), [chat.Line, chat.People]
    async with cluster_of(
        2,
        kinds=[chat.Room],
        messages=messages,
        client=True,
        extensions=lambda: [Reminders(), Topics(store, keep={"room/*": chat.LINES_KEPT})],
    ) as cluster:
        room, root = cluster.client.grain(chat.Room, "tea"), cluster.client.system.root
        pages = {who: root.spawn(Props.from_function(chat.ignore)) for who in ("Ada", "Bob")}
        await asyncio.gather(*(room.enter(who, page) for who, page in pages.items()))

        saying = [asyncio.create_task(room.say(who, str(number))) for number in range(10) for who in pages]
        await saying[3]
        await cluster.leave(cluster.owner_of("tea", "room"))
        await asyncio.gather(*saying)
        root.stop(pages["Bob"])  # this page is closed

        lines: list[tuple[str, str]] = []
        async with asyncio.timeout(20):
            async for message in cluster.client.messages(chat.topic_of("tea"), start="first"):
                if isinstance(message.value, chat.Line):
                    lines.append((message.value.who, message.value.text))
                elif message.value.names == ["Ada"] and len(lines) == 20:
                    break

    assert sorted(lines) == sorted((who, str(number)) for number in range(10) for who in pages)
