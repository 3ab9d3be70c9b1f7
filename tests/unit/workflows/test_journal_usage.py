"""Retries do not fill a journal, and a run with a full journal can still clean up."""

import asyncio

import pytest

from dbgrains import WorkflowBlockedError, workflow
from dbgrains.workflows import records
from dbgrains.workflows.operations.client import RunInspector
from dbgrains.workflows.replay import journal_usage
from tests.unit.workflows.shop import DAY, effects, evict, gates, note, reaches, start

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _small_journals(monkeypatch):
    monkeypatch.setattr(records, "ENTRIES_MAX", 10)
    monkeypatch.setattr(records, "JOURNAL_BYTES_MAX", 3000)


async def flaky() -> None:
    if len(effects) < 15:
        effects.append("attempt")
        raise TypeError("a bug")


async def fetch_forever(width=1, page=0):
    while True:
        await asyncio.gather(*(workflow.step("page", note, page) for _ in range(width)))


async def test_retries_leave_space_for_steps(cluster, caplog):
    async def script(_):
        await workflow.step("send", flaky)
        return await workflow.wait("go", int)

    run = await start(cluster, script)
    await cluster.reminders.pass_time(DAY)
    await evict(cluster)
    await run.signal("go", 7)

    assert (await run.result(), len(effects)) == (7, 15)
    assert "half full" not in caplog.text


async def test_retries_beyond_their_allowance_count(cluster, monkeypatch):
    monkeypatch.setattr(journal_usage, "RETRY_BYTES_MAX", 500)

    run = await start(cluster, lambda _: workflow.step("send", flaky))
    await cluster.reminders.pass_time(DAY)
    await reaches(run, "blocked")

    assert "its journal has reached" in (await run.status()).problem


async def test_sleeps_count(cluster):
    async def script(_):
        for _ in range(20):
            await asyncio.sleep(60)

    run = await start(cluster, script)
    await cluster.reminders.pass_time(DAY)

    await reaches(run, "blocked")


@pytest.mark.parametrize(("limit", "is_traced"), [(100_000, True), (100, False)])
async def test_only_first_retries_have_tracebacks(cluster, monkeypatch, limit, is_traced):
    monkeypatch.setattr(journal_usage, "TRACED_BYTES_MAX", limit)

    run = await start(cluster, lambda _: workflow.step("send", flaky))
    await cluster.reminders.pass_time(DAY / 1000)

    problem = (await RunInspector(cluster, 60).timeline(run.id, with_values=False)).run.problem
    assert "a bug" in problem
    assert ("in flaky" in problem) == is_traced


async def test_warns_when_half_full(cluster, caplog):
    run = await start(cluster, lambda _: workflow.wait("go"))
    for _ in range(3):
        await run.signal("other")
    assert "half full" not in caplog.text

    await run.signal("other")

    assert "half full" in caplog.text
    assert run.id in caplog.text


@pytest.mark.parametrize(("width", "page"), [(1, 0), (30, 0), (1, "x" * 4000)], ids=["entries", "fan-out", "bytes"])
async def test_full_run_compensates_when_cancelled(cluster, width, page):
    async def script(_):
        try:
            await fetch_forever(width, page)
        except BaseException:
            await workflow.step("refund", note, "refund")
            await workflow.step("mail", note, await workflow.wait("text", str))
            raise

    run = await start(cluster, script)
    with pytest.raises(WorkflowBlockedError, match="Cancel it"):
        await run.result()

    assert await run.cancel()
    await reaches(run, "waiting")
    await evict(cluster)
    await run.signal("text", "sorry")

    await reaches(run, "cancelled")
    assert [one for one in effects if one != page] == ["refund", "sorry"]


async def test_cleanup_is_limited_too(cluster):
    async def script(_):
        try:
            await fetch_forever()
        finally:
            await fetch_forever()

    run = await start(cluster, script)
    await reaches(run, "blocked")

    for _ in range(3):
        await run.cancel()
        with pytest.raises(WorkflowBlockedError, match="since its cancellation"):
            await run.result()

    assert len(effects) == 20


async def test_cancel_reruns_no_unusable_step(cluster):
    async def charge():
        await note("charge")
        return object()

    gates["charge"] = asyncio.Event()
    run = await start(cluster, lambda _: asyncio.gather(workflow.step("charge", charge), fetch_forever()))
    await reaches(run, "blocked")
    gates["charge"].set()
    await evict(cluster)

    await run.cancel()

    with pytest.raises(WorkflowBlockedError, match="no usable result"):
        await run.result()
    assert effects.count("charge") == 1
