"""Steps, waits, sleeps and signals of jobs."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from unittest.mock import AsyncMock, Mock

import pydantic
import pytest

from dbgrains import (
    Cluster,
    GrainError,
    NonRetryableError,
    transaction,
)
from dbgrains.core.cluster.internals import internals
from dbgrains.jobs.steps import replay
from dbgrains.reminders.messages import REMINDERS_ID, RetryReminder
from dbgrains.serialization.exceptions.recorder import NESTED_MAX
from dbgrains.state.job_steps import signal_inbox
from tests.support.waiting import until
from tests.unit.jobs.flow import DAY, HOUR, SECOND, SEEN, Driver, Flow, approval, fail_once, in_task_group, see

# --- steps ------------------------------------------------------------------------------------------------


async def test_only_blocking_steps_use_thread(driver):
    threads, results = {}, []

    def blocking(name):
        threads[name] = threading.current_thread()
        return {"name": name}

    def returns_awaitable() -> Awaitable[str]:
        threads["awaitable"] = threading.current_thread()
        return see("awaitable")

    class Client:
        async def __call__(self) -> datetime:
            return datetime(2030, 1, 1, tzinfo=UTC)

    mock, async_mock = Mock(return_value=1), AsyncMock(return_value=2)

    async def body(flow):
        other = flow.context.grain(Flow, "other")
        functions = [
            partial(blocking, "partial"), lambda: blocking("lambda"), lambda: see("coroutine"), returns_awaitable,
            Client(), mock, async_mock, partial(other.add, 3), lambda: other.add(4),
        ]  # fmt: skip
        results.append([await flow.outbox.step(str(number), one) for number, one in enumerate(functions)])
        await fail_once("end")

    await driver.start(body)
    await driver.pass_time(HOUR)

    expected = [{"name": "partial"}, {"name": "lambda"}, "coroutine", "awaitable", await Client()(), 1, 2, 3, 7]
    assert results == [expected, expected]
    assert (SEEN, mock.call_count, async_mock.call_count) == (["coroutine", "awaitable", "end", "end"], 1, 1)
    assert [name for name, thread in threads.items() if thread is threading.current_thread()] == ["awaitable"]


@pytest.mark.gate
async def test_blocking_step_past_timeout_runs_once(driver):
    may_end = threading.Event()

    def charge() -> int:
        SEEN.append("charge")
        may_end.wait(30)
        return 5

    async def body(flow):
        SEEN.append(await flow.outbox.step("charge", charge))

    job = await driver.start(body, timeout=timedelta(milliseconds=200))
    assert "the timeout of its job" in await driver.error_of(job)
    await driver.pass_time(2 * SECOND)
    may_end.set()
    await driver.pass_time(HOUR)

    assert SEEN == ["charge", 5]


class DeclinedError(OSError):
    def __init__(self, card, *, reason):
        super().__init__(13, f"{card} declined")
        self.reason, self.connection = reason, object()


async def test_caught_failure_replays_class_and_data(driver):
    async def charge():
        SEEN.append("charge")
        raise DeclinedError("visa", reason="expired")

    async def body(flow):
        try:
            await flow.outbox.step("charge", charge)
        except DeclinedError as error:
            SEEN.append((error.errno, error.reason, str(error)))
            await flow.outbox.step("fallback", fail_once, "fallback")

    job = await driver.start(body)
    await driver.deactivate()
    await driver.pass_time(HOUR)

    caught = (13, "expired", "[Errno 13] visa declined")
    assert (SEEN, await driver.status(job)) == (["charge", caught, "fallback", caught, "fallback"], None)


@pytest.mark.parametrize("wraps", ["", "explicitly", "implicitly"])
async def test_failure_ending_attempt_is_not_replayed(driver, wraps):
    async def body(flow):
        try:
            await flow.outbox.step("send", fail_once, "send")
        except ConnectionError as error:
            await flow.outbox.step("alert", see, "alert")
            if wraps == "explicitly":
                raise GrainError("not sent") from error
            if wraps == "implicitly":
                raise GrainError("not sent") from None
            raise

    job = await driver.start(body, attempts=2)
    await driver.pass_time(HOUR)

    assert (SEEN, await driver.status(job)) == (["send", "alert", "send"], None)


async def test_failure_stays_caught_if_handler_fails(driver):
    async def body(flow):
        try:
            await flow.outbox.step("charge", fail_once, "first provider")
        except ConnectionError:
            await flow.outbox.step("fallback", see, "second provider")
            await fail_once("notify")

    await driver.start(body)
    await driver.pass_time(HOUR)

    assert SEEN == ["first provider", "second provider", "notify", "notify"]


async def test_failure_caught_before_wait_is_replayed(driver):
    async def body(flow):
        try:
            await flow.outbox.step("send", fail_once, "send")
        except ConnectionError:
            await approval(flow)

    await driver.start(body)
    await driver.signal("approval", 1)

    assert SEEN == ["send", 1]


async def test_changed_step_function_is_reported(driver, caplog):
    async def body(flow):
        await flow.outbox.step("tool", fail_once if SEEN else see, "lookup")
        await fail_once("end")

    await driver.start(body)
    await driver.pass_time(HOUR)

    assert "replayed step has another function" in caplog.text


async def test_transaction_step_commits_with_result(driver, monkeypatch):
    states, writes = internals(driver.cluster).own_states, []
    write = type(states).write

    async def recording(self, activation, version, changes):
        writes.append({name.split(" ", 3)[-1] for name, value in changes.values.items() if value})
        return await write(self, activation, version, changes)

    monkeypatch.setattr(type(states), "write", recording)

    async def body(flow):
        with pytest.raises(ValueError, match="negative"):
            await flow.outbox.step("refund", flow.add, -1)
        SEEN.append(await flow.outbox.step("pay", flow.add, 5))
        await flow.outbox.sleep(HOUR)

    await driver.start(body)
    await driver.pass_time(DAY)

    assert (SEEN, await driver.flow.read()) == ([5, 5], 5)
    assert [bool(names & {"", "total"}) for names in writes if "pay" in names] == [True]


# --- waits ------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("method", ["run", "run_interleaved"])
@pytest.mark.parametrize("sender", [None, "x", "other"])
async def test_wait_uses_no_attempts(driver, sender, method):
    async def body(flow):
        await flow.outbox.step("reserve", see, "reserve")
        await flow.outbox.sleep(HOUR)
        await approval(flow)

    job = await driver.start(body, attempts=1, sender=sender, method=method)
    await driver.pass_time(2 * HOUR)
    await driver.deactivate()
    await driver.signal("another name", 6)
    assert (SEEN, await driver.status(job)) == (["reserve"], "waiting")

    await driver.signal("approval", 7)

    assert (SEEN, await driver.status(job)) == (["reserve", 7], None)
    await driver.pass_time(HOUR)
    assert await driver.cluster.reminders.store.next_us() is None


async def test_signals_are_consumed_once_in_order(driver):
    results = []

    async def body(flow):
        results.append([await flow.outbox.wait("item", int, timeout=DAY) for _ in range(12)])

    for number in range(11):
        await driver.signal("item", number)
    await driver.deactivate()
    await driver.start(body)
    await driver.signal("item", 11)

    assert results == [list(range(12))]


async def test_signal_resumes_one_job(driver):
    jobs = [await driver.start(approval), await driver.start(approval)]

    await driver.signal("approval", 1)
    assert {await driver.status(job) for job in jobs} == {None, "waiting"}
    await driver.signal("approval", 2)

    assert SEEN == [1, 2]


async def test_timed_out_wait_leaves_late_signal(driver):
    async def body(flow):
        await approval(flow)
        await flow.outbox.sleep(HOUR)
        await approval(flow)

    await driver.start(body)
    await driver.pass_time(DAY - SECOND)
    assert SEEN == []
    await driver.pass_time(2 * SECOND)
    await driver.signal("approval", 1)
    await driver.pass_time(DAY)

    assert SEEN == ["timeout", "timeout", 1]


@pytest.mark.parametrize(("sent_after", "expected"), [(HOUR, 1), (2 * DAY, "timeout")])
async def test_late_resume_uses_signal_send_time(driver, sent_after, expected):
    async def late(flow):
        store = driver.cluster.reminders.store
        store.pass_time(sent_after // timedelta(microseconds=1))
        await flow.outbox.signal("approval", 1)
        store.pass_time(30 * DAY // timedelta(microseconds=1))

    await driver.start(approval)
    await driver.do(late)
    await driver.pass_time(SECOND)

    assert [expected] == SEEN


@pytest.mark.parametrize(("days", "expected"), [(6, 1), (8, "timeout")])
async def test_early_signal_lasts_seven_days(driver, days, expected):
    await driver.signal("approval", 1)
    await driver.pass_time(days * DAY)
    await driver.start(approval)
    await driver.pass_time(2 * DAY)

    assert [expected] == SEEN


async def test_signal_before_parking_is_not_lost(driver, monkeypatch):
    store, is_parking, may_park = driver.cluster.reminders.store, asyncio.Event(), asyncio.Event()
    change, retried = store.change, []

    async def slow_parking(queue, changes):
        progress = changes[0].after and changes[0].after.read()[1]
        if progress and progress.waiting:
            is_parking.set()
            await may_park.wait()
        elif progress:
            retried.append(changes[0].after.name)
        await change(queue, changes)

    monkeypatch.setattr(store, "change", slow_parking)
    starting = asyncio.create_task(driver.start(approval, method="run_interleaved"))
    await is_parking.wait()
    await driver.do(lambda flow: flow.outbox.signal("approval", 1))
    await until(lambda: retried)
    may_park.set()
    await starting
    await driver.pass_time(10 * SECOND)

    assert SEEN == [1]


async def test_second_signal_does_not_rerun_job(driver):
    async def body(flow):
        await approval(flow)
        await flow.outbox.signal("approval", 2)

    async def twice(flow):
        await flow.outbox.signal("approval", 1)
        await flow.outbox.signal("approval", 3)

    await driver.start(body)
    await driver.do(twice)
    await driver.pass_time(DAY)

    assert SEEN == [1]


async def test_signal_is_transactional(driver):
    async def decide(flow, value):
        async with transaction(flow):
            await flow.outbox.signal("approval", value)
            await flow.add(value)

    job = await driver.start(approval)
    with pytest.raises(GrainError, match="negative"):
        await driver.do(partial(decide, value=-1))
    await driver.pass_time(SECOND)
    assert await driver.status(job) == "waiting"
    await driver.do(partial(decide, value=2))
    await driver.pass_time(SECOND)

    assert SEEN == [2]


@dataclass
class Decision:
    by: str
    at: datetime


class Form(pydantic.BaseModel):
    tags: set[str]


@pytest.mark.parametrize(
    ("value_type", "value"),
    [
        (list[Decision], [Decision("ada", datetime(2030, 1, 1, tzinfo=UTC))]),
        (Form, Form(tags={"a"})),
        (bytes, b"\xff"),
        (str | None, None),
        (None, None),
    ],
)
async def test_wait_returns_given_type(driver, value_type, value):
    async def body(flow):
        SEEN.append(await flow.outbox.wait("a name, with ü", value_type, timeout=DAY))

    await driver.start(body)
    await driver.signal("a name, with ü", value)

    assert [value] == SEEN


async def test_mistyped_signal_fails_job(driver):
    job = await driver.start(approval)
    await driver.signal("approval", "yes")

    assert await driver.status(job) == "failed"
    assert "another type than its wait expects" in await driver.error_of(job)


async def test_unstorable_signal_is_rejected(driver, monkeypatch):
    async def in_atomic(flow):
        async with transaction(flow):
            await flow.outbox.signal("approval")

    monkeypatch.setattr(signal_inbox, "SIGNALS_MAX", 2)
    for value, text in ((object(), "Cannot store signal"), (bytes(1_000_001), "the limits are")):
        with pytest.raises(GrainError, match=text):
            await driver.signal("approval", value)
    with pytest.raises(GrainError, match="Use `transaction`"):
        await driver.do(in_atomic)
    await driver.signal("one")
    await driver.signal("two")
    with pytest.raises(GrainError, match="has 2 unconsumed signals"):
        await driver.signal("three")

    await driver.pass_time(8 * DAY)
    await driver.signal("three")


async def in_transaction(flow):
    async with transaction(flow):
        await flow.outbox.sleep(HOUR)


@pytest.mark.parametrize(
    ("before", "text"),
    [
        (in_transaction, "inside a transaction"),
        (lambda flow: flow.outbox.step("nap", flow.outbox.sleep, HOUR), "inside a step"),
        (lambda flow: flow.add(1), "committed `transaction` outside a step"),
        (lambda flow: flow.outbox.signal("other"), "sent a signal outside a step"),
        (lambda flow: flow.context.outbox.call(flow.context.grain(Flow, "y").add, 1), "stored a job outside a step"),
    ],
)
async def test_wait_fails_if_effect_would_rerun(driver, before, text):
    async def body(flow):
        await before(flow)
        await flow.outbox.sleep(HOUR)

    job = await driver.start(body)

    assert await driver.status(job) == "failed"
    assert text in await driver.error_of(job)


@pytest.mark.parametrize(
    "compensate",
    [
        lambda flow: flow.outbox.step("undo", see, "undone"),
        lambda flow: flow.total.save(9),
        lambda flow: flow.add(9),
        lambda flow: flow.context.grain(Flow, "y").add(9),
        lambda flow: flow.context.grain(Flow, "y").note(),
        lambda flow: flow.outbox.call(flow.add, 9),
        lambda flow: flow.reminders.set("undo", flow.undo, after=SECOND),
    ],
)
async def test_swallowed_suspension_still_suspends(driver, compensate):
    async def body(flow):
        try:
            await flow.outbox.sleep(HOUR)
        except BaseException:  # noqa: BLE001
            try:
                await compensate(flow)
            except BaseException:  # noqa: BLE001
                return

    job = await driver.start(body)
    await driver.pass_time(10 * SECOND)

    totals = [await driver.cluster.grain(Flow, name).read() for name in "xy"]
    assert (await driver.status(job), SEEN, totals) == ("waiting", [], [0, 0])


async def first_completed(*waits):
    tasks = [asyncio.create_task(wait) for wait in waits]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        task.cancel()


@pytest.mark.parametrize("combine", [asyncio.gather, in_task_group, first_completed])
async def test_concurrent_waits_fail_job(driver, combine):
    async def body(flow):
        await combine(flow.outbox.wait("approve", timeout=DAY), flow.outbox.wait("reject", timeout=DAY))
        await flow.outbox.step("ship", see, "shipped")

    job = await driver.start(body)

    assert (SEEN, await driver.status(job)) == ([], "failed")
    assert "one wait at a time" in await driver.error_of(job)


async def test_rejected_wait_cannot_be_caught(driver):
    async def body(flow):
        await flow.add(1)
        with suppress(Exception):
            await flow.outbox.wait("objection", timeout=DAY)
        await flow.outbox.step("ship", see, "shipped")

    await driver.start(body)

    assert SEEN == []


@pytest.mark.parametrize("lost", ["attribute", "class"])
async def test_unrestorable_failure_does_not_rerun(driver, lost):
    async def charge():
        SEEN.append("charge")
        if lost == "class":
            raise ExceptionGroup("too many to record", [ValueError()] * (NESTED_MAX + 1))
        raise DeclinedError("visa", reason="expired")

    async def body(flow):
        try:
            await flow.outbox.step("charge", charge)
        except (DeclinedError, ExceptionGroup) as error:
            if lost == "class" or error.connection:
                await flow.outbox.step("fallback", see, "fallback")
        await flow.outbox.sleep(HOUR)

    job = await driver.start(body)
    await driver.pass_time(DAY)

    assert (SEEN, await driver.status(job)) == (["charge", "fallback"], "failed")
    assert "Cannot replay the failure of step 'charge'" in await driver.error_of(job)


async def test_endless_sleeping_is_reported(driver, caplog, monkeypatch):
    async def body(flow):
        while True:
            await flow.outbox.sleep(HOUR)

    monkeypatch.setattr(replay, "MANY_WAITS", 3)
    await driver.start(body)
    await driver.pass_time(2.5 * HOUR)
    assert "its journal keeps growing" not in caplog.text
    await driver.pass_time(HOUR)

    assert "its journal keeps growing" in caplog.text


async def test_replay_skipping_wait_is_reported(driver, caplog):
    async def body(flow):
        if not flow.total.value:
            await flow.total.save(1)
            await approval(flow)

    await driver.start(body)
    await driver.signal("approval", 1)

    assert "replayed job returned before a recorded wait" in caplog.text


async def test_cancel_spares_signal_and_clears_journal(driver):
    async def body(flow):
        await flow.outbox.step("reserve", see, flow.outbox.call_id)
        await approval(flow)

    first = await driver.start(body, key="order")
    assert await driver.cluster.outbox.cancel(first)
    await driver.signal("approval", 1)
    second = await driver.start(body, key="order")

    assert first != second
    assert (len(set(SEEN[:2])), SEEN[2:]) == (2, [1])


async def test_wait_does_not_revive_cancelled_job(driver):
    async def body(flow):
        [stored] = await driver.cluster.reminders.store.of_grain("flow/x")
        await driver.cluster.outbox.cancel(f"flow/x/{stored.name}")
        await approval(flow)

    job = await driver.start(body)
    await driver.pass_time(2 * DAY)

    assert (SEEN, await driver.status(job)) == ([], None)


@pytest.mark.parametrize("sender", [None, "other"])
async def test_forget_cancels_only_own_waiting_jobs(driver, sender):
    job = await driver.start(approval, sender=sender, key="order")
    await driver.do(lambda flow: flow.forget(), "other")
    assert await driver.status(job) == "waiting"

    await driver.do(lambda flow: flow.forget())

    assert await driver.status(job) is None


@pytest.mark.parametrize("sender", [None, "other"])
async def test_waiting_job_postpones_expiry(sender):
    async def body(flow):
        await flow.outbox.step("pay", flow.add, 5)
        await flow.outbox.sleep(10 * DAY)
        SEEN.append(flow.total.value)
        flow.context.deactivate()

    SEEN.clear()
    async with Cluster("test", kinds=[Flow.kind(forget_after=DAY)]) as cluster:
        driver = Driver(cluster)
        await driver.start(body, sender=sender)
        await driver.deactivate()
        await driver.pass_time(20 * DAY)

        assert (SEEN, await driver.flow.read()) == ([5], 0)


async def test_manual_retry_skips_compensated_step(driver):
    async def body(flow):
        try:
            await flow.outbox.step("book", fail_once, "book")
        except ConnectionError as error:
            await flow.outbox.step("refund", see, "refund")
            raise NonRetryableError("refunded") from error

    job = await driver.start(body)
    name = job.rpartition("/")[2]
    assert await driver.cluster.system.registry.get(REMINDERS_ID)._retry(RetryReminder("flow", "x", name))
    await driver.pass_time(HOUR)

    assert (SEEN, await driver.status(job)) == (["book", "refund"], "failed")
