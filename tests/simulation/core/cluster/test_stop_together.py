"""Members that stop together finish their work: calls from their last turns and from `on_stopping` reach grains."""

import asyncio
from collections import Counter

import pytest

from dbgrains import (
    ClusterConfig,
    ConsistentHashIdentityLookup,
    Grain,
    PartitionIdentityLookup,
    RemoteConfig,
    oneway,
)
from dbgrains.testing.simulation.ordered_membership import OrderedRegistry
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.parameters import thorough_after_first

LOOKUPS = {
    "database": {},
    "partition": {"lookup": lambda *_: PartitionIdentityLookup(), "registry": OrderedRegistry},
    "hash": {"lookup": lambda *_: ConsistentHashIdentityLookup(), "registry": OrderedRegistry},
}

SESSIONS = 24


@pytest.mark.parametrize(
    ("members", "gap_s"), thorough_after_first([(2, 0.0), (3, 0.0), (2, 0.02), (3, 0.3), (2, 1.5)])
)
@pytest.mark.parametrize("lookup", LOOKUPS)
def test_last_calls_reach_their_grains(seed, lookup, members, gap_s):
    received = Counter()
    took_s = []

    class Total(Grain):
        async def add(self, what: str) -> None:
            received[what] += 1

        @oneway
        async def note(self, what: str) -> None:
            received[what] += 1

    class Session(Grain):
        async def open(self) -> None:
            await self._total("old").add("opened")

        async def check_out(self) -> None:
            await asyncio.sleep(1)
            await self._total("ledger").add("paid")

        async def on_stopping(self) -> None:
            await self._total("old").add("flushed")
            await self._total("new").add("archived")
            await self._total("log").note("noted")

        def _total(self, name):
            return self.context.grain(Total, f"{name}-{int(self.context.identity) % 5}")

    async def leave(simulation, member, after_s):
        await simulation.sleep(after_s)
        began_at = asyncio.get_running_loop().time()
        await member.leave()
        took_s.append(asyncio.get_running_loop().time() - began_at)

    async def scenario(simulation):
        await simulation.open_database()
        leavers = [await simulation.add_member(name) for name in "abc"[:members]]
        client = await simulation.add_client("client")
        await simulation.sleep(10)
        sessions = [client.cluster.grain(Session, str(number)) for number in range(SESSIONS)]

        async def call_all(method):
            await asyncio.gather(*(getattr(session, method)() for session in sessions))

        await client.process.run(call_all("open"))
        await asyncio.gather(
            client.process.run(call_all("check_out")),
            *(leave(simulation, member, 0.5 + number * gap_s) for number, member in enumerate(leavers)),
        )

    stage = Stage(kinds=lambda _: [Session, Total], config=ClusterConfig(), links=RemoteConfig(), **LOOKUPS[lookup])
    Simulation(stage, seed=seed).run(scenario)

    assert received == dict.fromkeys(["opened", "paid", "flushed", "archived", "noted"], SESSIONS)
    assert max(took_s) < 6
