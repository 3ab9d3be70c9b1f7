"""The PostgreSQL rows of the durability table in docs/operations/databases.md, with two members under load."""

import asyncio
import itertools
from contextlib import asynccontextmanager

import pytest

from dbgrains import Cluster, DbgrainsError, Grain, State, transaction
from dbgrains.testing.postgres_server import binaries
from tests.support.postgres_standby import PostgresPair
from tests.support.waiting import until

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.timeout(300),
    pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed"),
]

WRITERS = "abcdef"


class Ledger(Grain, transactional=False):
    entries = State(list[int], default=[])

    @transaction
    async def book(self, entry: int, copy: "Ledger") -> None:
        self.entries.value = [*self.entries.value, entry]
        await self.outbox.call(copy.add, [entry])

    @transaction
    async def add(self, entries: list[int]) -> list[int]:
        self.entries.value = [*self.entries.value, *entries]
        return self.entries.value


class Load:
    """Each writer books entries in its ledger, and a job adds each entry to the ledger's copy."""

    def __init__(self):
        self._acknowledged = {name: set() for name in WRITERS}
        self._entries = itertools.count(1)

    @property
    def acknowledged(self):
        return set().union(*self._acknowledged.values())

    async def write(self, cluster, name):
        for entry in self._entries:
            try:
                await cluster.grain(Ledger, name).book(entry, cluster.grain(Ledger, f"copy-{name}"))
                self._acknowledged[name].add(entry)
            except DbgrainsError:
                await asyncio.sleep(0.1)

    async def progress(self):
        """Wait until each writer has booked ten more entries."""
        goals = [(entries, len(entries) + 10) for entries in self._acknowledged.values()]
        await until(lambda: all(len(entries) >= goal for entries, goal in goals), timeout=100)


async def stored(cluster, prefix=""):
    """Writing a 0 proves that the database has the version that the grain returns."""
    ledgers = [await cluster.grain(Ledger, prefix + name, timeout=60).add([0]) for name in WRITERS]
    return set().union(*ledgers) - {0}


@asynccontextmanager
async def under_load(pair):
    """Write before, during and after the block. Then check that no job was lost without its entry, and set `lost`."""
    load = Load()
    first, second = (Cluster("books", kinds=[Ledger], postgres=pair.url) for _ in range(2))

    async def copies_agree():
        return await stored(first) == await stored(first, "copy-")

    async with first, second:
        async with asyncio.TaskGroup() as tasks:
            writers = [tasks.create_task(load.write(*one)) for one in zip(itertools.cycle([first, second]), WRITERS)]
            await load.progress()
            yield load
            await load.progress()
            for writer in writers:
                writer.cancel()
        await until(copies_agree, timeout=100)
        load.lost = load.acknowledged - await stored(first)


@pytest.mark.parametrize("synchronous", [False, True])
async def test_crash_loses_nothing(synchronous):
    with PostgresPair(synchronous=synchronous) as pair:
        async with under_load(pair) as load:
            await asyncio.to_thread(pair.primary.stop, crashes=True)
            await asyncio.to_thread(pair.primary.start)

    assert not load.lost


async def test_lagging_standby_loses_only_latest_writes():
    with PostgresPair(synchronous=False) as pair:
        async with under_load(pair) as load:
            replicated = load.acknowledged
            await asyncio.to_thread(pair.pause_replication)
            await load.progress()
            await asyncio.to_thread(pair.fail_over)
            latest = load.acknowledged - replicated

    assert load.lost
    assert load.lost <= latest


async def test_synchronous_standby_loses_nothing():
    with PostgresPair() as pair:
        async with under_load(pair) as load:
            await asyncio.to_thread(pair.pause_replication)
            is_waiting = "SELECT count(*) > 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
            await asyncio.to_thread(pair.primary.wait_for, is_waiting)
            await asyncio.to_thread(pair.fail_over)

    assert not load.lost
