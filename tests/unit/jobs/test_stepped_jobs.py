"""A job that 0.10.0 has left half-way through its steps is kept, and never runs again."""

from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial

import msgspec
import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, MemoryReminderStore, Reminders, State, workflow
from dbgrains.core.cluster.internals import internals
from dbgrains.jobs.queue.job_entries import apply_changes, find_job, parse_job_id, write_progress
from dbgrains.jobs.queue.messages import GiveUpReminder, JobProblem, RetryReminder
from dbgrains.jobs.queue.store import ReminderChange
from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.management.client.reminders import ask_about_failed, read_job_problems, read_reminders
from dbgrains.model.identity import ClusterIdentity
from dbgrains.state.commit.changes import Changes
from dbgrains.state.memory import MemoryStateStore
from dbgrains.state.reader import StateReader
from dbgrains.state.receipts.job_journal import read_job_records
from dbgrains.state.session import session_of
from dbgrains.state.store_selection import declared_state_store
from tests.support.old_steps import fail_after_a_step
from tests.support.waiting import until

MONTH = timedelta(days=31)
WAITING = {"signal": "approval", "until_us": 0, "job_version": 1}

effects = []


class Refunding(Grain):
    async def refund(self) -> None:
        effects.append("refunded")


class Old(Refunding, kind="sale", transactional=False):
    total = State(int, default=0)

    async def fulfil(self, amount: int) -> None:
        await fail_after_a_step(self)

    async def signal(self, sent_us: int) -> None:
        record = msgspec.msgpack.encode((sent_us, b"value"))
        await session_of(self).save(Changes(values={"@signal 1 approval": record}))


class Rewritten(Refunding, kind="sale", transactional=False):
    total = State(int, default=0)

    async def fulfil(self, amount: int) -> None:
        effects.append("charged")

    async def reminder_names(self) -> list[str]:
        return [one.name for one in await self.reminders.list()]

    async def close(self) -> None:
        await self.forget()


class Stateless(Refunding, kind="sale"):
    async def fulfil(self, amount: int) -> None:
        effects.append("charged")


class WithoutMethod(Refunding, kind="sale", transactional=False):
    total = State(int, default=0)


class OtherArguments(Refunding, kind="sale"):
    async def fulfil(self, amount: list[str]) -> None:
        effects.append("charged")


class Broken(Rewritten, kind="sale"):
    async def on_started(self) -> None:
        raise ConnectionError("no carrier")


class Converted(Refunding, kind="sale"):
    @workflow
    async def fulfil(self, amount: int) -> None:
        effects.append("charged")


class OtherKind(Grain):
    async def ping(self) -> None: ...


@pytest.fixture
def member():
    """Starts a member with a class. All of them share their stores."""
    effects.clear()
    states, reminders = MemoryStateStore(), MemoryReminderStore()

    def create(kind):
        cluster = Cluster("shop", kinds=[kind], extensions=[Reminders(reminders)])
        internals(cluster).own_states = states
        return cluster

    return create


@asynccontextmanager
async def upgraded(member, kind, key=None, **marks):
    """Yields a member with `kind`, and the id of a job with one step and one attempt left."""
    async with member(Old) as old:
        sale, store = old.grain(Old, "a"), old.reminders.store
        job = await old.outbox.options(attempts=2, key=key, on_failure=sale.refund).call(sale.fulfil, 5)

        async def has_failed_once():
            return (await progress_of(old, job)).failures

        await until(has_failed_once)
    entry = await find_job(store, parse_job_id(job))
    await write_progress(store, entry, replace(entry.read()[1], **marks), store.now_us)
    async with member(kind) as cluster:
        yield cluster, job


async def progress_of(cluster, job):
    return (await find_job(cluster.reminders.store, parse_job_id(job))).read()[1]


async def assert_held(cluster, job):
    await cluster.pass_time(MONTH)

    progress = await progress_of(cluster, job)
    assert effects == []
    assert (progress.failures, progress.failed) == (1, False)
    assert "half-way through `outbox.step`" in progress.error
    assert await cluster.outbox.status(job) == "pending"
    assert await cluster.reminders.store.next_us() is None


@pytest.mark.parametrize("kind", [Rewritten, Stateless, WithoutMethod, OtherArguments, Broken, Converted, OtherKind])
async def test_interrupted_job_is_held_whatever_has_become_of_its_method(member, kind):
    async with upgraded(member, kind) as (cluster, job):
        await assert_held(cluster, job)


@pytest.mark.parametrize("marks", [{"steps": 3}, {"waiting": WAITING}])
async def test_held_entry_keeps_what_a_rollback_needs(member, marks):
    async with upgraded(member, Rewritten, **marks) as (cluster, job):
        await assert_held(cluster, job)

        progress = await progress_of(cluster, job)
        assert replace(progress, **marks) == progress


