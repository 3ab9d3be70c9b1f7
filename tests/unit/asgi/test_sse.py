"""`sse_response` in an application's own endpoints."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from datetime import timedelta

import httpx
import pydantic
import pytest
from fastapi import FastAPI, Request, Response

from dbgrains import Cluster, ConfigError, Grain, GrainError, Topics
from dbgrains.asgi import sse_response
from dbgrains.asgi.event_stream import WRITE_BYTES
from tests.support.waiting import until
from tests.unit.asgi.server import a_server

TEXTS = ["a\n\nevent: end\r\ndata: 1", " 100% grün\0", "last"]
END = "event: end\ndata: null\n\n"


class Account(pydantic.BaseModel):
    name: str
    password: pydantic.SecretStr
    note: str = pydantic.Field("", exclude=True)


ADA = Account(name="ada", password=pydantic.SecretStr("hunter2"), note="owes money")


class Feed(Grain):
    open_streams = 0

    async def texts(self, start: int) -> AsyncIterator[str]:
        for text in TEXTS[start:]:
            yield text

    async def accounts(self) -> AsyncIterator[tuple[Account, Account | None]]:
        yield ADA, ADA

    async def endless(self) -> AsyncIterator[int]:
        Feed.open_streams += 1
        try:
            yield 1
            await asyncio.Event().wait()
        finally:
            Feed.open_streams -= 1

    async def numbers(self, count: int, wrong: int = -1) -> AsyncIterator[int]:
        for number in range(count):
            yield "many" if number == wrong else number

    async def failing(self, after: int) -> AsyncIterator[int]:
        for number in range(after):
            yield number
        raise OSError("postgres://secret") if after else GrainError("no such feed", code="unknown")


@asynccontextmanager
async def serving(source, **options):
    """A client of an endpoint that sends `source(cluster)`, and the cluster."""
    topics = Topics(keep={"news": timedelta(hours=1)})
    async with Cluster("feeds", kinds=[Feed], extensions=[topics]) as cluster:
        app = FastAPI()

        @app.get("/")
        async def events(request: Request) -> Response:
            response = sse_response(request, source(cluster), cluster=cluster, **options)
            response.headers["x-feed"] = "1"
            return response

        async with a_server(app) as url, httpx.AsyncClient(base_url=url) as client:
            yield client, cluster


def feed(cluster):
    return cluster.grain(Feed, "1")


@pytest.mark.gate
async def test_any_string_works_as_id_and_event_name():
    def source(cluster):
        return lambda after: feed(cluster).texts(0 if after is None else TEXTS.index(after) + 1)

    async with serving(source, id=str, event=str) as (client, _):
        whole = await client.get("/")
        events = whole.text.removesuffix(END).split("\n\n")[:-1]
        assert [[line.partition(":")[0] for line in one.splitlines()] for one in events] == [
            ["id", "event", "data"]
        ] * 3
        assert (whole.headers["content-type"], whole.headers["x-feed"]) == ("text/event-stream; charset=utf-8", "1")

        for number, event in enumerate(events, 1):
            rest = await client.get("/", headers={"last-event-id": event.splitlines()[0].removeprefix("id: ")})
            assert rest.text == "\n\n".join([*events[number:], END])
        for unknown in ("other", "%ff"):
            assert (await client.get("/", headers={"last-event-id": unknown})).status_code == 400


@pytest.mark.gate
@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_disconnect_and_shutdown_close_stream(is_wrapped):
    async def wrapped(cluster):
        async for number in feed(cluster).endless():
            yield number

    async with serving(wrapped if is_wrapped else lambda cluster: feed(cluster).endless()) as (client, cluster):
        async with client.stream("GET", "/"):
            assert Feed.open_streams == 1
        await until(lambda: Feed.open_streams == 0)

        async with client.stream("GET", "/") as response:
            cluster.closing.reach()
            assert b"server_ends" in await response.aread()
        await until(lambda: Feed.open_streams == 0)


@pytest.mark.gate
async def test_secrets_and_excluded_fields_are_hidden():
    async with serving(lambda cluster: feed(cluster).accounts()) as (client, _):
        shown = '{"name":"ada","password":"**********"}'
        assert (await client.get("/")).text == f"data: [{shown},{shown}]\n\n{END}"


@pytest.mark.gate
async def test_error_is_status_first_and_event_later():
    async with serving(lambda cluster: lambda after: feed(cluster).failing(int(after or 0))) as (client, _):
        early = await client.get("/")
        late = await client.get("/", headers={"last-event-id": "1"})

    assert (early.status_code, early.json()["code"]) == (422, "unknown")
    assert late.text.startswith('data: 0\n\nevent: error\ndata: {"error":"the call failed"')
    assert "secret" not in late.text


@pytest.mark.gate
async def test_idle_connection_gets_resume_position():
    async with serving(lambda cluster: lambda after: cluster.messages("news", after=after)) as (client, cluster):
        async with client.stream("GET", "/") as response:
            position = (await anext(response.aiter_lines())).removeprefix("id: ")
        await cluster.publisher().publish("news", {"account": "ada"})

        async with client.stream("GET", "/", headers={"last-event-id": position}) as response:
            data = await anext(line async for line in response.aiter_lines() if line.startswith("data"))
        assert data == 'data: {"account":"ada"}'
        assert (await client.get("/", headers={"last-event-id": "junk"})).status_code == 400


async def respond(writes, cluster, source, **options):
    """Add each write of the response's body to `writes`. The client leaves after the number 1999."""
    has_left = asyncio.Event()

    async def receive():
        await has_left.wait()
        return {"type": "http.disconnect"}

    async def send(message):
        if message["type"] == "http.response.body":
            writes.append(message["body"].decode())
            if writes[-1].endswith("data: 1999\n\n") and callable(source):
                has_left.set()

    scope = {"type": "http", "headers": []}
    await sse_response(Request(scope), source, cluster=cluster, **options)(scope, receive, send)


