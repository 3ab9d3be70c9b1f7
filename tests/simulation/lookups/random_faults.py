"""Joins, leaves, crashes, partitions and heals in random order, from one seed, under load; then peace."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from dbgrains.interfaces.plugins import IdentityLookup
from dbgrains.testing import virtual_clock
from tests.simulation.support.lookup_registry import LEASE, LOOKUPS, RegistryCluster, RegistryMember

NAMES: Final = [f"g{number}" for number in range(8)]
MEMBERS_AT_FIRST: Final = 3
MEMBERS_MAX: Final = 6
STORM_S: Final = 4.0
PEACE_S: Final = LEASE.ttl_s + 2.0
"""When rows have run out, members have come back, and have told each other what they hold."""

CALLERS: Final = 3

FAULTS: Final = (
    "join", "leave", "crash", "cut", "cut off", "isolate", "loss", "end", "nothing", "cut newcomer", "alone",
)  # fmt: skip


class Storm:
    """One run."""

    def __init__(self, seed: int, make_lookup: Callable[[], IdentityLookup], *, ordered: bool = True) -> None:
        self.cluster = RegistryCluster(seed, make_lookup, ordered=ordered)
        self.schedule: list[str] = []
        self.answers: dict[str, int] = {}
        self._tasks: set[asyncio.Task[Any]] = set()

    async def run(self) -> Storm:
        cluster = self.cluster
        for _ in range(MEMBERS_AT_FIRST):
            await cluster.join()
        watch = self._spawn(cluster.watch(0.1))
        load = [self._spawn(self._load()) for _ in range(CALLERS)]
        while cluster.now < STORM_S:
            await asyncio.sleep(cluster.random.expovariate(1 / 0.6))
            await self._strike(cluster.random.choice(FAULTS))
        for task in load:
            task.cancel()
        self._heal()
        await asyncio.sleep(PEACE_S if self.cluster.ordered else PEACE_S + LEASE.ttl_s)
        cluster.judge_in_peace()
        for name in NAMES:
            if (answer := await cluster.request(name, within_s=5.0)) != "ok":
                cluster.violations.append(f"in peace {name} does not answer: {answer}")
        cluster.judge_in_peace()
        watch.cancel()
        for member in cluster.members:
            if not member.crashed:
                member.crash()
                await member.lookup.stop()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        return self

    async def _load(self) -> None:
        draw = self.cluster.random
        while True:
            await asyncio.sleep(draw.expovariate(8))
            answer = await self.cluster.request(draw.choice(NAMES), within_s=draw.choice((0.3, 1.0, 3.0)))
            kind = answer.partition(":")[0]
            self.answers[kind] = self.answers.get(kind, 0) + 1

    async def _strike(self, fault: str) -> None:
        cluster, draw = self.cluster, self.cluster.random
        self.schedule.append(f"{cluster.now:.2f} {fault}")
        alive = cluster.alive()
        victim = draw.choice(alive)
        match fault:
            case "join" if len(alive) < MEMBERS_MAX:
                await cluster.join()
            case "leave" if len(alive) > 1:
                self._spawn(victim.leave())
                victim.leaving = True
            case "crash" if len(alive) > 1:
                victim.crash()
                self._spawn(victim.lookup.stop())
                if draw.random() < 0.7:
                    await cluster.join()
            case "cut" if len(alive) > 1:
                self._cut(victim, [draw.choice(alive)])
            case "cut newcomer" if len(alive) < MEMBERS_MAX:
                self._cut(await cluster.join(), [victim])
            case "alone":
                self._cut(victim, alive)
                self._after(draw.uniform(0.2, 1), partial(cluster.registry.revoke, victim.id))
            case "isolate":
                self._cut(victim, alive)
                victim.cut_off = True
                self._after(draw.uniform(0.2, 4), lambda: setattr(victim, "cut_off", False))
            case "cut off":
                victim.cut_off = True
                self._after(draw.uniform(0.2, 4), lambda: setattr(victim, "cut_off", False))
            case "loss":
                cluster.loss = draw.choice((0.05, 0.2, 0.4))
                self._after(draw.uniform(0.2, 2), lambda: setattr(cluster, "loss", 0.0))
            case "end":
                for grain in victim.activations():
                    victim.passivate(grain)

    def _cut(self, victim: RegistryMember, others: list[RegistryMember]) -> None:
        cuts = {frozenset((victim.name, other.name)) for other in others if other is not victim}
        self.cluster.cuts |= cuts
        self._after(self.cluster.random.uniform(0.2, 4), lambda: self.cluster.cuts.difference_update(cuts))

    def _heal(self) -> None:
        cluster = self.cluster
        cluster.loss = 0.0
        cluster.cuts.clear()
        for member in cluster.members:
            member.cut_off = False

    def _after(self, seconds: float, what: Callable[[], object]) -> None:
        asyncio.get_running_loop().call_later(seconds, what)

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def storm(seed: int, *, ordered: bool = True) -> Storm:
    """Every third seed another lookup."""
    make = list(LOOKUPS.values())[seed % len(LOOKUPS)]
    return virtual_clock.run(Storm(seed, make, ordered=ordered).run())
