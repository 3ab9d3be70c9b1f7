"""The record that a job has committed is kept while the job is stored, and is deleted afterwards."""

import asyncio

from dbgrains import Cluster, Grain, State, reentrant, transaction
from dbgrains.core.cluster.internals import internals
from dbgrains.testing import virtual_clock


class Till(Grain, transactional=False):
    cents = State(int, default=0)

    async def ask(self, other: Till, printing_s: list[float]) -> None:
        for seconds in printing_s:
            await self.outbox.call(other.pay, seconds)

    @reentrant
    @transaction
    async def pay(self, printing_s: float) -> None:
        self.cents.value += 1

    async def stored(self) -> tuple[int, int]:
        """The sum, and the number of jobs that have a record."""
        values = (await internals(self.context.system.cluster).own_states.look(self.context)).values
        return self.cents.value, sum(name.startswith("@call ") for name in values)


class PrintingTill(Till):
    """Its job stays stored after the commit, until the receipt is printed."""

    @reentrant
    async def pay(self, printing_s: float) -> None:
        await super().pay(printing_s)
        await asyncio.sleep(printing_s)


def test_record_is_deleted_after_its_job():
    async def scenario():
        async with Cluster("shop", kinds=[Till]) as cluster:
            till = cluster.grain(Till, "main")
            await cluster.grain(Till, "customer").ask(till, [0])
            await asyncio.sleep(2)
            assert await till.stored() == (1, 1)

            await asyncio.sleep(60)

            assert await till.stored() == (1, 0)

    virtual_clock.run(scenario())


def test_stored_jobs_do_not_block_pruning(monkeypatch):
    async def scenario():
        async with Cluster("shop", kinds=[PrintingTill]) as cluster:
            till = cluster.grain(PrintingTill, "main")
            await cluster.grain(PrintingTill, "customer").ask(till, [200, 200, 0, 0])

            await asyncio.sleep(150)

            assert await till.stored() == (4, 2)

    monkeypatch.setattr("dbgrains.state.receipts.job_journal.PAGE_MAX", 1)
    virtual_clock.run(scenario())
