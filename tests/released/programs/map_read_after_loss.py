"""A transaction fails on a map entry that the database has lost, and then on one that never existed."""

import asyncio
from datetime import timedelta

from dbgrains import ClusterConfig, Grain, GrainError, State, StateMap
from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.testing import virtual_clock
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of


class Diary(Grain, transactional=True):
    last = State(int, default=0)
    pages = StateMap(int, str)

    async def write(self, text: str) -> None:
        self.last.value += 1
        await self.pages.put(self.last.value, text)

    async def shout(self, back: int) -> str:
        return (await self.pages.get(self.last.value - back)).upper()


async def shout(cluster, back):
    try:
        print(await cluster.grain(Diary, "x", idempotency_key=str(back)).shout(back))
    except GrainError as error:
        print(error.type_name, "retryable" if error.retryable else "final")


async def main():
    database = MemoryDatabase(virtual_clock.VirtualClock().wall)
    kinds = [Diary.kind(keep_keys=timedelta(days=1))]
    async with cluster_of(1, kinds=kinds, site=MemorySite(database), config=ClusterConfig()) as fixture:
        [cluster] = fixture.members
        await cluster.grain(Diary, "x").write("kept")
        before = database.snapshot()
        await cluster.grain(Diary, "x").write("lost")
        database.restart(lose_after=before)
        await shout(cluster, 0)
        await asyncio.sleep(3)
        await shout(cluster, 0)
        await shout(cluster, 7)


virtual_clock.run(main())
