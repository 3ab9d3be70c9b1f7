"""Ids, keys, cancellation, attempts, timeouts, failure handlers and limits of jobs."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from functools import partial

import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    GrainError,
    MemoryReminderStore,
    NonRetryableError,
    Reminders,
    State,
    StorageUnavailableError,
    transaction,
)
from tests.support.waiting import until

HOUR, DAY = timedelta(hours=1), timedelta(days=1)

SEEN = []


class BadAddressError(NonRetryableError):
    code = "bad_address"


class Mailer(Grain, transactional=False):
    sent = State(int, default=0)

    async def send(self, subject: str) -> None:
        SEEN.append(subject)
        if subject == "bounce":
            raise ConnectionError("no such host")
        if subject == "invalid":
            raise BadAddressError("no such address")

    async def hang(self) -> None:
        SEEN.append("hang")
        await asyncio.Event().wait()

    @transaction
    async def count(self, amount: int) -> None:
        self.sent.value += amount
        SEEN.append(self.sent.value)

    @transaction
    async def plan(self, keys: list[str], cancels: str = "", *, fails: bool = False) -> list[str]:
        if cancels:
            SEEN.append(await self.outbox.cancel(cancels))
        jobs = [await self.outbox.options(key=key).call_later(HOUR, self.count, 1) for key in keys]
        if fails:
            raise GrainError("changed its mind")
        return jobs

    async def plan_without_transaction(self, key: str) -> str:
        return await self.outbox.options(key=key).call_later(HOUR, self.count, 1)


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    SEEN.clear()
    async with Cluster("test", kinds=[Mailer]) as cluster:
        yield cluster


async def test_key_deduplicates_per_receiver(cluster):
    keyed, (ada, bob) = cluster.outbox.options(key="welcome {.}"), (cluster.grain(Mailer, name) for name in "ab")

    jobs = await asyncio.gather(*(keyed.call_later(HOUR, ada.send, f"ada {number}") for number in range(3)))
    await keyed.call_later(2 * HOUR, bob.send, "bob")
    await cluster.reminders.pass_time(DAY)
    later = await keyed.call_later(HOUR, ada.send, "later")

    assert len(set(jobs)) == 1
    assert SEEN in [[f"ada {number}", "bob"] for number in range(3)]  # any of the concurrent calls may win
    assert (await cluster.outbox.status(jobs[0]), await cluster.outbox.cancel(jobs[0])) == (None, False)
    assert await cluster.outbox.status(later) == "pending"


async def test_keys_and_cancels_are_transactional(cluster):
    ada = cluster.grain(Mailer, "ada")
    first, same, other = await ada.plan(["a", "a", "b"])
    assert [first] == [same] == await ada.plan(["a"]) == [await ada.plan_without_transaction("a")] != [other]

    with pytest.raises(GrainError, match="changed its mind"):
        await ada.plan(["c"], first, fails=True)
    assert await cluster.outbox.status(first) == "pending"
    [second] = await ada.plan(["a"], first)

    assert [await cluster.outbox.status(job) for job in (first, second)] == [None, "pending"]
    await cluster.reminders.pass_time(DAY)
    assert SEEN == [True, True, 1, 2]


async def test_transaction_cancels_only_own_jobs(cluster):
    [job] = await cluster.grain(Mailer, "ada").plan(["a"])

    with pytest.raises(GrainError, match="stored with another grain"):
        await cluster.grain(Mailer, "bob").plan([], job)


@pytest.mark.parametrize(("subject", "runs"), [("bounce", 3), ("invalid", 1)])
async def test_final_failure_stores_handler_once(cluster, subject, runs):
    ada = cluster.grain(Mailer, "ada")
    job = await cluster.outbox.options(attempts=3, on_failure=partial(ada.count, 5)).call(ada.send, subject)
    await cluster.outbox.options(on_failure=partial(ada.count, 100)).call_later(HOUR, ada.send, "fine")

    await cluster.reminders.pass_time(DAY)

    assert (SEEN, await cluster.outbox.status(job)) == ([subject] * runs + [5, "fine"], "failed")
    assert await cluster.outbox.cancel(job)


@pytest.mark.parametrize("verb", ["set", "change"])
@pytest.mark.parametrize("is_applied", [False, True])
async def test_failure_handler_survives_failed_write(cluster, monkeypatch, verb, is_applied):
    ada, store = cluster.grain(Mailer, "ada"), cluster.reminders.store
    job = await cluster.outbox.options(on_failure=partial(ada.count, 5)).call_later(HOUR, ada.send, "invalid")
    write = getattr(store, verb)

    async def fail_once(*args, **kwargs):
        if verb == "change" and len(args[1]) < 2:
            return await write(*args)
        monkeypatch.undo()
        if is_applied:
            await write(*args, **kwargs)
        raise StorageUnavailableError("no reply")

    monkeypatch.setattr(store, verb, fail_once)
    await cluster.reminders.pass_time(DAY)

    assert getattr(store, verb) == write
    assert (SEEN, await cluster.outbox.status(job)) == (["invalid", 5], "failed")


async def test_timeout_cancels_and_uses_attempt(cluster):
    options = cluster.outbox.options(attempts=2, timeout=timedelta(milliseconds=10))
    job = await options.call(cluster.grain(Mailer, "ada").hang)

    await cluster.reminders.pass_time(DAY)

    assert (SEEN, await cluster.outbox.status(job)) == (["hang", "hang"], "failed")


@pytest.mark.parametrize(
    "options",
    [{"key": ""}, {"attempts": 0}, {"timeout": 0}, {"timeout": timedelta(0)}, {"on_failure": print}, {"on_failure": 5}],
)
async def test_invalid_options_are_rejected(cluster, options):
    with pytest.raises(ConfigError):
        cluster.outbox.options(**options)


@pytest.mark.parametrize("job", ["", "17", "mailer/ada/", "mailer/{ada}/1", "mailer/\0/1", None])
async def test_invalid_job_id_is_rejected(cluster, job):
    with pytest.raises(ConfigError, match="expected a job id"):
        await cluster.outbox.cancel(job)


async def test_cancel_spares_reminders(cluster):
    store = cluster.reminders.store
    await store.set("mailer/ada", "renew", '{"method":"send"}', due_us=None, delay_us=10**9, keep=False)

    assert not await cluster.outbox.cancel("mailer/ada/renew")
    assert await store.count("mailer/ada") == 1


async def test_store_without_add_rejects_only_keys(monkeypatch):
    monkeypatch.delattr(MemoryReminderStore, "add")

    class CustomStore(MemoryReminderStore): ...

    SEEN.clear()
    async with Cluster("test", kinds=[Mailer], extensions=[Reminders(CustomStore())]) as cluster:
        send = cluster.grain(Mailer, "ada").send
        await cluster.outbox.options(attempts=1).call(send, "hello")
        await until(lambda: SEEN == ["hello"])

        with pytest.raises(ConfigError, match="CustomStore cannot deduplicate jobs; give it the method `add`"):
            await cluster.outbox.options(key="a").call(send, "hello")


async def test_slot_wait_frees_grain_and_is_cancellable():
    may_end = asyncio.Event()

    class Render(Grain):
        async def render(self) -> None:
            SEEN.append(self.context.identity)
            await may_end.wait()

        async def ping(self) -> bool:
            return True

    SEEN.clear()
    async with Cluster("test", kinds=[Render.kind(jobs_max=2)]) as cluster:
        grains = [cluster.grain(Render, str(number)) for number in range(4)]
        jobs = [await cluster.outbox.options().call(grain.render) for grain in grains]
        await until(lambda: len(cluster.reminders._runtime.job_slots._jobs) == 4 and len(SEEN) >= 2)

        assert (await grains[2].ping(), await cluster.outbox.cancel(jobs[2]), SEEN) == (True, True, ["0", "1"])
        may_end.set()
        await cluster.reminders.pass_time(HOUR)

    assert SEEN == ["0", "1", "3"]


async def test_one_backlog_cannot_take_all_slots():
    started, may_end = [], asyncio.Event()

    class Tenant(Grain):
        async def plan(self) -> None:
            for number, name in enumerate(["big"] * 100 + ["small"]):
                await self.outbox.call(self.context.grain(Tenant, name).export, number)

        async def export(self, number: int) -> None:
            started.append(number)
            await may_end.wait()

    async with Cluster("test", kinds=[Tenant.kind(jobs_max=3)]) as cluster:
        await cluster.grain(Tenant, "planner").plan()
        await until(lambda: 100 in started)
        may_end.set()
        await cluster.reminders.pass_time(HOUR)

    assert [number for number in started if number != 100] == list(range(100))


async def test_failure_does_not_revive_cancelled_job():
    may_fail = asyncio.Event()

    class Import(Grain):
        async def run(self) -> None:
            SEEN.append(self.outbox.failure)
            await may_fail.wait()
            raise ConnectionError("no answer")

        async def report(self) -> None:
            SEEN.append("handler")

    SEEN.clear()
    async with Cluster("test", kinds=[Import]) as cluster:
        grain = cluster.grain(Import, "all")
        job = await cluster.outbox.options(attempts=2, on_failure=grain.report).call(grain.run)
        await until(lambda: SEEN)

        assert await cluster.outbox.cancel(job)
        may_fail.set()
        await cluster.reminders.pass_time(DAY)

        assert (SEEN, await cluster.outbox.status(job)) == ([None], None)
