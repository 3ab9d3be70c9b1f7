"""Calls during a Redis outage, on members whose grains depend on their registration in Redis."""

import asyncio
from collections.abc import Callable

import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    ConsistentHashIdentityLookup,
    Grain,
    IdentityLookup,
    Outcome,
    PartitionIdentityLookup,
    RedisProvider,
    RemoteConfig,
    StorageUnavailableError,
)
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.integration.support.clusters import LEASE

pytestmark = pytest.mark.thorough


class Basket(Grain):
    async def add(self) -> int:
        return 1


@pytest.mark.parametrize("lookup", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
async def test_expired_registration_fails_calls_fast(
    lookup: Callable[[], IdentityLookup],
):
    async with EmbeddedRedis() as server:
        cluster = Cluster(
            name="web",
            provider=RedisProvider(server.url),
            lookup=lookup(),
            kinds=[Basket],
            remote=RemoteConfig.bind_to_localhost(),
            config=ClusterConfig(lease=LEASE),
        )
        async with cluster:
            assert await cluster.grain(Basket, "warm").add() == 1
            await asyncio.to_thread(server.stop)
            registration = cluster._running_node("test").registration
            assert registration is not None
            while registration.is_open:
                assert await cluster.grain(Basket, "warm").add() == 1
                await asyncio.sleep(0.05)
            for identity in ("warm", "cold"):
                async with asyncio.timeout(2.0):
                    with pytest.raises(StorageUnavailableError, match="could not renew its registration") as raised:
                        await cluster.grain(Basket, identity).add()
                assert raised.value.outcome is Outcome.NOT_STARTED
