"""The cost of a database outage to callers: at most one quarantine, and no long waits."""

import asyncio
import itertools
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest

from dbgrains import (
    Cluster,
    ClusterKind,
    DbgrainsError,
    Grain,
    GrainCell,
    Outcome,
    Props,
    StorageUnavailableError,
    readonly,
)
from dbgrains.core.activation.short_outage import RENEWAL_S
from dbgrains.testing.simulation.checkers import PROTOCOL
from dbgrains.testing.simulation.database import SimulatedDatabase
from dbgrains.testing.simulation.simulation import SimulatedClient, SimulatedMember, Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support.scenarios import LEASE
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_with_client

KIND = "basket"
BASKETS = [f"b{number}" for number in range(4)]


@dataclass
class Add:
    """Put something into the basket."""

    takes_s: float = 0.0


class Basket:
    """Answers, and reports its turns."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim

    async def receive(self, context: GrainCell) -> Any:
        if isinstance(context.message, Add):
            self.sim.history.turn(context)
            await asyncio.sleep(context.message.takes_s)
            return context.token
        return None


class Shelf(Grain):
    """A typed grain."""

    async def put(self, takes_s: float = 0.0) -> bool:
        await asyncio.sleep(takes_s)
        return True

    @readonly
    async def look(self, takes_s: float = 0.0) -> bool:
        await asyncio.sleep(takes_s)
        return True


STAGE = Stage(
    kinds=lambda sim: [ClusterKind(KIND, Props.from_producer(lambda: Basket(sim))), Shelf],
    messages=(Add,),
)
SOON_S = 2.0
"""Who can't be served is told within this time."""


def with_its_data(database: SimulatedDatabase) -> None:
    database.restart()


def without_its_data(database: SimulatedDatabase) -> None:
    database.flush()


@pytest.mark.slow
@pytest.mark.parametrize("comes_back", thorough_after_first([with_its_data, without_its_data]))
@pytest.mark.parametrize("seed", thorough_after_first(range(5)))
def test_long_outage_costs_one_quarantine(comes_back: Callable[[SimulatedDatabase], None], seed: int):
    """Goal: grains that are called continuously don't keep their shard closed.

    Method: callers with long and short deadlines keep calling each basket while the database is down for longer than
    the leases, and after its restart. Each basket must respond again soon after the quarantine.
    """
    answered: dict[str, float] = {}

    async def ask(sim: Simulation, client: SimulatedClient, basket: str, timeout_s: float) -> None:
        while True:
            with suppress(DbgrainsError):
                await client.call(basket, KIND, Add(), timeout_s)
                answered.setdefault(basket, sim.now)
            await asyncio.sleep(0.01)

    async def scenario(sim: Simulation) -> float:
        client = await start_with_client(sim, ("a", "b"), client="c")
        asking = [client.spawn(ask(sim, client, basket, timeout_s)) for basket in BASKETS for timeout_s in (0.1, 1.0)]
        await sim.until(lambda: len(answered) == len(BASKETS))
        sim.primary.stall()
        await asyncio.sleep(LEASE.ttl_s + sim.random("story").uniform(0.1, 2))
        comes_back(sim.primary)
        sim.primary.resume()
        began = sim.now
        answered.clear()
        await sim.until(lambda: len(answered) == len(BASKETS), 5 * LEASE.quarantine_s)
        for task in asking:
            task.cancel()
        return max(answered.values()) - began

    sim = Simulation(STAGE, seed=seed)
    with quiet():
        took_s = sim.run(scenario)

    assert [violation for check in PROTOCOL for violation in check(sim.history)] == []
    assert took_s < LEASE.quarantine_s + 2 * LEASE.renew_interval_s + LEASE.storage_timeout_s


Call = Callable[[Cluster], Coroutine[Any, Any, object]]

KEYS = itertools.count()
CALLS: dict[str, Call] = {
    "a message": lambda cluster: cluster.request("b0", KIND, Add(), 10.0),
    "a message with a key": lambda cluster: cluster.request("b0", KIND, Add(), 10.0, idempotency_key=f"{next(KEYS)}"),
    "a method": lambda cluster: cluster.grain(Shelf, "s0", timeout=10.0).put(),
    "a reader": lambda cluster: cluster.grain(Shelf, "s0", timeout=10.0).look(),
    "a method that waits for readers": lambda cluster: cluster.grain(Shelf, "s1", timeout=10.0).put(),
    "a first call": lambda cluster: cluster.request("new", KIND, Add(), 10.0),
}