async def test_wake_up_is_held_and_is_no_reminder_of_the_grain(member):
    plan = '{"method":"dbgrains.wake","wakes":{"grain":"sale/a","number":"1","job_version":1}}'
    async with upgraded(member, Rewritten) as (cluster, job):
        store = cluster.reminders.store
        await store.set("sale/a", "dbgrains.wake 1", plan, due_us=None, delay_us=0, keep=False)

        await assert_held(cluster, job)

        assert (await store.get("sale/a", "dbgrains.wake 1")).plan == plan
        assert await cluster.grain(Rewritten, "a").reminder_names() == []


async def test_failed_job_is_held_after_a_retry_although_its_class_has_no_state(member):
    async with upgraded(member, Stateless) as (cluster, job):
        await assert_held(cluster, job)
        store = cluster.reminders.store
        entry = await find_job(store, parse_job_id(job))
        plan = replace(entry.read()[0], attempts=20).as_text()  # any other number tracks each attempt
        failed = replace(entry, plan=plan, progress='{"failures":1,"pauses":1,"error":"no address","failed":true}')
        await store.set(entry.grain, entry.name, plan, failed.progress, due_us=None, delay_us=10**12, keep=False)
        entry = await find_job(store, parse_job_id(job))
        await apply_changes(store, ReminderChange(entry, replace(entry, due_us=store.now_us)))
        await cluster.pass_time(1)

        rows = await read_reminders(cluster, "", 0, failed=True)
        assert await ask_about_failed(cluster, rows, partial(RetryReminder, even_if_handled=True))
        await cluster.pass_time(MONTH)

        assert effects == []
        assert "half-way" in (await progress_of(cluster, job)).error


async def test_held_job_is_reported_and_removed_like_a_failed_one(member):
    async with upgraded(member, Rewritten, key="order") as (cluster, job):
        await assert_held(cluster, job)
        fulfil = cluster.grain(Rewritten, "a").fulfil

        with capture_logs() as logs:
            assert await cluster.outbox.options(key="order").call(fulfil, 7) == job
        assert [one["job"] for one in logs if "a job with steps has its key" in one["event"]] == [job]
        assert (await read_job_problems(cluster))[0].counts[JobProblem.FAILED] == 1

        rows = await read_reminders(cluster, "", 0, failed=True)
        assert [(row.failed, row.is_handled) for row in rows] == [(True, False)]
        assert await ask_about_failed(cluster, rows, partial(GiveUpReminder, if_failed=True)) == rows
        await cluster.outbox.options(key="order").call(fulfil, 7)
        await cluster.pass_time(MONTH)

    assert effects == ["charged"]


@pytest.mark.parametrize(("days", "is_cancelled", "stays"), [(8, True, False), (6, True, True), (8, False, True)])
async def test_signal_expires_unless_a_job_has_steps(member, days, is_cancelled, stays):
    async with upgraded(member, Old, steps=1) as (cluster, job):
        await cluster.grain(Old, "a").signal(cluster.reminders.store.now_us - days * 86_400 * SECOND_US)
        if is_cancelled:
            await cluster.outbox.cancel(job)

    async with member(Rewritten) as cluster:
        await cluster.grain(Rewritten, "a").reminder_names()

        stored = await StateReader(ClusterIdentity("sale", "a"), cluster.system, declared_state_store(cluster)).stored()
        assert ("@signal 1 approval" in stored.values) == stays


async def test_other_jobs_of_the_grain_run(member):
    async with upgraded(member, Rewritten) as (cluster, _):
        await cluster.outbox.call(cluster.grain(Rewritten, "a").fulfil, 7)
        await cluster.pass_time(MONTH)

    assert effects == ["charged"]


async def test_steps_of_a_cancelled_job_are_deleted_at_the_next_activation(member):
    sale = ClusterIdentity("sale", "a")
    async with upgraded(member, Rewritten) as (cluster, job):
        await assert_held(cluster, job)
        assert list((await read_job_records(cluster, sale)).steps) == [parse_job_id(job)]
        assert await cluster.outbox.cancel(job)

    async with member(Rewritten) as cluster:
        await cluster.grain(Rewritten, "a").reminder_names()

        assert (await read_job_records(cluster, sale)).steps == {}


async def test_forget_removes_the_job_with_its_steps(member):
    async with upgraded(member, Rewritten) as (cluster, job):
        await assert_held(cluster, job)

        await cluster.grain(Rewritten, "a").close()

        assert await cluster.outbox.status(job) is None
