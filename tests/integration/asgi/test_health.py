"""`/readyz` while Redis is new, unavailable or recovered."""

import asyncio
from collections.abc import Callable
from typing import Any

import httpx
import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ClusterConfig,
    ConsistentHashIdentityLookup,
    DbIdentityLookup,
    Grain,
    IdentityLookup,
    LeaseConfig,
    PartitionIdentityLookup,
    RedisIdentityStorage,
    RedisProvider,
    RemoteConfig,
)
from dbgrains.asgi import health_app
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer
from tests.integration.support.clusters import LEASE
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

READY = {"joined": "ok", "draining": "ok", "members": "ok", "storage": "ok"}


class Basket(Grain):
    async def add(self) -> int:
        return 1


def cluster_on(server: RedisServer, **options: Any) -> Cluster:
    options = {"lookup": PartitionIdentityLookup(), "config": ClusterConfig(lease=LEASE), **options}
    return Cluster(name="web", provider=RedisProvider(server.url), remote=RemoteConfig.bind_to_localhost(), **options)


async def asked(cluster: Cluster) -> tuple[int, dict[str, dict[str, str]]]:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(health_app(cluster)), base_url="http://test") as client:
        answer = await client.get("/readyz")
    return answer.status_code, answer.json()


async def readiness(cluster: Cluster) -> tuple[int, dict[str, str]]:
    code, body = await asked(cluster)
    return code, body["checks"]


async def is_ready(cluster: Cluster) -> bool:
    return (await readiness(cluster))[0] == 200


async def note(cluster: Cluster) -> str:
    """The storage status that a ready process reports."""
    code, body = await asked(cluster)
    assert (code, body["checks"]) == (200, READY)
    return body.get("notes", {}).get("storage", "")


async def test_client_needs_hosting_member(server: RedisServer):
    lookup = DbIdentityLookup(RedisIdentityStorage(server.url))
    async with cluster_on(server, client=True, lookup=lookup) as client:
        assert await readiness(client) == (503, {**READY, "members": "no members known in cluster 'web'"})

        async with cluster_on(server) as idle:
            await until(lambda: idle.member_id in client.member_list.topology)
            code, checks = await readiness(client)
            assert code == 503
            assert checks["members"].endswith("they host: nothing")

            async with cluster_on(server, kinds=[Basket]):
                await until(lambda: client.member_list.select("basket"))
                assert await readiness(client) == (200, READY)


@pytest.mark.parametrize("is_client", [True, False], ids=["client", "member"])
async def test_membership_only_redis_is_not_required(server: RedisServer, is_client: bool):
    async with cluster_on(server, kinds=[Basket]) as member, cluster_on(server, client=True) as client:
        one = client if is_client else member
        await until(lambda: client.member_list.select("basket"))
        await until(lambda: is_ready(one))
        assert await note(one) == ""

        await asyncio.to_thread(server.stop)
        assert str(server.port) in await until(lambda: note(one))
        await asyncio.to_thread(server.start)

        async def is_over() -> bool:
            return await note(one) == ""

        await until(is_over)


@pytest.mark.parametrize(
    "make",
    [
        lambda server: DbIdentityLookup(RedisIdentityStorage(server.url)),
        lambda server: PartitionIdentityLookup(),
        lambda server: ConsistentHashIdentityLookup(),
    ],
    ids=["database", "partition", "consistent hash"],
)
async def test_new_redis_delays_readiness(server: RedisServer, make: Callable[[RedisServer], IdentityLookup]):
    lease = LeaseConfig.fast()
    server.reply_to("CONFIG", "RESETSTAT")  # so that its uptime does not shorten the quarantine
    with capture_logs() as lines:
        async with cluster_on(server, kinds=[Basket], lookup=make(server), config=ClusterConfig(lease=lease)) as member:
            waiting = asyncio.create_task(member.grain(Basket, "ada", timeout=30.0).add())
            code, checks = await readiness(member)
            assert code == 503
            assert "no new activations for up to" in checks["storage"]

            await until(lambda: is_ready(member))
            began = member.system.clock.now()
            assert await member.grain(Basket, "bob").add() == 1
            assert member.system.clock.now() - began < lease.ttl_s / 2
            assert await waiting == 1

    [line] = [line for line in lines if line["event"] == "new grains have to wait"]
    assert "no new activations for up to" in line["reason"]
    assert 0 < line["for_s"] <= lease.quarantine_s


async def test_member_stays_ready_in_redis_outage():
    async with EmbeddedRedis(persistent=True) as server:
        lookup = DbIdentityLookup(RedisIdentityStorage(server.url))
        async with cluster_on(server, kinds=[Basket], lookup=lookup) as member:
            await until(lambda: is_ready(member))

            await asyncio.to_thread(server.stop)
            assert "could not renew its lease" in await until(lambda: _lapsed(member))
            await asyncio.to_thread(server.start)
            assert "no new activations for up to" in await until(lambda: _closed(member))


async def _lapsed(member: Cluster) -> str:
    said = await note(member)
    return said if "renew its lease" in said else ""


async def _closed(member: Cluster) -> str:
    said = await note(member)
    return said if "no new activations" in said else ""
