"""Topics as server-sent events, which resume after a disconnect."""

import asyncio
import json
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import httpx
import msgspec
import pydantic
import pytest
from google.protobuf.duration_pb2 import Duration

from dbgrains import AccessPolicy, Cluster, ClusterConfig, Grain, Topics
from dbgrains.asgi import gateway
from dbgrains.errors import ConfigError
from dbgrains.pubsub.persistence import replay
from dbgrains.remote.serializer import EncodedMessage
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.serialization import serializer_without
from tests.unit.asgi.server import a_server


@dataclass
class Said:
    text: str


class Room(Grain):
    async def name(self) -> str:
        return self.context.identity


@asynccontextmanager
async def served(access: AccessPolicy | None = None) -> AsyncIterator[tuple[Cluster, str]]:
    topics = Topics(keep={"room/*": timedelta(hours=1), "salaries": timedelta(hours=1)})
    config = ClusterConfig(access=access, shutdown_timeout_s=0.5)
    async with (
        Cluster("chat", kinds=[Room], extensions=[topics], config=config) as cluster,
        a_server(gateway(cluster, kinds=[Room], topics=["room/*", "other"])) as url,
    ):
        yield cluster, url


async def events(url: str, count: int, last: str | None = None) -> list[tuple[str, str]]:
    """Return the IDs and data of the next events, as received by a browser that resumes after `last`."""
    found: list[tuple[str, str]] = []
    headers = {} if last is None else {"last-event-id": last}
    async with asyncio.timeout(20), httpx.AsyncClient() as client, client.stream("GET", url, headers=headers) as answer:
        assert answer.headers["content-type"].startswith("text/event-stream"), await answer.aread()
        async for line in answer.aiter_lines():
            name, _, value = line.partition(": ")
            if name == "id":
                position = value
            elif name == "data":
                found.append((position, json.loads(value).get("text")))
                if len(found) == count:
                    break
    return found


@pytest.mark.gate
async def test_remote_message_hides_excluded_field_in_untyped_field():
    class User(pydantic.BaseModel):
        name: str = "ada"
        note: str = "pays late"
        shown = serializer_without("note")

    class Joined(pydantic.BaseModel, extra="forbid"):
        text: dict[str, Any]

    topics = lambda: [Topics(keep={"room/*": timedelta(hours=1)})]  # noqa: E731
    async with (
        cluster_of(2, kinds=[Room], messages=[Joined], extensions=topics) as cluster,
        a_server(gateway(cluster.members[0], topics=["room/*"])) as url,
    ):
        await cluster.members[1].publisher().publish("room/7", Joined(text={"user": User()}))

        [(_, shown)] = await events(f"{url}/topics/room/7?after=first", 1)
        received = await anext(cluster.members[0].messages("room/7", start="first"))

    assert (shown, received.value.text) == ({"user": {"name": "ada"}}, {"user": {"name": "ada", "note": "pays late"}})


@pytest.mark.gate
async def test_reconnect_replays_missed_messages():
    async with served() as (cluster, url):
        publisher = cluster.publisher()
        for number in range(5):
            await publisher.publish("room/7", Said(str(number)))

        first = await events(f"{url}/topics/room/7?after=first", 2)
        reading = asyncio.create_task(events(f"{url}/topics/room%2F7?after=first", 4, last=first[-1][0]))
        await asyncio.sleep(0.05)
        await publisher.publish("room/7", Said("new"))

        assert [text for _, text in first] == ["0", "1"]
        assert [text for _, text in await reading] == ["2", "3", "4", "new"]


@pytest.mark.gate
async def test_stream_continues_past_undecodable_message():
    keep = {"room/*": timedelta(hours=1)}
    async with (
        cluster_of(1, extensions=lambda: [Topics(keep=keep)], messages=[Said], client=True) as cluster,
        a_server(gateway(cluster.client, topics=["room/*"])) as url,
    ):
        wire, _ = cluster.client.remote.serializers.encode(Said(""))
        of_another_version = EncodedMessage(wire, msgspec.msgpack.encode({"text": 7}))
        await cluster.client.publisher().publish_batch("room/7", [of_another_version, Said("hello")])

        assert [text for _, text in await events(f"{url}/topics/room/7?after=first", 2)] == [None, "hello"]


@pytest.mark.gate
async def test_reconnect_before_first_message_misses_none():
    async with served() as (cluster, url), httpx.AsyncClient() as client:
        await cluster.publisher().publish("room/7", Said("old"))
        async with asyncio.timeout(10), client.stream("GET", f"{url}/topics/room/7") as answer:
            name, _, position = (await anext(answer.aiter_lines())).partition(": ")

        await cluster.publisher().publish("room/7", Said("meanwhile"))

        assert name == "id"
        assert [text for _, text in await events(f"{url}/topics/room/7", 1, last=position)] == ["meanwhile"]


