"""Runs whose schedule depends on asyncio's internals, interrupted halfway.

python -m tests.integration.workflows.exported_runs

This writes `FILE`. The committed one is from Python 3.11, and must resume on every later Python and dbgrains.
"""

import asyncio
from pathlib import Path

from dbgrains import Cluster, Grain, State, transaction, workflow
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.backup import exported, redis_place
from tests.support.waiting import until

FILE = Path(__file__).with_suffix(".jsonl")


async def square(number: int) -> int:
    return number * number


class Batch(Grain, transactional=False):
    entries = State(list[str], default_factory=list)

    @transaction
    async def note(self, entry: str) -> None:
        self.entries.value.append(entry)

    async def notes(self) -> list[str]:
        return sorted(self.entries.value)

    @workflow
    async def process(self) -> list[int]:
        # Python 3.11 runs the argument of `wait_for` in a new task, so it starts this step later than 3.15 does.
        results = [*await asyncio.gather(asyncio.wait_for(self._square(1), 600), self._square(2))]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._square(number)) for number in (3, 4)]
        results += [task.result() for task in tasks]
        tasks = [asyncio.create_task(self._square(number)) for number in (5, 6)]
        results += sorted([await one for one in asyncio.as_completed(tasks)])
        racers = [asyncio.create_task(asyncio.sleep(600, 0)), asyncio.create_task(self._square(7))]
        [winner], [loser] = await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        try:
            await asyncio.wait_for(workflow.wait("never"), 0.1)
        except TimeoutError:
            await self.note("timed out")
        try:
            return [*results, winner.result(), await self.ask.options(key="child")()]
        finally:
            await self.note("closed")

    @workflow
    async def ask(self) -> int:
        await self.note("asked")
        return await workflow.wait("answer", int)

    async def _square(self, number: int) -> int:
        return await workflow.step("square", square, number)


async def export_runs(path: Path) -> None:
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        async with Cluster("batches", kinds=[Batch], redis=redis.url) as cluster:
            await cluster.grain(Batch, "1").process.options(key="parent").start()
            for method in (Batch.ask, Batch.process):
                await until(cluster.runs(method, state="waiting").count, timeout=60)
        await exported(redis_place("batches", redis.url), path, "batches")


if __name__ == "__main__":
    asyncio.run(export_runs(FILE))
