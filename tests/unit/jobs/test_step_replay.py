"""Steps under errors, cancellation, loops and changed code, and what remains of them afterwards."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING
from uuid import UUID, uuid4

import pytest

from dbgrains import Outcome, StorageUnavailableError
from dbgrains.core.cluster.internals import internals
from dbgrains.management.client.reminders import describe_waiting_jobs
from tests.unit.jobs.flow import DAY, HOUR, SEEN, Flow, approval, fail_once, in_task_group, see

if TYPE_CHECKING:
    from http.client import HTTPConnection


@pytest.fixture
def before_write(driver, monkeypatch):
    """Maps a journal key to a coroutine function that runs before its first write."""
    hooks, store = {}, type(internals(driver.cluster).own_states)
    write = store.write

    async def hooked(self, activation, version, changes):
        for name in changes.values:
            if hook := hooks.pop(name.split(" ", 3)[-1], None):
                await hook()
        return await write(self, activation, version, changes)

    monkeypatch.setattr(store, "write", hooked)
    return hooks


async def hang_once(started):
    SEEN.append("slow")
    started()
    if SEEN.count("slow") == 1:
        await asyncio.Event().wait()


async def timed_out_step(flow):
    async with asyncio.timeout(0.05 if SEEN else None) as limit:
        await flow.outbox.step("slow", hang_once, lambda: limit.reschedule(0 if len(SEEN) == 1 else None))


@pytest.mark.parametrize("key", ["ship", "pay", "@sleep 0", "@wait go 0"])
async def test_failed_write_is_not_compensated(driver, before_write, key):
    async def reset():
        raise StorageUnavailableError("connection reset", outcome=Outcome.MAY_HAVE_RUN)

    async def body(flow):
        try:
            await flow.outbox.step("ship", see, "shipped")
            await flow.outbox.step("pay", flow.add, 5)
            await flow.outbox.sleep(HOUR)
            await flow.outbox.wait("go", timeout=DAY)
        except Exception:  # noqa: BLE001
            SEEN.append("refunded")

    before_write[key] = reset
    await driver.signal("go")
    job = await driver.start(body)
    await driver.pass_time(DAY)

    assert (set(SEEN), await driver.flow.read(), await driver.status(job), before_write) == ({"shipped"}, 5, None, {})


async def test_unserializable_result_skips_fallback(driver):
    async def body(flow):
        with suppress(Exception):
            await flow.outbox.step("pay", lambda: asyncio.sleep(0, object()))
        SEEN.append("fallback")

    job = await driver.start(body)

    assert (SEEN, await driver.status(job)) == ([], "failed")


async def test_result_is_recorded_despite_cancel(driver, before_write):
    async def body(flow):
        async def cancel():
            task.cancel()
            await asyncio.sleep(0)

        if not SEEN:
            before_write["send"] = cancel
        task = asyncio.create_task(flow.outbox.step("send", see, "sent"))
        await asyncio.wait([task])
        await fail_once("end")

    await driver.start(body)
    await driver.pass_time(HOUR)

    assert SEEN == ["sent", "end", "end"]


async def test_timeout_is_replayed(driver):
    async def body(flow):
        try:
            await timed_out_step(flow)
        except TimeoutError:
            await flow.outbox.step("fallback", see, "fallback")
        await flow.outbox.sleep(HOUR)

    job = await driver.start(body)
    await driver.deactivate()
    await driver.pass_time(DAY)

    assert (SEEN, await driver.status(job)) == (["slow", "fallback"], None)


async def test_replay_awaiting_cancelled_step_fails(driver, monkeypatch):
    async def body(flow):
        with suppress(TimeoutError):
            await (flow.outbox.step("slow", see, "again") if SEEN else timed_out_step(flow))
        await flow.outbox.sleep(HOUR)

    monkeypatch.setattr("dbgrains.jobs.steps.step.CANCEL_GRACE_S", 0)
    job = await driver.start(body)
    await driver.pass_time(DAY)

    assert (SEEN, await driver.status(job)) == (["slow"], "failed")
    assert "an earlier attempt cancelled it" in await driver.error_of(job)


async def test_cleanup_on_cancel_allows_rerun(driver):
    async def body(flow):
        cancel = (lambda: None) if SEEN else asyncio.current_task().cancel
        try:
            await flow.outbox.step("slow", hang_once, cancel)
        finally:
            await flow.outbox.step("unlock", see, "unlock")

    job = await driver.start(body, method="run_interleaved")
    await driver.pass_time(HOUR)

    assert (SEEN, await driver.status(job)) == (["slow", "unlock", "slow"], None)


async def test_reraise_reruns_task_group_and_warns(driver, caplog):
    async def body(flow):
        step = flow.outbox.step
        try:
            await in_task_group(step("slow", hang_once, lambda: None), step("send", fail_once, "send"))
        finally:
            await step("alert", see, "alert")

    await driver.start(body)
    await driver.pass_time(HOUR)

    assert SEEN == ["slow", "send", "alert", "slow", "send"]
    assert "failed step will run again" in caplog.text


async def test_unrelated_error_spares_compensated_step(driver):
    async def body(flow):
        try:
            await flow.outbox.step("ship", fail_once, "ship")
        except ConnectionError:
            await flow.outbox.step("refund", see, "refund")
            SEEN.append("mail")
            assert SEEN.count("mail") > 1

    await driver.start(body)
    await driver.pass_time(HOUR)

    assert SEEN == ["ship", "refund", "mail", "mail"]


async def test_name_may_recur_in_loop(driver, caplog):
    async def body(flow):
        totals = []
        for amount in (1, -1, 2):
            with suppress(ValueError):
                totals.append(await flow.outbox.step("add", flow.add, amount))
            await flow.outbox.sleep(HOUR)
        SEEN.extend(totals)

    await driver.start(body)
    await driver.pass_time(DAY)

    assert SEEN == [1, 3]
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("work", [timed_out_step, lambda flow: flow.outbox.step("slow", fail_once, "slow")])
async def test_another_task_may_retry_step(driver, work, is_nested):
    async def retry(flow):
        with suppress(TimeoutError, ConnectionError):
            await asyncio.create_task(work(flow))
        await asyncio.create_task(flow.outbox.step("slow", see, "retried"))

    async def body(flow):
        await (flow.outbox.step("outer", retry, flow) if is_nested else retry(flow))
        await flow.outbox.sleep(HOUR)

    job = await driver.start(body)
    await driver.pass_time(DAY)

    assert (SEEN, await driver.status(job)) == (["slow", "retried"], None)


async def test_changing_names_cannot_retry_forever(driver):
    async def body(flow):
        await flow.outbox.step(f"send {uuid4()}", see, "sent")
        raise ConnectionError

    job = await driver.start(body, attempts=3)
    await driver.pass_time(timedelta(minutes=2))

    assert (len(SEEN), await driver.status(job)) == (4, "failed")


async def test_tasks_cannot_share_name(driver):
    job = await driver.start(lambda flow: in_task_group(*(flow.outbox.step("send", see, to) for to in "ab")))

    assert await driver.status(job) == "failed"
    assert "a step of that name already" in await driver.error_of(job)


def fetch(client: HTTPConnection | None = None) -> set[int]:
    return {1}


@pytest.mark.parametrize(
    ("function", "cls"),
    [(uuid4, UUID), (date.today, date), (datetime.now, datetime), (lambda: Decimal("1.50"), Decimal), (fetch, set)],
)
async def test_result_keeps_its_type(driver, function, cls):
    async def body(flow):
        SEEN.append(await flow.outbox.step("read", function))
        await flow.outbox.sleep(HOUR)

    await driver.start(body)
    await driver.pass_time(DAY)

    assert [(value, type(value)) for value in SEEN] == [(SEEN[0], cls)] * 2


async def test_cancelled_job_starts_no_further_step(driver):
    async def body(flow):
        await flow.outbox.sleep(HOUR)
        SEEN.append(await driver.cluster.outbox.cancel(job))
        await flow.outbox.step("charge", see, "charged")

    job = await driver.start(body)
    await driver.pass_time(DAY)

    assert SEEN == [True]


async def test_signal_outlasts_long_sleep(driver):
    async def body(flow):
        await flow.outbox.sleep(20 * DAY)
        await approval(flow)

    await driver.start(body)
    await driver.signal("approval", 1)
    await driver.deactivate()
    await driver.pass_time(22 * DAY)

    assert SEEN == [1]


@pytest.mark.parametrize("sender", [None, "other"])
async def test_journal_is_deleted_without_running_grain(driver, before_write, monkeypatch, sender):
    async def body(flow):
        await flow.outbox.step("pay", flow.add, 5)
        await flow.outbox.sleep(timedelta(days=30))

    job = await driver.start(body, sender=sender)
    await driver.deactivate()
    monkeypatch.setattr(Flow, "on_started", lambda _: see("started"))
    before_write["pay"] = lambda: see("deleted")
    await driver.pass_time(3 * DAY)
    assert SEEN == []

    await driver.cluster.outbox.cancel(job)
    await driver.pass_time(DAY)

    assert (SEEN, await driver.cluster.reminders.store.next_us()) == (["deleted"], None)
    assert await driver.flow.read() == 5


@pytest.mark.parametrize(("finished", "text"), [("", ""), ("ab", "; finished: 'a', 'b'")])
async def test_failed_job_names_its_steps(driver, finished, text):
    async def body(flow):
        for name in finished:
            await flow.outbox.step(name, see, name)
        await flow.outbox.step("label", fail_once, "carrier")

    await driver.start(body, sender="other", attempts=1)

    [finding] = await describe_waiting_jobs(driver.cluster, "flow", "x")
    assert f"has failed: [step 'label' failed{text}]" in finding
    assert "carrier is down" in finding


@pytest.mark.parametrize(
    ("work", "warning"),
    [
        (lambda flow, _: flow.total.save(1), "which each resume repeats"),
        (lambda flow, run: flow.outbox.step(f"step {run}", see, ""), "runs before a recorded wait"),
        (lambda flow, run: flow.outbox.step(f"step {run}", see, ""), "returned before a recorded wait or step"),
        (lambda flow, run: flow.outbox.sleep(run * HOUR), "a sleep has another duration"),
    ],
)
async def test_risky_replay_continues_and_warns_once(driver, caplog, work, warning):
    async def body(flow):
        SEEN.append("run")
        await work(flow, SEEN.count("run"))
        await flow.outbox.sleep(HOUR)

    jobs = [await driver.start(body), await driver.start(body)]
    await driver.pass_time(DAY)

    assert ([await driver.status(job) for job in jobs], caplog.text.count(warning)) == ([None, None], 1)