@pytest.mark.gate
async def test_slow_topic_loses_no_message(monkeypatch):
    is_published = asyncio.Event()
    at_once = replay.replay

    async def slowly(*arguments, **options):
        with suppress(TimeoutError):
            await asyncio.wait_for(is_published.wait(), 0.2)
        async for batch in at_once(*arguments, **options):
            yield batch

    monkeypatch.setattr("dbgrains.asgi.event_stream.FIRST_ITEM_S", 0.0)
    monkeypatch.setattr("dbgrains.pubsub.topics.replay", slowly)
    async with (
        asyncio.timeout(10),
        served() as (cluster, url),
        httpx.AsyncClient() as client,
        client.stream("GET", f"{url}/topics/room/7") as answer,
    ):
        await cluster.publisher().publish("room/7", Said("hello"))
        is_published.set()

        assert await anext(line async for line in answer.aiter_lines() if "data" in line) == 'data: {"text":"hello"}'


async def first_lines(url: str, count: int) -> list[str]:
    """The first lines of the events, without their ids."""
    async with asyncio.timeout(20), httpx.AsyncClient() as client, client.stream("GET", url) as answer:
        lines = (line async for line in answer.aiter_lines() if line.startswith(("event", "data")))
        return [await anext(lines) for _ in range(count)]


@pytest.mark.gate
async def test_message_is_valid_json_or_skipped():
    async with served() as (cluster, url):
        await cluster.publisher().publish_batch("room/7", [{(1, 2): 3}, Duration(seconds=3), [math.nan, "\ud83d"]])

        lines = await first_lines(f"{url}/topics/room/7?after=first", 4)

    assert lines[0] == "event: unreadable"
    assert lines[2:] == ['data: "3s"', 'data: [null, "?"]']


@pytest.mark.gate
async def test_multiline_json_stays_on_one_event_line():
    async with served() as (cluster, url):
        await cluster.publisher().publish("room/7", {"body": msgspec.Raw(b'{\r\n"text":\n"a\\nb"}')})

        [line] = await first_lines(f"{url}/topics/room/7?after=first", 1)

    assert json.loads(line.removeprefix("data: ")) == {"body": {"text": "a\nb"}}


@pytest.mark.gate
async def test_expired_position_is_reported():
    async with served() as (cluster, url):
        await cluster.publisher().publish("room/7", Said("new"))

        lines = await first_lines(f"{url}/topics/room/7?after=1-500", 3)

    assert lines == ["event: gap", 'data: {"missing":null}', 'data: {"text":"new"}']


@pytest.mark.gate
async def test_only_exposed_topics_are_readable():
    async with served() as (_, url), httpx.AsyncClient(base_url=url) as client:
        refused = [
            await client.get("/topics/salaries"),
            await client.get("/topics/"),
            await client.post("/topics/room/7", json={}),
            await client.get("/topics/room/7", headers={"last-event-id": "7; DROP"}),
            await client.get("/topics/other"),
        ]

        assert [answer.status_code for answer in refused[:4]] == [404, 404, 405, 400]
        assert refused[4].status_code >= 400, "it is not persistent"
        assert (await client.post("/room/7/name")).json() == "7"


@pytest.mark.gate
async def test_policy_controls_topic_access():
    policy = AccessPolicy(members=["*.members.chat"], callers={"web": ["room"]})
    async with served(policy) as (_, url), httpx.AsyncClient(base_url=url) as client:
        assert (await client.get("/topics/room/7")).status_code == 403


def test_kind_clashing_with_topics_path_is_rejected():
    class Other(Grain, kind="topics"):
        async def name(self) -> None: ...

    with pytest.raises(ConfigError, match="a kind is called 'topics'"):
        gateway(kinds=[Other], topics=["a"])


@pytest.mark.gate
async def test_topics_only_gateway_calls_no_grain():
    topics = Topics(keep={"room/*": timedelta(hours=1)})
    async with (
        Cluster("chat", kinds=[Room], extensions=[topics], config=ClusterConfig(shutdown_timeout_s=0.5)) as cluster,
        a_server(gateway(cluster, topics=["room/*"])) as url,
        httpx.AsyncClient(base_url=url) as client,
    ):
        await cluster.publisher().publish("room/7", Said("hello"))

        assert [text for _, text in await events(f"{url}/topics/room/7?after=first", 1)] == ["hello"]
        assert (await client.post("/room/7/name", json={})).status_code == 404
        assert (await client.get("/openapi.json")).json()["paths"] == {}


def test_empty_gateway_is_rejected():
    with pytest.raises(ConfigError, match="got none, and no topics"):
        gateway()
