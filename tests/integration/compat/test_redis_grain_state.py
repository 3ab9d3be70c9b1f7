"""A cluster of three with membership, activation records and state all in Redis."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from typing import Any

import pytest

from dbgrains.actor.messages import Started
from dbgrains.actor.props import Props
from dbgrains.api.cluster import Cluster
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.membership import RedisProvider
from dbgrains.compat.redis_grain_state import RedisGrainState
from dbgrains.config import ClusterConfig, RemoteConfig
from dbgrains.grains.kind import ClusterKind
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.integration.support.clusters import LEASE
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@dataclass
class Increment:
    by: int


class CounterActor:
    """Answers with its value, which it has saved before."""

    state: RedisGrainState[int]

    async def receive(self, context: Any) -> None:
        match context.message:
            case Started():
                self.state = RedisGrainState(context, int, default=0)
                await self.state.load()
            case Increment(by):
                await self.state.save(self.state.value + by)
                context.respond(self.state.value)


def cluster(url: str, *, client: bool = False) -> Cluster:
    made = Cluster(
        name="counters",
        provider=RedisProvider(url),
        lookup=DbIdentityLookup(RedisIdentityStorage(url)),
        kinds=[] if client else [ClusterKind("counter", Props.from_producer(CounterActor))],
        remote=RemoteConfig.bind_to_localhost(),
        config=replace(ClusterConfig.for_tests(), lease=LEASE),
        client=client,
    )
    assert made.remote is not None
    made.remote.serializers.register(Increment)
    return made


async def test_acknowledged_state_survives_member():
    async with EmbeddedRedis() as server, AsyncExitStack() as stack:
        members = [cluster(server.url) for _ in range(2)]
        for member in members:
            await stack.enter_async_context(member)
        client = await stack.enter_async_context(cluster(server.url, client=True))
        await until(lambda: len(client.member_list.members) == 2)
        acknowledged: Counter[str] = Counter()

        async def count(identity: str, times: int) -> None:
            for _ in range(times):
                acknowledged[identity] = await client.request(identity, "counter", Increment(1), timeout=10.0)

        identities = [f"c/{n}" for n in range(20)]
        await asyncio.gather(*(count(identity, 5) for identity in identities))
        await members[0].shutdown()
        await asyncio.gather(*(count(identity, 5) for identity in identities))

        assert acknowledged == Counter(dict.fromkeys(identities, 10))
