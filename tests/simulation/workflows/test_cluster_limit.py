"""`workflow.limit` on three members, under crashes, cancellations and terminations.

`DBGRAINS_LIMIT_RUNS=5000` sets the size of the thorough test.
"""

import asyncio
import os
from collections import Counter
from itertools import pairwise

import pytest

from dbgrains import Grain, Reminders, workflow
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.simulation.workflows.limits import insist, stored_by_limits
from tests.support.parameters import thorough_after_first

MANY_RUNS = int(os.environ.get("DBGRAINS_LIMIT_RUNS", "150"))


class Carrier:
    """Observes the steps inside the block. A run whose member crashes in its step still counts as a holder."""

    def __init__(self, sim, numbers, seconds_max):
        self.sim, self.numbers, self.seconds_max = sim, numbers, seconds_max
        self.holders, self.terminated, self.started_at = set(), set(), {}
        self.most_holders = self.crashes = 0

    async def ship(self, order: str) -> None:
        self.started_at.setdefault(order, self.sim.now)
        self.holders.add(order)
        self.most_holders = max(self.most_holders, len(self.holders - self.terminated))
        await asyncio.sleep(self.sim.random(order).uniform(0, self.seconds_max))
        self.holders.discard(order)

    def shortest_span(self, starts):
        """The shortest time in which this many runs have started their step."""
        times = sorted(self.started_at.values())
        return min(last - first for first, last in zip(times, times[starts - 1 :], strict=False))


class Order(Grain):
    CARRIER: Carrier

    @workflow
    async def fulfil(self) -> None:
        async with workflow.limit("carrier", **self.CARRIER.numbers):
            await workflow.step("ship", self.CARRIER.ship, self.context.identity)

    @workflow
    async def fulfil_parts(self) -> None:
        async def ship(part: int) -> None:
            async with workflow.limit("carrier", **self.CARRIER.numbers):
                await workflow.step("ship", self.CARRIER.ship, f"{self.context.identity} {part}")

        await asyncio.gather(*map(ship, range(10)))


def simulate(scenario, seed, *, seconds_max, **numbers):
    async def run(sim):
        Order.CARRIER = Carrier(sim, numbers, seconds_max)
        await sim.open_database()
        for name in "abc":
            await sim.add_member(name)
        client = await sim.add_client("client")
        await scenario(sim, client, Order.CARRIER)
        await sim.until(lambda: not stored_by_limits(sim), timeout_s=45)  # sooner than an audit could clean up

    Simulation(Stage(kinds=lambda sim: [Order], extensions=lambda sim: [Reminders()]), seed=seed).run(run)


async def start(client, order):
    return await insist(client, client.cluster.grain(Order, order).fulfil.options(key="only").start)


async def crash_members(sim, carrier):
    draw = sim.random("crashes")
    while True:
        await asyncio.sleep(draw.uniform(2, min(20, sim.now + 2)))
        member = draw.choice([sim.owner("carrier", "dbgrains.limit") or sim.members[0], *sim.members])
        member.crash()
        carrier.crashes += 1
        await asyncio.shield(sim.add_member(member.name))


@pytest.mark.gate
@pytest.mark.parametrize("runs", [30, pytest.param(MANY_RUNS, marks=pytest.mark.slow)])
@pytest.mark.timeout(120 + MANY_RUNS)
def test_limit_holds_through_faults(seed, runs):
    async def scenario(sim, client, carrier):
        draw, orders = sim.random("operator"), [str(number) for number in range(runs)]
        crashes = asyncio.create_task(crash_members(sim, carrier))
        handles = {order: await start(client, order) for order in orders}
        stopped = set()
        await sim.until(lambda: stored_by_limits(sim))
        while unstarted := [order for order in orders if order not in carrier.started_at and order not in stopped]:
            await asyncio.sleep(draw.uniform(0, 2))
            # The victim is inside the block, about to be granted, or anywhere in the queue.
            order = draw.choice(draw.choice([sorted(carrier.holders - stopped) or unstarted, unstarted[:5], unstarted]))
            stopped.add(order)
            if draw.random() < 0.5:
                carrier.terminated.add(order)
            await insist(client, handles[order].terminate if order in carrier.terminated else handles[order].cancel)
            assert sim.now < 600 + runs, "the queue is stuck"
        crashes.cancel()

        endings = Counter()
        for order, run in handles.items():
            async with asyncio.timeout(600):
                while (state := (await insist(client, run.status)).state) in ("running", "waiting", "paused"):
                    await asyncio.sleep(1)
            assert state == "done" or (state == "cancelled" and order in stopped)
            endings[state] += 1
        seen = {"crashes": carrier.crashes, "holders": carrier.most_holders, "six starts": carrier.shortest_span(6)}
        print(endings, len(carrier.terminated), "terminated", seen)  # noqa: T201  shown by `pytest -rP`
        assert 5 < carrier.most_holders <= 20
        assert carrier.shortest_span(6) >= 0.99  # each member estimates the database's clock

    simulate(scenario, seed, seconds_max=10, concurrency=20, per_second=5)


@pytest.mark.gate
def test_limit_holds_for_branches_through_crashes(seed):
    async def scenario(sim, client, carrier):
        crashes = asyncio.create_task(crash_members(sim, carrier))
        starts = [client.cluster.grain(Order, order).fulfil_parts.options(key="only").start for order in "wxyz"]
        runs = [await insist(client, one) for one in starts]
        await sim.until(lambda: carrier.crashes > 3, timeout_s=600)
        crashes.cancel()

        await sim.until(lambda: len(carrier.started_at) == 40, timeout_s=600)
        for run in runs:
            await insist(client, run.result)
        assert carrier.most_holders == 3

    simulate(scenario, seed, seconds_max=4, concurrency=3)


@pytest.mark.gate
@pytest.mark.parametrize("per_second", thorough_after_first([5, 2.5, 0.5]))
def test_rate_spaces_runs_evenly(seed, per_second):
    async def scenario(sim, client, carrier):
        await asyncio.gather(*(start(client, str(number)) for number in range(12)))
        await sim.until(lambda: len(carrier.started_at) == 12, timeout_s=100)

        times = sorted(carrier.started_at.values())[2:]  # the first grants also activate a queue
        assert times[-1] - times[0] == pytest.approx(9 / per_second, rel=0.1)
        assert min(later - earlier for earlier, later in pairwise(times)) > 0.3 / per_second

    simulate(scenario, seed, seconds_max=0, per_second=per_second)


@pytest.mark.slow
def test_delayed_grants_do_not_arrive_together(seed):
    async def scenario(sim, client, carrier):
        await asyncio.gather(*(start(client, str(number)) for number in range(30)))
        for member in sim.members:
            if member is not sim.owner("carrier", "dbgrains.limit"):
                member.crash()
        await sim.until(lambda: len(carrier.started_at) == 30, timeout_s=100)

        assert carrier.shortest_span(3) >= 0.99

    simulate(scenario, seed, seconds_max=0, per_second=2)
