"""A chat: a room is a grain, its lines reach the browsers of all web processes through a topic, which keeps them.

    uvicorn chat:app --port 8001                                        # one process; everything is in memory
    DBGRAINS_REDIS=redis://localhost:6379 uvicorn chat:app --port 8001  # as many as you like: 8002, 8003 ...

Set DBGRAINS_POSTGRES to store the data in PostgreSQL, with or without Redis.

A page knows the position of the last message that it has. So one that was away for a minute misses nothing. The room
knows who is in it, because it watches the connections: also when a web process is killed, its people leave.
"""

import asyncio
import os
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

from fastapi import FastAPI, WebSocket
from fastapi.responses import HTMLResponse
from starlette.websockets import WebSocketDisconnect

from dbgrains import PID, Cluster, DbgrainsError, Grain, GrainError, Props, State, Terminated, Topics
from dbgrains.asgi import cluster_lifespan, health_app, http_body

LINES_KEPT = timedelta(days=1)
TEXT_MAX = 2_000
NAME_MAX = 40


@dataclass(frozen=True)
class Line:
    """What somebody has said."""

    who: str
    text: str


@dataclass(frozen=True)
class People:
    """The names of all who are in the room now."""

    names: list[str]
    version: int = 0
    """Lets a page ignore a retried message that arrives after a later one."""


@dataclass
class Connection:
    """An open page: its actor, and the name of its user."""

    page: PID
    who: str


class Room(Grain, transactional=True):
    """One room: who is there, and what may be said."""

    connections = State(list[Connection], default=[])
    version = State(int, default=0)

    async def on_started(self) -> None:
        for connection in self.connections.value:
            self.context.watch(connection.page)

    async def enter(self, who: str, page: PID) -> None:
        """Let somebody in. They leave when the actor `page` ends, for whatever reason."""
        self.context.watch(page)
        await self._change_people([*self.connections.value, Connection(page, who)])

    async def say(self, who: str, text: str) -> None:
        if not 0 < len(text) <= TEXT_MAX:
            raise GrainError(f"a line has 1 to {TEXT_MAX} characters", code="bad_line")
        publisher = self.context.cluster.publisher()  # a line changes no state, so a key is enough
        await publisher.publish(topic_of(self.context.identity), Line(who, text), idempotency_key=str(uuid4()))

    async def on_receive(self, message: Any) -> None:
        if isinstance(message, Terminated):
            await self._change_people([one for one in self.connections.value if one.page != message.who])

    async def _change_people(self, connections: list[Connection]) -> None:
        self.connections.value = connections
        self.version.value += 1
        people = People(sorted({one.who for one in connections}), self.version.value)
        await self.outbox.publish(topic_of(self.context.identity), people)


def topic_of(room: str) -> str:
    return f"room/{room}"


def new_cluster() -> Cluster:
    topics = Topics(keep={topic_of("*"): LINES_KEPT})
    # This example may run in memory. A service passes its URL in any case, so that a missing one stops it.
    given = {"redis": os.getenv("DBGRAINS_REDIS"), "postgres": os.getenv("DBGRAINS_POSTGRES")}
    urls: dict[str, Any] = {name: url for name, url in given.items() if url}
    return Cluster(
        "chat",
        kinds=[Room.kind(idle_timeout_s=LINES_KEPT)],  # long, because only an active room notices that a page closes
        messages=[Line, People],
        extensions=[topics],
        **urls,
    )


app = FastAPI(lifespan=cluster_lifespan(new_cluster))
app.mount("/health", health_app())


@app.get("/rooms/{room}")
async def page(room: str) -> HTMLResponse:
    return HTMLResponse((Path(__file__).parent / "page.html").read_text(encoding="utf-8"))


async def show(socket: WebSocket, room: str, after: str) -> None:
    """Send a page what it doesn't have yet, and then what is new."""
    cluster: Cluster = socket.state.cluster
    async for message in cluster.messages(topic_of(room), start=after):
        kind = "line" if isinstance(message.value, Line) else "people"
        try:
            await socket.send_json({kind: asdict(message.value), "position": message.position})
        except WebSocketDisconnect:
            return  # no failure: the last lines of the page are still to be read


@app.websocket("/rooms/{room}/socket")
async def connect(socket: WebSocket, room: str, who: str, after: str = "first") -> None:
    """Serve one open page. `after` is the position of the last message that it has from an earlier connection."""
    cluster: Cluster = socket.state.cluster
    await socket.accept()
    grain = cluster.grain(Room, room)
    actor = cluster.system.root.spawn(Props.from_function(ignore))
    async with asyncio.TaskGroup() as tasks:  # when one part fails, the page is closed, and connects again
        showing = tasks.create_task(show(socket, room, after))
        try:
            await grain.enter(who[:NAME_MAX], actor)
            # After a failed send, `receive_text` would refuse to give the lines that have arrived.
            while (text := (await socket.receive()).get("text")) is not None:
                try:
                    await grain.say(who[:NAME_MAX], text)
                except DbgrainsError as error:  # the handler for HTTP can't answer any more
                    with suppress(WebSocketDisconnect, RuntimeError):  # the page has gone, but more lines may be here
                        await socket.send_json({"error": http_body(error)["error"], "text": text})
        except WebSocketDisconnect:
            pass
        finally:
            showing.cancel()
            cluster.system.root.stop(actor)  # so the room sees that they have left


async def ignore(_: Any) -> None:
    """An actor that is only there while its page is."""
