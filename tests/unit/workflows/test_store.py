"""A run's writes during an outage, on a full database and after data loss, and a damaged journal."""

import asyncio
import itertools

import pytest

from dbgrains import GrainError, StorageUnavailableError, workflow
from dbgrains.activation.hosted_grain import grain_in
from dbgrains.util.full_database import MEMORY_IS_FULL
from tests.support.simulation import on_memory_database
from tests.unit.workflows.shop import Account, Order, code_of, effects, evict, gates, note, reaches, start


def fail_writes(database, reason):
    async def fail(verb):
        if verb == "write":
            raise StorageUnavailableError(reason)

    database.on_request = fail


async def ships_items(_):
    while item := await workflow.wait("item", str):
        await workflow.step("ship", note, item)


@pytest.mark.parametrize("reason", ["no connection", MEMORY_IS_FULL], ids=["outage", "full"])
def test_failed_write_repeats_no_step(reason):
    async def scenario(cluster, database):
        gates["ship"] = asyncio.Event()
        run = await start(cluster, lambda _: workflow.step("ship", note, "ship"))

        fail_writes(database, reason)
        gates["ship"].set()
        await asyncio.sleep(2)
        assert (await run.status()).state == "running"
        database.on_request = None

        assert (await run.result(), effects) == ("ship", ["ship"])

    on_memory_database(scenario, Order)


def test_full_database_rejects_signal():
    async def scenario(cluster, database):
        run = await start(cluster, lambda _: workflow.wait("item"))
        await reaches(run, "waiting")

        fail_writes(database, MEMORY_IS_FULL)
        with pytest.raises(GrainError, match="memory is full"):
            await run.signal("item", "rejected")
        database.on_request = None
        await run.signal("item", "stored")

        assert await run.result() == "stored"

    on_memory_database(scenario, Order)


def test_call_lost_in_failover_is_resent():
    async def scenario(cluster, database):
        async def fail_over(verb):
            if verb == "write" and next(writes) == 2:  # the debit has committed, and the run is about to record that
                database.restart(lose_after=before)
                raise StorageUnavailableError("no connection")

        gates["debit"], writes = asyncio.Event(), itertools.count(1)
        run = await start(cluster, lambda self: self.context.grain(Account, "ada").debit(100))
        await asyncio.sleep(0.5)
        before = database.snapshot()

        database.on_request = fail_over
        gates["debit"].set()
        await run.result()

        assert (await cluster.grain(Account, "ada").get(), effects) == (900, ["debit", "debit"])

    on_memory_database(scenario, Account, Order)


def test_lost_start_is_not_a_duplicate():
    async def scenario(cluster, database):
        part = cluster.grain(Order, "17").part.options(key="once")
        assert await code_of(part.run.status()) == "run_not_found"
        before = database.snapshot()
        await part.start(1)

        database.restart(lose_after=before)
        await part.start(1)
        await evict(cluster)

        assert (await part.run.status()).state == "waiting"

    on_memory_database(scenario, Order)


def test_lost_signal_is_not_a_duplicate():
    async def scenario(cluster, database):
        async def script(_):
            await workflow.wait("go")
            return await workflow.wait("item")

        run = await start(cluster, script)
        before = database.snapshot()
        await run.signal("item", "tea", key="once")

        database.restart(lose_after=before)
        await run.signal("item", "tea", key="once")
        await run.signal("go")

        assert await run.result() == "tea"

    on_memory_database(scenario, Order)


@pytest.mark.parametrize("missing", [1, 2, 4])
def test_incomplete_journal_is_not_replayed(missing):
    async def scenario(cluster, _):
        run = await start(cluster, ships_items)
        for item in ("tea", "cups"):
            await run.signal("item", item)
            await reaches(run, "waiting")
        (cell,) = cluster._hosted["order.script"].active.values()
        await grain_in(cell).journal.remove(missing)
        await evict(cluster)

        with pytest.raises(GrainError, match=f"the journal of run {run.id} lacks entry {missing}"):
            await run.signal("item", "jam")

        assert await run.terminate()
        assert effects == ["tea", "cups"]

    on_memory_database(scenario, Order)
