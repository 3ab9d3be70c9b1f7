"""Which runs need an operator, and how `retry()` repairs a failing step."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from dbgrains import Cluster, FencedError, Grain, State, workflow
from dbgrains.cli.doctor.workflows import examine_workflows
from dbgrains.workflows.operations.client import RunInspector
from dbgrains.workflows.operations.messages import ListRuns
from tests.support.invoices_workflow import Invoice, invoice, rates, tax
from tests.support.waiting import until
from tests.unit.workflows.shop import DAY, broken, effects, unreadable


class Quote(Grain):
    @workflow
    async def compare(self) -> list[int]:
        with suppress(TimeoutError):
            async with asyncio.timeout(7200):
                await asyncio.gather(*(workflow.step("tax", tax, country) for country in ("fr", "de", "it")))
        return await workflow.wait("prices", list[int])

    @workflow
    async def daily(self) -> int:
        return await workflow.options(retry_interval=timedelta(days=1)).step("tax", tax, "fr")

    @workflow
    async def thrice(self) -> int:
        return await workflow.options(attempts=3, retry_interval=DAY).step("tax", broken, "tax")


@pytest.fixture
async def cluster():
    rates.clear()
    async with Cluster("shop", kinds=[Invoice, Quote]) as started:
        yield started


async def counts(cluster, name="invoice.send"):
    return {state: count for state, count in (await RunInspector(cluster, 60).counts())[name].items() if count}


@pytest.mark.gate
async def test_failing_step_alarms_until_success(cluster):
    run = await invoice(cluster, "failing")

    assert (await run.status()).problem == "step 'tax' has failed 11 times: KeyError: 'fr'"
    assert await counts(cluster) == {"waiting": 1, "failing": 1}
    assert "1 failing run of invoice.send" in str(await examine_workflows(RunInspector(cluster, 60)))

    rates["fr"] = 20
    assert await run.retry()
    assert await run.result() == 20
    assert await counts(cluster) == {"done": 1}
    assert not await run.retry()


async def test_long_retry_interval_still_alarms(cluster):
    run = await cluster.grain(Quote, "1").daily.start()
    await cluster.reminders.pass_time(timedelta(hours=3))

    assert (await run.status()).problem == "step 'tax' has failed once: KeyError: 'fr'"
    [row] = (await RunInspector(cluster, 60).page(ListRuns("quote.daily", "failing"))).runs
    assert "in tax" in row.problem


async def test_early_attempts_do_not_count(cluster):
    run = await cluster.grain(Quote, "1").thrice.start()
    for _ in range(5):
        await cluster.reminders.pass_time(timedelta(minutes=1))
        assert await run.retry()

    await cluster.reminders.pass_time(DAY * 1.5)
    assert ((await run.status()).state, len(effects)) == ("waiting", 5 + 2)

    await cluster.reminders.pass_time(DAY)
    assert ((await run.status()).state, len(effects)) == ("failed", 5 + 3)


@pytest.mark.slow
async def test_retry_skips_only_backoff_timers(cluster):
    run = await cluster.grain(Quote, "1").compare.start()
    await cluster.reminders.pass_time(timedelta(minutes=20))

    for country in ("de", "it", "fr"):
        assert "KeyError" in (await run.status()).problem
        rates[country] = 20
        assert await run.retry()
        await cluster.reminders.pass_time(timedelta(seconds=5))

    assert await counts(cluster, "quote.compare") == {"waiting": 1}
    assert not await run.retry()


@pytest.mark.slow
async def test_abandoned_step_does_not_alarm(cluster):
    run = await cluster.grain(Quote, "1").compare.start()
    await cluster.reminders.pass_time(timedelta(hours=3))

    assert (await run.status()).problem == ""


@pytest.mark.parametrize("outcome", ["declined", "failed"])
async def test_decline_alarms_only_on_failed_cleanup(cluster, outcome):
    run = await invoice(cluster, outcome)

    assert await counts(cluster) == {outcome: 1}
    assert ("warning" in str(await examine_workflows(RunInspector(cluster, 60)))) == (outcome == "failed")
    assert [one async for one in cluster.runs(Invoice.send, state="failed", identity="17")] == [run]


async def test_pages_list_failures_before_declines(cluster):
    declined, failed = await invoice(cluster, "declined", "a"), await invoice(cluster, "failed", "b")
    runs = RunInspector(cluster, 60)

    first = await runs.page(ListRuns("invoice.send", "failed", count=1))
    second = await runs.page(ListRuns("invoice.send", "failed", count=1, after=first.next))

    assert [row.id for row in first.runs + second.runs] == [failed.id, declined.id]
    assert (await runs.page(ListRuns("invoice.send", "declined", "a"))).runs == second.runs


async def test_0_4_0_search_finds_runs_with_cause(cluster):
    class OldRun(Grain, kind="invoice.send", transactional=False):
        run_state = State(str, default="", index=True)
        run_owner = State(str, default="", index=True)

        async def resume_if_fixed(self) -> None: ...

    run = await invoice(cluster, "declined")

    [found] = [one async for one in cluster.find(OldRun, OldRun.run_state == "failed")]
    assert str(found.cluster_identity) == run.id
    assert OldRun.kind().index_versions == cluster.kinds["invoice.send"].index_versions


class Ledger(Grain):
    async def rate(self) -> int:
        if not rates:
            raise FencedError("the ledger is moving")
        return rates["fr"]

    @workflow
    async def book(self) -> int:
        return await self.rate()


async def test_long_resent_call_is_failing(monkeypatch):
    async def is_failing():
        return await counts(cluster, "ledger.book") == {"running": 1, "failing": 1}

    monkeypatch.setattr("dbgrains.workflows.steps.call_step.FAILING_AFTER", timedelta(0))
    rates.clear()
    async with Cluster("shop", kinds=[Ledger]) as cluster:
        run = await cluster.grain(Ledger, "1").book.start()
        await until(is_failing, 30)

        await run.terminate()
        assert await counts(cluster, "ledger.book") == {"cancelled": 1}


async def test_unreadable_run_hides_no_others(cluster):
    damaged, healthy = [await cluster.grain(Quote, name).daily.start() for name in "12"]
    await cluster.reminders.pass_time(timedelta(minutes=1))

    with unreadable(cluster, damaged):
        rows = (await RunInspector(cluster, 60).page(ListRuns("quote.daily"))).runs

    assert {row.id: row.state for row in rows} == {damaged.id: "unreadable", healthy.id: "waiting"}
    assert [row.id for row in rows if "bad sector" in row.problem] == [damaged.id]
