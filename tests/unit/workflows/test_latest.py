"""Lists of runs, latest first."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from dbgrains import Cluster, Grain, GrainError, workflow
from dbgrains.core.grains import search
from dbgrains.errors import StorageUnavailableError
from dbgrains.errors.full_database import MEMORY_IS_FULL
from dbgrains.state.store_selection import declared_state_store
from dbgrains.workflows.listing import latest
from dbgrains.workflows.operations.client import RunInspector
from dbgrains.workflows.operations.messages import ListRuns
from dbgrains.workflows.operations.selection import Selection
from dbgrains.workflows.runs import store


class Parcel(Grain):
    @workflow
    async def send(self) -> None:
        outcome = await workflow.wait("outcome", str)
        if outcome != "done":
            raise GrainError("no") if outcome == "declined" else TimeoutError

    @workflow
    async def hold(self) -> None:
        await asyncio.sleep(86_400)


@pytest.fixture
async def cluster():
    async with Cluster("post", kinds=[Parcel]) as cluster:
        yield cluster


async def start(cluster, identity):
    await cluster.reminders.pass_time(timedelta(seconds=1))
    return await cluster.grain(Parcel, identity).send.start()


async def end(cluster, run, outcome):
    await cluster.reminders.pass_time(timedelta(seconds=1))
    await run.signal("outcome", outcome)
    with suppress(GrainError):
        await run.result()


@pytest.fixture(params=["timed", "untimed"])
async def runs(request, cluster):
    """Six runs, latest first. All but the first may have index entries as 0.5.0 writes them."""
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "untimed":
            patch.setattr(store, "encode_state", lambda state, _: store.StoredRun.run_state._index.codec.encode(state))
        long, failed, waiting, declined, done = [await start(cluster, identity) for identity in "mzamb"]
        for run, outcome in ((done, "done"), (failed, "failed"), (declined, "declined"), (long, "failed")):
            await end(cluster, run, outcome)
    return [run.id for run in (await start(cluster, "m/é"), long, declined, failed, done, waiting)]


async def listed(cluster, **options):
    """Reads pages of two runs."""
    found, after = [], ""
    while after is not None:
        request = ListRuns("parcel.send", count=2, after=after, latest_first=True, **options)
        page = await RunInspector(cluster, 60).page(request)
        found, after = found + [row.id for row in page.runs], page.next
    return found


async def test_pages_merge_states_by_end_or_start(cluster, runs):
    assert await listed(cluster, state="failed") == runs[1:4]
    assert await listed(cluster, state="declined") == runs[2:3]
    assert await listed(cluster) == runs


async def test_since_counts_from_end(cluster, runs):
    since = (await cluster.workflow(runs[2]).status()).updated_at

    assert await listed(cluster, since=since) == runs[:3]
    assert await listed(cluster, since=since + timedelta(microseconds=1), state="failed") == runs[1:2]


@pytest.mark.parametrize("few_runs", [1, 200])
async def test_runs_of_one_grain_are_sorted(cluster, runs, monkeypatch, few_runs):
    monkeypatch.setattr(latest, "FEW_RUNS", few_runs)

    assert await listed(cluster, identity="m") == runs[1:3]
    assert await listed(cluster, identity="m/é", state="waiting") == runs[:1]


async def test_sorting_continues_in_next_request(cluster, runs, monkeypatch):
    monkeypatch.setattr(latest, "ADD_TIMES_S", -1)

    assert await listed(cluster) == runs


async def test_sorting_changes_no_search_or_count(cluster, runs):
    await listed(cluster)

    counts = (await RunInspector(cluster, 60).counts())["parcel.send"]
    assert (counts["failed"], counts["declined"], counts["waiting"], counts["done"]) == (2, 1, 2, 1)
    assert {run.id async for run in cluster.runs(Parcel.send, state="failed")} == set(runs[1:4])


async def test_search_lists_latest_first_and_declined_runs_last(cluster, runs):
    await listed(cluster)  # adds the missing times

    first = await cluster.runs(Parcel.send, state="failed").page(1)
    rest = await cluster.runs(Parcel.send, state="failed").page(5, after=first.next)
    waiting = await cluster.runs(Parcel.send, state="waiting").page(5)

    assert [run.id for run in first.items + rest.items] == [runs[1], runs[3], runs[2]]
    assert [run.id for run in waiting.items] == [runs[0], runs[5]]


async def test_search_that_shrinks_misses_no_run(cluster, runs):
    first = await cluster.runs(Parcel.send).page(2)
    for run in first.items:
        await run.delete()
    rest = await cluster.runs(Parcel.send).page(4, after=first.next)

    assert sorted(run.id for run in first.items + rest.items) == sorted(runs)


async def test_loop_meets_each_run_once_while_entries_get_times(cluster, runs, monkeypatch):
    monkeypatch.setattr(search, "BATCH", 2)
    met = []

    async for run in cluster.runs(Parcel.send, state="failed"):
        met.append(run.id)
        await listed(cluster)

    assert sorted(met) == sorted(runs[1:4])


async def test_run_that_is_written_during_sorting_is_listed(cluster, runs, monkeypatch):
    async def find_other_version(*_):
        return False

    monkeypatch.setattr(declared_state_store(cluster), "add_to_indexes", find_other_version)

    assert await listed(cluster) == runs


async def test_full_database_still_lists_recent_runs(cluster, runs, monkeypatch):
    async def reject(*_):
        raise StorageUnavailableError(MEMORY_IS_FULL)

    monkeypatch.setattr(declared_state_store(cluster), "add_to_indexes", reject)
    since = (await cluster.workflow(runs[2]).status()).updated_at
    selection = Selection(workflow="parcel.send", states=("failed",), since=since, latest_first=True)

    assert [row.id for row in await selection.rows(RunInspector(cluster, 60), 10)] == runs[1:3]


async def test_selection_merges_workflows(cluster, runs):
    held = await cluster.grain(Parcel, "a").hold.start()
    last = await start(cluster, "z")

    rows = await Selection(workflow="", states=(None,), latest_first=True).rows(RunInspector(cluster, 60), 3)

    assert [row.id for row in rows] == [last.id, held.id, runs[0]]