@dataclass
class Ended:
    """What became of a call."""

    name: str
    at: float
    answer: object


@pytest.mark.parametrize("members", thorough_after_first([1, 3]))
@pytest.mark.parametrize("seed", thorough_after_first(range(3)))
def test_unstartable_calls_fail_fast(members: int, seed: int):
    """Goal: every kind of call, from every caller, reports within two seconds that it has not started.
    A read is safe to repeat, so it also waits for the renewal that would follow an outage of five seconds.

    Method: the database is down permanently. Each process makes each kind of call at three times: while the lease is
    valid and the grain is busy, so that the call is in the mailbox when the lease expires; just after the expiry; and
    long after it.
    """
    wrong: list[str] = []

    async def make(sim: Simulation, name: str, call: Coroutine[Any, Any, object], ended: list[Ended]) -> None:
        try:
            answer = await call
        except DbgrainsError as error:
            answer = error
        ended.append(Ended(name, sim.now, answer))

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        parties: list[SimulatedMember | SimulatedClient] = [await sim.add_member(f"m{n}") for n in range(members)]
        parties.append(await sim.add_client("client"))
        for call in list(CALLS.values())[:-1]:
            for party in parties:
                await party.process.run(call(party.cluster))

        async def all_call(lease_ends_at: float) -> None:
            ended: list[Ended] = []
            for party in parties:
                for name, call in CALLS.items():
                    party.spawn(make(sim, f"{name} from {party.name}", call(party.cluster), ended))
            since = max(sim.now, lease_ends_at)
            await sim.until(lambda: len(ended) == len(parties) * len(CALLS))
            for end in ended:
                error = end.answer
                if not isinstance(error, StorageUnavailableError) or error.outcome is not Outcome.NOT_STARTED:
                    wrong.append(f"{end.name}: {error!r}")
                elif end.at - since > SOON_S + (RENEWAL_S if end.name.startswith("a reader") else 0):
                    wrong.append(f"{end.name}: after {end.at - since:.3f} s")

        busy: list[Ended] = []
        first = parties[0]
        first.spawn(make(sim, "busy", first.cluster.request("b0", KIND, Add(8.0), 10.0), busy))
        first.spawn(make(sim, "busy", first.cluster.grain(Shelf, "s0", timeout=10.0).put(8.0), busy))
        first.spawn(make(sim, "busy", first.cluster.grain(Shelf, "s1", timeout=10.0).look(8.0), busy))
        await asyncio.sleep(0.02)
        sim.primary.stall()
        lapse_at = sim.now + LEASE.ttl_s - LEASE.margin_s
        await all_call(lapse_at)
        await all_call(lapse_at)
        await asyncio.sleep(3)
        await all_call(lapse_at)
        assert busy == []

    with quiet():
        Simulation(STAGE, seed=seed).run(scenario)

    assert wrong == []


@pytest.mark.parametrize("seed", thorough_after_first(range(5)))
def test_isolated_process_finds_moved_grains(seed: int):
    """Goal: an isolated process serves external requests as well as any other, so it may stay ready.

    Method: one of three members is permanently cut off from the database. Its calls to its former grains never fail,
    and are fast again once the other members can take over the grains.
    """
    answers: list[float] = []

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        members = [await sim.add_member(f"m{number}") for number in range(3)]
        for basket in BASKETS:
            await members[0].request(basket, KIND, Add())
        one = next(member for member in members if member.active(KIND))
        mine = list(one.active(KIND))
        one.link.is_cut = True
        cut_at = sim.now
        while sim.now < cut_at + 3 * LEASE.ttl_s:
            for basket in mine:
                began = sim.now
                await one.request(basket, KIND, Add(), 5.0)
                if began > cut_at + 2 * LEASE.ttl_s:
                    answers.append(sim.now - began)
            await asyncio.sleep(0.05)

    with quiet():
        Simulation(STAGE, seed=seed).run(scenario)

    assert max(answers) < 0.2
