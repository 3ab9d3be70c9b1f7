"""A run's writes during an outage, on a full database and after data loss, a damaged journal, and its stored form."""

import asyncio
import itertools

import msgspec
import pytest

from dbgrains import GrainError, StorageUnavailableError, workflow
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.errors.full_database import MEMORY_IS_FULL
from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import KeyRange, MapWrite
from dbgrains.state.commit.changes import Changes
from dbgrains.workflows.runs.store import StoredRun
from tests.support.simulation import on_memory_database
from tests.unit.workflows.shop import Account, Order, code_of, effects, evict, gates, note, reaches, start


def fail_writes(database, reason):
    async def fail(verb):
        if verb == "write":
            raise StorageUnavailableError(reason)

    database.on_request = fail


def session_of_run(cluster):
    (cell,) = cluster._hosted["order.script"].active.values()
    return grain_in(cell)._store.session


async def stored_values(cluster):
    session = session_of_run(cluster)
    return (await session.store.look(session.context)).values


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


def test_call_lost_during_another_write_is_resent():
    async def scenario(cluster, database):
        async def script(self):
            await asyncio.gather(workflow.step("ship", note, "ship"), self.context.grain(Account, "ada").debit(100))

        gates["ship"], gates["debit"] = asyncio.Event(), asyncio.Event()
        run = await start(cluster, script)
        await asyncio.sleep(0.5)
        before = database.snapshot()

        fail_writes(database, "no connection")
        gates["ship"].set()
        await asyncio.sleep(0.05)
        database.on_request = None
        gates["debit"].set()
        await asyncio.sleep(0.05)  # the debit commits and replies, while the run waits to retry its write
        database.restart(lose_after=before)
        await run.result()

        assert (await cluster.grain(Account, "ada").get(), sorted(effects)) == (900, ["debit", "debit", "ship"])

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
        removal = MapWrite({StoredRun.journal._key_codec.encode(missing): None})
        await session_of_run(cluster).write(Changes(maps={"journal": removal}))
        await evict(cluster)

        with pytest.raises(GrainError, match=f"the journal of run {run.id} lacks entry {missing}"):
            await run.signal("item", "jam")

        assert await run.terminate()
        assert effects == ["tea", "cups"]

    on_memory_database(scenario, Order)


async def test_fields_of_later_release_survive(cluster):
    run = await start(cluster, ships_items)
    record = msgspec.msgpack.decode((await stored_values(cluster))["record"])
    later = {"__priority": 7, "__keys": [0, 0, 0, "a later field"]}
    values = {"record": msgspec.msgpack.encode(record | later), "later_state": b"\x01"}
    await session_of_run(cluster).write(Changes(values=values))

    for item in ("tea", "cups", ""):  # each activation writes several times
        await evict(cluster)
        await run.signal("item", item)
        await reaches(run, "waiting" if item else "done")

    stored = await stored_values(cluster)
    record = msgspec.msgpack.decode(stored["record"])
    assert (record["entries"], record["ending"]["state"]) == (6, "done")
    assert {name: record[name] for name in later} == later
    assert stored["later_state"] == b"\x01"


async def test_stored_bytes_are_those_of_the_declarations(cluster):
    run = await start(cluster, ships_items)
    await run.signal("item", "", key="last")
    await run.result()

    session, stored = session_of_run(cluster), await stored_values(cluster)
    assert set(stored) == {"record", "run_state", "run_owner"}
    assert stored["run_state"] == StoredRun.run_state._codec.encode("done")
    assert stored["run_owner"] == StoredRun.run_owner._codec.encode("4523540f1504cd17100c4835done")
    keys, journal = [await session.store.scan(session.context, one, KeyRange(), 9) for one in ("input_keys", "journal")]
    assert list(keys) == [(b"signal item\nlast", b"\xc3")]
    assert [number for number, _ in journal] == [b"\x80" + bytes(7), b"\x80" + bytes(6) + b"\x01"]
    assert all(entry == StoredRun.journal._codec.encode(entry) for _, entry in journal)


async def test_next_write_adds_missing_index_entries(cluster):
    run = await start(cluster, lambda _: workflow.wait("item"))
    session = session_of_run(cluster)
    session.index = IndexWrite("other", {"run_state": None, "run_owner": None})
    await session.write(Changes(values={"later_state": b"\x01"}))
    await evict(cluster)

    await run.signal("unrelated")

    assert [one async for one in cluster.runs(Order.script, state="waiting")] == [run]