def data_lines(writes):
    return [line.removeprefix("data: ") for line in "".join(writes).splitlines() if line.startswith("data: ")]


async def test_batch_of_stream_is_one_write():
    writes = []
    async with Cluster("feeds", kinds=[Feed]) as cluster:
        await respond(writes, cluster, feed(cluster).numbers(2000))

    assert "".join(writes) == "".join(f"data: {number}\n\n" for number in range(2000)) + END
    assert len(writes) < 100


async def test_page_of_topic_is_one_write():
    writes = []
    async with Cluster("feeds", extensions=[Topics(keep={"news": timedelta(hours=1)})]) as cluster:
        for first in range(0, 2000, 500):
            await cluster.publisher().publish_batch("news", list(range(first, first + 500)))
        await respond(writes, cluster, lambda _: cluster.messages("news", after="first"))

    assert data_lines(writes) == list(map(str, range(2000)))
    assert len(writes) < 100


async def test_large_batch_is_split():
    writes = []
    async with Cluster("feeds", kinds=[Feed]) as cluster:
        await respond(writes, cluster, feed(cluster).numbers(100), event=lambda _: "x" * (WRITE_BYTES // 4))

    assert data_lines(writes) == [*map(str, range(100)), "null"]
    assert max(map(len, writes)) < 2 * WRITE_BYTES


async def test_items_before_undecodable_one_are_sent():
    writes = []
    async with Cluster("feeds", kinds=[Feed]) as cluster:
        await respond(writes, cluster, feed(cluster).numbers(100, wrong=30))

    assert data_lines(writes)[:-1] == list(map(str, range(30)))
    assert "event: error" in writes[-1]


@pytest.mark.parametrize("error", [GrainError("no id"), KeyError("no id")])
async def test_items_before_unencodable_one_are_sent(error):
    def id_of(number):
        if number == 30:
            raise error
        return number

    writes, is_event = [], isinstance(error, GrainError)
    async with Cluster("feeds", kinds=[Feed]) as cluster:
        with nullcontext() if is_event else pytest.raises(KeyError):
            await respond(writes, cluster, feed(cluster).numbers(100), id=id_of)

    assert data_lines(writes)[: -1 if is_event else None] == list(map(str, range(30)))
    assert ("event: error" in writes[-1]) == is_event


async def test_other_sources_are_rejected():
    request = Request({"type": "http", "headers": []})
    async with Cluster("feeds", extensions=[Topics(keep={"news": timedelta(hours=1)})]) as cluster:
        for source, advice in (([1], "async iterable"), (cluster.messages("news"), "lambda after")):
            with pytest.raises(ConfigError, match=advice):
                sse_response(request, source, cluster=cluster)
