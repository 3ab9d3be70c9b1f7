"""A cluster of three with membership, activation records and state all in Redis."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass
from typing import Any

from dbgrains.actor.messages import Started
from dbgrains.actor.props import Props
from dbgrains.compat.redis_grain_state import RedisGrainState
from dbgrains.core.grains.kind import ClusterKind
from dbgrains.testing.cluster_fixture import cluster_of
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.redis_site import RedisSite


@dataclass
class Increment:
    by: int


class CounterActor:
    """Responds with its value, which it has saved before."""

    state: RedisGrainState[int]

    async def receive(self, context: Any) -> None:
        match context.message:
            case Started():
                self.state = RedisGrainState(context, int, default=0)
                await self.state.load()
            case Increment(by):
                await self.state.save(self.state.value + by)
                context.respond(self.state.value)


async def test_acknowledged_state_survives_member():
    kinds = [ClusterKind("counter", Props.from_producer(CounterActor))]
    async with (
        EmbeddedRedis() as server,
        cluster_of(2, kinds=kinds, messages=[Increment], client=True, site=RedisSite(server.url)) as cluster,
    ):
        members, client = cluster.members, cluster.client
        acknowledged: Counter[str] = Counter()

        async def count(identity: str, times: int) -> None:
            for _ in range(times):
                acknowledged[identity] = await client.request(identity, "counter", Increment(1), timeout=10.0)

        identities = [f"c/{n}" for n in range(20)]
        await asyncio.gather(*(count(identity, 5) for identity in identities))
        await members[0].shutdown()
        await asyncio.gather(*(count(identity, 5) for identity in identities))

        assert acknowledged == Counter(dict.fromkeys(identities, 10))
