"""The write lock of a grain passes from one transaction to the next, whenever a waiter is cancelled."""

import asyncio

import pytest

from dbgrains import Cluster, Grain, State, transaction


class Ledger(Grain, transactional=False):
    lines = State(list[str], default_factory=list)

    @transaction
    async def add(self, line: str) -> None:
        self.lines.value.append(line)

    async def cancel_a_waiter(self, *, has_lock_passed: bool) -> list[str]:
        may_start = asyncio.Event()

        async def add_later(line):
            await may_start.wait()
            await self.add(line)

        # Started outside the transaction, or they would be nested in it.
        cancelled, *others = [asyncio.create_task(add_later(line)) for line in "bcd"]
        async with transaction(self):
            self.lines.value.append("a")
            may_start.set()
            for _ in range(3):  # until the tasks wait for the lock
                await asyncio.sleep(0)
            if not has_lock_passed:
                cancelled.cancel()
        cancelled.cancel()
        await asyncio.gather(*others)
        await self.lines.save([*self.lines.value, "e"])
        return self.lines.value


@pytest.mark.parametrize("has_lock_passed", [False, True])
async def test_cancelled_waiter_does_not_block_the_others(has_lock_passed):
    async with Cluster("books", kinds=[Ledger]) as cluster:
        lines = await cluster.grain(Ledger, "main").cancel_a_waiter(has_lock_passed=has_lock_passed)

    assert lines == list("acde")
