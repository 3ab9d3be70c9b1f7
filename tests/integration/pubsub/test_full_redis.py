"""Persistent topics on a Redis that has reached `maxmemory`."""

import asyncio
import json
from datetime import timedelta

import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    Grain,
    Outcome,
    RequestTimeoutError,
    State,
    StorageUnavailableError,
    Topics,
)
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support.commands import run_well
from tests.support.redis_servers import ALL_SERVERS
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

WEEK = timedelta(days=7)

received = []


class Reader(Grain, transactional=False):
    saves = State(int, default=0)

    async def on_receive(self, message: str) -> None:
        received.append(message)

    async def save(self) -> None:
        await self.saves.save(self.saves.value + 1)


@pytest.fixture
def server(request):
    received.clear()
    with getattr(request, "param", EmbeddedRedis)(skip_quarantine=True) as server:
        yield server


def member(server, keep=WEEK):
    topics, config = Topics(keep={"news": keep}), ClusterConfig(request_timeout_s=30)
    return Cluster("shop", kinds=[Reader], redis=server.url, extensions=[topics], config=config)


def limit_memory(server, size):
    assert server.reply_to("CONFIG", "SET", "maxmemory", str(size)) == "OK"


async def topics_command(server, *words):
    return await run_well("topics", "news", *words, "--json", "--cluster", "shop", "--redis", server.url)


async def read(cluster, count):
    found = []
    async for one in cluster.messages("news", start="first"):
        found.append(one.value)
        if len(found) == count:
            break
    return found


@pytest.mark.parametrize("server", ALL_SERVERS, indirect=True)
async def test_inactive_topic_can_be_read_and_left(server):
    async with member(server) as cluster:
        await cluster.subscribe("news", cluster.grain(Reader, "old"), guarantee="at_least_once")
        await cluster.publisher().publish("news", "first", wait_for="delivered")
    limit_memory(server, 1)

    async with member(server) as cluster:
        assert await read(cluster, 1) == ["first"]
        await cluster.unsubscribe("news", cluster.grain(Reader, "old"))
        await cluster.subscribe("news", cluster.grain(Reader, "new"), start="first", guarantee="at_least_once")
        await until(lambda: received == ["first", "first"])

    async with member(server):
        [subscriber] = json.loads(await topics_command(server))["subscribers"]
        assert "reader/new" in str(subscriber)
        assert subscriber["behind"] == 0
        assert json.loads(await topics_command(server, "--from", "first", "--limit", "1"))["message"] == "5 bytes"
    assert received == ["first", "first"]


async def test_shorter_retention_frees_memory(server):
    def used_bytes():
        return server.reply_to("MEMORY", "USAGE", "{dg:shop:T:news}:M", "SAMPLES", "0") or 0  # None once it is deleted

    async with member(server) as cluster:
        for _ in range(100):
            await cluster.publisher().publish("news", "x" * 100_000)
    limit_memory(server, "8mb")

    async with member(server, keep=timedelta(seconds=1)) as cluster:
        await topics_command(server)
        await until(lambda: used_bytes() < 1_000_000, timeout=30)

        await cluster.grain(Reader, "ada").save()


@pytest.mark.parametrize("server", ALL_SERVERS, indirect=True)
@pytest.mark.parametrize("earlier", [[], ["first"]], ids=["new", "active"])
async def test_publish_reports_the_full_server_and_stores_nothing(server, earlier):
    async with member(server) as cluster, Cluster("shop", redis=server.url, client=True) as client:
        for message in earlier:
            await cluster.publisher().publish("news", message)
        await client.subscribe("news", cluster.grain(Reader, "ada"), guarantee="at_least_once")
        limit_memory(server, 1)

        errors = await asyncio.gather(
            cluster.publisher().publish("news", "local", timeout=2),
            client.publisher().publish("news", "remote", timeout=3, idempotency_key="key"),
            return_exceptions=True,
        )

        for error in errors:
            assert isinstance(error, StorageUnavailableError), error
            assert isinstance(error, RequestTimeoutError)
            assert "redis" in str(error)
            assert "memory is full" in str(error)
            assert error.outcome is Outcome.NOT_STARTED
        limit_memory(server, 0)
        await client.publisher().publish("news", "retried", idempotency_key="key")
        assert await read(cluster, len(earlier) + 1) == [*earlier, "retried"]


async def test_publishes_wait_for_free_memory_in_order(server):
    async with member(server) as cluster:
        publisher = cluster.publisher()
        await publisher.publish("news", "1")
        limit_memory(server, 1)
        waiting = asyncio.gather(publisher.publish("news", "2"), publisher.publish("news", "3"))
        with pytest.raises(StorageUnavailableError):
            await publisher.publish("news", "impatient", timeout=2)

        limit_memory(server, 0)

        await waiting
        await publisher.publish("news", "4")
        assert await read(cluster, 4) == list("1234")
