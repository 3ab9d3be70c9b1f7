"""Runs continue after an import: in another database, and on another Python."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Cluster, Grain, PostgresStateStore, Reminders, workflow
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.integration.workflows.exported_runs import FILE, Batch, export_runs
from tests.support.backup import exported, imported, postgres_place, redis_place
from tests.support.waiting import until


def in_postgres(name, dsn, kind):
    states = PostgresStateStore(dsn)
    return Cluster(name, kinds=[kind], extensions=[states, Reminders(states.reminder_store())])


async def finish(cluster):
    batch = cluster.grain(Batch, "1")
    await batch.ask.options(key="child").run.signal("answer", 64)

    assert await batch.process.options(key="parent").run.result() == [1, 4, 9, 16, 25, 36, 49, 64]
    assert await batch.notes() == ["asked", "closed", "timed out"]


@pytest.mark.gate
async def test_python_3_11_run_and_child_resume():
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        await imported(redis_place("batches", redis.url), FILE)

        async with Cluster("batches", kinds=[Batch], redis=redis.url) as cluster:
            await finish(cluster)


@pytest.mark.thorough
async def test_run_and_child_move_to_postgres(tmp_path, postgres_url):
    await export_runs(tmp_path / "runs.jsonl")
    await imported(postgres_place("batches", postgres_url), tmp_path / "runs.jsonl")

    async with in_postgres("batches", postgres_url, Batch) as cluster:
        assert await until(cluster.runs(Batch.process, state="waiting").count, timeout=30) == 1
        await finish(cluster)


class Trial(Grain):
    @workflow
    async def expire(self, days: int) -> int:
        await asyncio.sleep(days * 86_400)
        return days


@pytest.mark.thorough
async def test_timers_and_results_are_imported(tmp_path, postgres_url):
    async with in_postgres("trials", postgres_url, Trial) as cluster:
        ids = [(await cluster.grain(Trial, "ada").expire.start(days)).id for days in (0, 2, 30)]
    await exported(postgres_place("trials", postgres_url), tmp_path / "runs.jsonl", "trials")
    await imported(postgres_place("restored", postgres_url), tmp_path / "runs.jsonl")

    async with in_postgres("restored", postgres_url, Trial) as cluster:
        ended, due, later = map(cluster.workflow, ids)
        await cluster.reminders.pass_time(timedelta(days=3))

        assert (await ended.result(), await due.result(), (await later.status()).state) == (0, 2, "waiting")


class Dock(Grain):
    @workflow
    async def unload(self) -> None:
        async with workflow.limit("crane", concurrency=1, per_second=50):
            await workflow.wait("done")


@pytest.mark.thorough
async def test_limit_is_imported_and_then_deleted(tmp_path, postgres_url):
    async def is_stored(place):
        await exported(place, tmp_path / "rest.jsonl", "docks")
        try:
            return '"dbgrains.limit"' in (tmp_path / "rest.jsonl").read_text()
        finally:
            (tmp_path / "rest.jsonl").unlink()

    async with EmbeddedRedis(skip_quarantine=True) as redis:
        async with Cluster("docks", kinds=[Dock], redis=redis.url) as cluster:
            holder = await cluster.grain(Dock, "1").unload.start()
            await until(lambda: has_entered(holder))
            ids = holder.id, (await cluster.grain(Dock, "1").unload.start()).id
        assert await is_stored(redis_place("docks", redis.url))
        await exported(redis_place("docks", redis.url), tmp_path / "runs.jsonl", "docks")
    await imported(postgres_place("docks", postgres_url), tmp_path / "runs.jsonl")

    async with in_postgres("docks", postgres_url, Dock) as cluster:
        holder, waiter = map(cluster.workflow, ids)
        await waiter.signal("done")
        await cluster.pass_time(timedelta(minutes=5))
        assert not await has_entered(waiter)
        await holder.signal("done")
        await waiter.result()
        await cluster.pass_time(timedelta(seconds=5))

    assert not await is_stored(postgres_place("docks", postgres_url))


async def has_entered(run):
    return "waits for the limit" not in (await run.status()).problem
