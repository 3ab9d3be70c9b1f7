"""Members that stop together finish their work: calls from their last turns and from `on_stopping` reach grains."""

import asyncio
from collections import Counter

import pytest

from dbgrains import (
    ActorSystem,
    Cluster,
    ClusterConfig,
    ConsistentHashIdentityLookup,
    Grain,
    LocalAffinityStrategy,
    PartitionIdentityLookup,
    RemoteConfig,
    oneway,
)
from dbgrains.testing import virtual_clock
from dbgrains.testing.simulation.ordered_membership import OrderedRegistry
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.virtual_clock import VirtualClock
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


def local_stage(*grains):
    kinds = [grain.kind(member_strategy=LocalAffinityStrategy()) for grain in grains]
    return Stage(kinds=lambda _: kinds, config=ClusterConfig(), links=RemoteConfig())


async def open_all(member, kind, count=SESSIONS):
    async def call_all():
        await asyncio.gather(*(member.cluster.grain(kind, number).open() for number in range(count)))

    await member.process.run(call_all())


@pytest.mark.parametrize("gap_s", thorough_after_first([0.1, 1.0, 2.5]))
def test_last_member_delivers_the_calls_that_it_buffered_for_a_crashed_one(seed, gap_s):
    received = Counter()

    class Archive(Grain):
        @oneway
        async def add(self, count: int) -> None:
            received["archived"] += count

    class Log(Grain):
        count = 0

        async def open(self) -> None: ...

        @oneway
        async def note(self) -> None:
            received["noted"] += 1
            self.count += 1

        async def on_stopping(self) -> None:
            await self.context.grain(Archive, "all").add(self.count)

    class Session(Grain):
        async def open(self) -> None: ...

        async def on_stopping(self) -> None:
            await self.context.grain(Log, self.context.identity).note()

    async def scenario(simulation):
        await simulation.open_database()
        crashing, last = [await simulation.add_member(name) for name in "ab"]
        await simulation.sleep(10)
        await open_all(crashing, Log)
        await open_all(last, Session)
        crashing.crash()
        await simulation.sleep(gap_s)
        await last.leave()

    Simulation(local_stage(Session, Log, Archive), seed=seed).run(scenario)

    assert received == {"noted": SESSIONS, "archived": SESSIONS}


@pytest.mark.parametrize("sleeps_s", [[0, 4.5, 1], [0, 0, 4], [0, 0, 10]])
def test_stuck_buffered_call_leaves_time_for_the_hooks_of_reactivated_grains(seed, sleeps_s):
    stopped = []

    class Stuck(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(60)

        @oneway
        async def note(self) -> None: ...

    class Link(Grain):
        async def open(self) -> None: ...

        async def on_stopping(self) -> None:
            number = int(self.context.identity)
            if number == 0:
                await self.context.grain(Stuck, "only").note()
            await asyncio.sleep(sleeps_s[number])
            if number < 2:
                await self.context.grain(Link, number + 1).open()
            stopped.append(number)

    async def scenario(simulation):
        await simulation.open_database()
        member = await simulation.add_member("a")
        await open_all(member, Link, count=1)
        await member.leave()

    Simulation(local_stage(Link, Stuck), seed=seed).run(scenario)

    assert stopped == [0, 1, 2]


@pytest.mark.parametrize(("count", "longest_s"), [(1_000, 13), (3_000, 3)])
def test_hooks_that_wait_together_all_finish(count, longest_s):
    finished = []

    class Upload(Grain):
        async def open(self) -> None: ...

        async def on_stopping(self) -> None:
            await asyncio.sleep(longest_s * (int(self.context.identity) % 100 + 1) / 100)
            finished.append(self.context.identity)

    async def scenario():
        async with Cluster("site", kinds=[Upload], system=ActorSystem(clock=VirtualClock())) as cluster:
            await asyncio.gather(*(cluster.grain(Upload, number).open() for number in range(count)))

    virtual_clock.run(scenario())

    assert len(finished) == count


def test_hooks_that_call_each_other_do_not_use_up_the_shutdown_timeout(seed):
    class Player(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(0.3)  # so that the calls are buffered

        async def open(self) -> None: ...

        @oneway
        async def poke(self) -> None: ...

        async def on_stopping(self) -> None:
            await self.context.grain(Player, -1 - int(self.context.identity)).poke()

    async def scenario(simulation):
        await simulation.open_database()
        member = await simulation.add_member("a")
        await open_all(member, Player)
        began_at = simulation.now
        await member.leave()
        return simulation.now - began_at

    assert Simulation(local_stage(Player), seed=seed).run(scenario) < 3
