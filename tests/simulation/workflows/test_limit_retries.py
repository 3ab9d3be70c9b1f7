"""The retries of a step count against the rate of the `workflow.limit` blocks that it is in."""

import asyncio
from collections import Counter

import pytest

from dbgrains import Grain, Reminders, workflow
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.workflows.replay.claims import QUEUED_MAX
from tests.simulation.workflows.limits import insist, stored_by_limits


class Printer:
    """Jams twice for each page."""

    def __init__(self, sim, numbers):
        self.sim, self.numbers = sim, numbers
        self.requests, self.attempts, self.printed = [], Counter(), set()

    async def print(self, page: str) -> None:
        self.requests.append(self.sim.now)
        self.attempts[page] += 1
        if self.attempts[page] <= 2:
            raise ConnectionError("paper jam")
        self.printed.add(page)

    def busiest_second(self):
        return max(sum(first <= at < first + 0.99 for at in self.requests) for first in self.requests)


class Book(Grain):
    PRINTER: Printer

    @workflow
    async def publish(self, pages: int) -> None:
        await asyncio.gather(*(self._print(page) for page in range(pages)))

    @workflow
    async def hurry(self) -> str:
        try:
            async with asyncio.timeout(30):
                await self._print(0)
        except TimeoutError:
            return "too late"
        return "printed"

    async def _print(self, page: int) -> None:
        async with workflow.limit("printer", **self.PRINTER.numbers):
            await workflow.step("print", self.PRINTER.print, f"{self.context.identity} {page}")


def simulate(scenario, seed, **numbers):
    async def run(sim):
        Book.PRINTER = Printer(sim, numbers)
        await sim.open_database()
        for name in "ab":
            await sim.add_member(name)
        await scenario(sim, await sim.add_client("client"), Book.PRINTER)

    Simulation(Stage(kinds=lambda sim: [Book], extensions=lambda sim: [Reminders()]), seed=seed).run(run)


async def publish(client, book, pages):
    return await insist(client, lambda: client.cluster.grain(Book, str(book)).publish.options(key="only").start(pages))


@pytest.mark.parametrize("concurrency", [None, 2, 30])
def test_retries_stay_within_the_rate(seed, concurrency):
    async def scenario(sim, client, printer):
        await asyncio.gather(*(publish(client, book, 1) for book in range(12)))
        await sim.until(lambda: len(printer.printed) == 12, timeout_s=120)

        assert len(printer.requests) == 36
        assert printer.busiest_second() <= 3
        await sim.until(lambda: not stored_by_limits(sim), timeout_s=45)

    simulate(scenario, seed, concurrency=concurrency, per_second=3)


def test_retry_does_not_wait_behind_the_branches_that_need_its_slot(seed):
    async def scenario(sim, client, printer):
        await publish(client, "atlas", QUEUED_MAX + 3)
        await sim.until(lambda: len(printer.printed) == 4, timeout_s=60)

    simulate(scenario, seed, concurrency=2, per_second=20)


def test_waiting_retries_survive_a_crash_of_the_limit(seed):
    async def scenario(sim, client, printer):
        await asyncio.gather(*(publish(client, book, 1) for book in range(12)))
        await sim.until(lambda: len(printer.requests) >= 14, timeout_s=60)
        sim.owner("printer", "dbgrains.limit").crash()

        await sim.until(lambda: len(printer.printed) == 12, timeout_s=300)
        assert printer.busiest_second() <= 3

    simulate(scenario, seed, concurrency=10, per_second=3)


def test_cancellation_and_timeout_end_the_wait_of_a_retry(seed):
    async def cancelled(sim, client, printer):
        run = await publish(client, "atlas", 1)
        await sim.sleep(60)  # the run has left memory
        assert (await insist(client, run.status)).problem == "it waits for the limit 'printer'"

        await insist(client, run.cancel)
        await sim.sleep(5)
        assert (await insist(client, run.status)).state == "cancelled"
        assert len(printer.requests) == 1

    async def timed_out(sim, client, printer):
        run = await insist(client, client.cluster.grain(Book, "atlas").hurry.start)
        async with asyncio.timeout(60):
            assert await insist(client, run.result) == "too late"
        assert len(printer.requests) == 1

    for scenario in (cancelled, timed_out):
        simulate(scenario, seed, per_second=1 / 3600)
