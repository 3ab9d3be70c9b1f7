"""The reminder queue under load, at shutdown, and while grains change reminders that are firing."""

import asyncio
import logging
import random
import time
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import ClassVar

import pytest

from dbgrains import Cluster, Grain, transaction
from dbgrains.actor.scheduler.budget import BEGUN_MAX
from dbgrains.config import ClusterConfig
from dbgrains.errors import ClusterNotRunningError, StorageUnavailableError
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.jobs.queue.messages import QUEUE_KIND
from dbgrains.jobs.queue.rules import Plan
from dbgrains.jobs.queue.store import ReminderChange
from dbgrains.lookups.single_node import SingleNodeIdentityLookup
from dbgrains.outbox.extension import Reminders
from dbgrains.state.session import session_of
from dbgrains.state.value import State
from dbgrains.telemetry.request_context import RequestContext
from dbgrains.testing.cluster_fixture import cluster_of
from dbgrains.testing.waiting import until

CALLS: Counter[str] = Counter()

SECOND = timedelta(seconds=1)

TODAY = datetime(2100, 1, 1, tzinfo=UTC)


class Poller(Grain):
    """Has one reminder, which it sets again each time."""

    bank: asyncio.Event

    iteration = 0
    """Iteration of the event loop."""

    calls_by_iteration: ClassVar[Counter[int]] = Counter()

    async def begin(self, at: datetime) -> None:
        await self.reminders.set("poll", self.poll, at=at)

    async def poll(self, due: datetime) -> None:
        CALLS[self.context.identity] += 1
        await self.reminders.set("poll", self.poll, at=due + timedelta(days=1))
        await asyncio.sleep(0.001)

    async def begin_busy(self, at: datetime) -> None:
        await self.reminders.set("work", self.work, at=at)

    async def work(self) -> None:
        Poller.calls_by_iteration[Poller.iteration] += 1
        time.sleep(0.0005)  # noqa: ASYNC251  work for the processor

    async def begin_waiting(self) -> None:
        await self.reminders.set("wait", self.wait, after=timedelta(0))

    async def wait(self) -> None:
        await self.bank.wait()
        CALLS[self.context.identity] += 1

    async def begin_slow(self) -> None:
        await self.reminders.set("slow", self.slow, after=timedelta(0))

    async def begin_hourly(self) -> None:
        await self.reminders.set("hourly", self.count, every=timedelta(hours=1))

    async def count(self) -> None:
        CALLS[self.context.identity] += 1

    async def slow(self) -> None:
        CALLS[self.context.identity] += 1
        await self.reminders.set("slow", self.slow, after=timedelta(seconds=0.01))
        await asyncio.sleep(0.1)


def cluster(reminders: Reminders) -> Cluster:
    return Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Poller], extensions=[reminders])


@pytest.mark.slow
async def test_simultaneous_reminders_all_fire():
    CALLS.clear()
    reminders = Reminders(calls_max=300)
    async with cluster(reminders) as here, asyncio.timeout(100):
        await asyncio.gather(*(here.grain(Poller, str(number)).begin(TODAY) for number in range(1000)))

        await reminders.pass_time(TODAY - datetime.now(UTC) + 60 * SECOND)

    assert len(CALLS) == 1000
    assert set(CALLS.values()) == {1}


@pytest.mark.gate
async def test_reminder_due_mid_call_fires_afterwards():
    CALLS.clear()
    async with cluster(Reminders()) as here, asyncio.timeout(100):
        await here.grain(Poller, "x").begin_slow()
        while CALLS["x"] < 4:
            await asyncio.sleep(0.01)


@pytest.mark.slow
async def test_late_burst_yields_to_event_loop():
    reminders = Reminders()
    async with cluster(reminders) as here, asyncio.timeout(100):
        await asyncio.gather(*(here.grain(Poller, str(number)).begin_busy(TODAY) for number in range(1000)))
        loop = asyncio.get_running_loop()
        Poller.iteration = 0

        def count_iterations() -> None:
            nonlocal counting
            Poller.iteration += 1
            counting = loop.call_soon(count_iterations)

        counting = loop.call_soon(count_iterations)
        await reminders.pass_time(TODAY - datetime.now(UTC) + SECOND)
        counting.cancel()

    assert Poller.calls_by_iteration.total() == 1000
    assert max(Poller.calls_by_iteration.values()) <= BEGUN_MAX


async def test_slow_reminder_blocks_no_other():
    CALLS.clear()
    Poller.bank = asyncio.Event()
    store = MemoryReminderStore()
    async with cluster(Reminders(store, calls_max=10)) as here:
        await here.grain(Poller, "slow").begin_waiting()
        await asyncio.gather(*(here.grain(Poller, str(number)).begin(TODAY) for number in range(30)))

        store.pass_time((TODAY - datetime.now(UTC) + SECOND) // timedelta(microseconds=1))
        await until(lambda: len(CALLS) == 30)

        assert "slow" not in CALLS
        Poller.bank.set()
        await until(lambda: CALLS["slow"] == 1)


@pytest.mark.slow
async def test_stuck_grain_blocks_no_other():
    CALLS.clear()
    Poller.bank = asyncio.Event()
    async with cluster(Reminders(calls_max=100)) as here, asyncio.timeout(60):
        slow = here.grain(Poller, "slow")
        for _ in range(700):
            await here.outbox.call(slow.wait)
        for number in range(30):
            await here.outbox.call(here.grain(Poller, str(number)).count)
        await until(lambda: len(CALLS) == 30)

        assert "slow" not in CALLS
        Poller.bank.set()
        await until(lambda: CALLS["slow"] == 700)
        await here.reminders.pass_time(SECOND)

    assert set(CALLS.values()) == {1, 700}


@pytest.mark.gate
async def test_slow_scan_does_not_starve_later_calls(monkeypatch):
    class SlowStore(MemoryReminderStore):
        async def due(self, *arguments):
            await asyncio.sleep(0.02)
            return await super().due(*arguments)

    monkeypatch.setattr("dbgrains.jobs.queue.grain.REREAD_S", 0.05)
    CALLS.clear()
    Poller.bank = asyncio.Event()
    async with cluster(Reminders(SlowStore())) as here:
        for _ in range(2000):
            await here.outbox.call(here.grain(Poller, "slow").wait)
        for number in range(100):
            await here.outbox.call(here.grain(Poller, str(number)).count)
        try:
            await until(lambda: len(CALLS) == 100)
        finally:
            Poller.bank.set()


async def test_call_requeued_before_cursor_runs(monkeypatch):
    class ForgetfulStore(MemoryReminderStore):
        changes = 0

        async def change(self, queue, changes):
            self.changes += 1
            if self.changes > 1:
                await super().change(queue, changes)

    monkeypatch.setattr("dbgrains.jobs.queue.grain.REREAD_S", 0.05)
    CALLS.clear()
    store = ForgetfulStore()
    async with cluster(Reminders(store)) as here:
        await here.outbox.call(here.grain(Poller, "a").count)

        await until(lambda: store.changes == 2)
        await here.reminders.pass_time(SECOND)

        assert store.changes == 2


async def test_change_between_waits_wakes_queue():
    store = MemoryReminderStore()
    await store.wait(3, 0.001)

    store.pass_time(1)

    async with asyncio.timeout(5):
        await store.wait(3, 3600)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await store.wait(3, 3600)


async def test_names_with_long_common_prefix_all_fire():
    CALLS.clear()

    class Library(Grain, transactional=False):
        lent = State(int, default=0)

        async def lend(self) -> None:
            async with transaction(self):
                for number in range(3):
                    name = "\u4e66" * 43 + str(number)
                    await self.reminders.set(name, self.ask_back, at=TODAY)

        async def ask_back(self) -> None:
            CALLS["library"] += 1
            await asyncio.sleep(0.01)

    reminders = Reminders()
    async with (
        Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Library], extensions=[reminders]) as here,
        asyncio.timeout(20),
    ):
        await here.grain(Library, "x").lend()

        await reminders.pass_time(TODAY - datetime.now(UTC) + SECOND)

    assert CALLS["library"] == 3


async def test_stop_cancels_unstarted_call():
    CALLS.clear()
    Poller.bank = asyncio.Event()
    store = MemoryReminderStore()
    here = Cluster(
        name="test", lookup=SingleNodeIdentityLookup(), kinds=[Poller], extensions=[Reminders(store)],
        config=ClusterConfig(activation_timeout_s=0.2),
    )  # fmt: skip
    async with here, asyncio.timeout(20):
        poller, activator = here.grain(Poller, "x"), here._running_node("test").activator
        await poller.begin(TODAY)
        running = asyncio.create_task(poller.wait())
        store.pass_time((TODAY - datetime.now(UTC) + SECOND) // timedelta(microseconds=1))
        await until(lambda: bool(activator.find("poller", "x").box))
        queue = activator.find(QUEUE_KIND, "0")

        await store.cancel("poller/x", "poll")  # so no other queue calls
        await here.system.root.stop_and_wait(queue.self)

        Poller.bank.set()
        await running
        await poller.wait()
        assert CALLS["x"] == 2, "the two calls of this test"


class UnwritableOnce(MemoryReminderStore):
    """Fails the first time that a queue writes what became of its calls."""

    is_there = True

    async def change(self, queue: int, changes: Sequence[ReminderChange]) -> None:
        if self.is_there:
            self.is_there = False
            raise StorageUnavailableError("away")
        await super().change(queue, changes)


@pytest.mark.gate
async def test_recurrence_survives_failed_write():
    CALLS.clear()
    reminders = Reminders(UnwritableOnce())
    async with cluster(reminders) as here, asyncio.timeout(10):
        await here.grain(Poller, "x").begin_hourly()

        await reminders.pass_time(timedelta(hours=5))

    assert CALLS["x"] == 5


class Newsletter(Grain):
    """Has reminders that another member has written."""

    async def send(self) -> None:
        CALLS[self.context.identity] += 1

    async def fail(self) -> None:
        CALLS[self.context.identity] += 1
        raise ValueError("no such product: caf\u00e9 \ud83d")

    async def listed(self) -> list[tuple[int, str, bool]]:
        return [(one.due.year, one.error, one.failed) for one in await self.reminders.list()]


async def listed_after(store: MemoryReminderStore, plan: str, progress: str = "{}") -> list[tuple[int, str, bool]]:
    """Let the queue poll a reminder from 1970 for an hour, and return its listing afterwards."""
    CALLS.clear()
    await store.start("test")
    await store.set("newsletter/all", "daily", plan, progress, due_us=1, delay_us=0, keep=False)
    reminders, kinds = Reminders(store), [Newsletter]
    async with (
        Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=kinds, extensions=[reminders]) as here,
        asyncio.timeout(20),
    ):
        await reminders.pass_time(timedelta(hours=1))
        return await here.grain(Newsletter, "all").listed()


async def test_unknown_zone_fires_once_and_is_listed():
    plan = Plan("send", cron="0 8 * * *", zone="Europe/Atlantis")

    [(year, error, failed)] = await listed_after(MemoryReminderStore(), plan.as_text())

    assert CALLS["all"] == 1
    assert (year, failed) == (1970, False)
    assert "Europe/Atlantis" in error


async def test_surrogate_in_error_uses_attempt(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.CRITICAL, "dbgrains")  # pytest-xdist cannot serialize such strings
    plan = Plan("fail", attempts=2)

    [(_, error, failed)] = await listed_after(MemoryReminderStore(), plan.as_text())

    assert CALLS["all"] == 2
    assert failed
    assert "no such product: caf\u00e9 \\ud83d" in error


@pytest.mark.parametrize(
    ("plan", "progress"),
    [('{"method":"send","missed":"tomorrow"}', '{"done":3}'), ('{"method":"send"}', '{"done":"three"}')],
)
async def test_newer_entry_is_listed_unchanged(plan: str, progress: str):
    store = MemoryReminderStore()

    [(_, error, failed)] = await listed_after(store, plan, progress)

    assert not CALLS
    assert not failed
    assert "this member can't read it" in error
    [entry] = store.table.entries.values()
    assert (entry.plan, entry.progress) == (plan, progress)


@pytest.mark.parametrize("hours", [2, -2])
async def test_memory_store_follows_clock_change(hours: int, monkeypatch: pytest.MonkeyPatch):
    store, true_time = MemoryReminderStore(), time.time
    before_us = store.now_us

    monkeypatch.setattr(time, "time", lambda: true_time() + hours * 3600)

    assert abs(store.now_us - before_us - hours * 3600 * 1_000_000) < 60 * 1_000_000
    assert store.now_us <= store.now_us
    monkeypatch.undo()
    assert abs(store.now_us - before_us) < 60 * 1_000_000


@pytest.mark.gate
async def test_pass_time_covers_all_members():
    CALLS.clear()
    async with (
        cluster_of(2, kinds=[Poller], extensions=lambda: [Reminders()]) as members,
        asyncio.timeout(30),
    ):
        first, last = members.members
        await asyncio.gather(*(first.grain(Poller, str(number)).begin_hourly() for number in range(5)))

        await last.reminders.pass_time(timedelta(hours=2))

    assert dict.fromkeys("01234", 2) == CALLS


@pytest.mark.slow
async def test_busy_receivers_get_all_in_order(seed):
    draw, names, count = random.Random(seed), [f"book{number}" for number in range(10)], 300
    got = {name: [] for name in names}

    class Book(Grain):
        async def add(self, number: int) -> None:
            got[self.context.identity].append(number)
            await asyncio.sleep(draw.random() * 0.003)

    class Shop(Grain):
        async def sell(self) -> None:
            for name in names:
                for number in range(count):
                    await self.outbox.call(self.context.grain(Book, name).add, number)

    class SlowStore(MemoryReminderStore):
        async def due(self, *arguments):
            await asyncio.sleep(draw.random() * 0.03)
            return await super().due(*arguments)

    async with Cluster("shop", kinds=[Book, Shop], extensions=[Reminders(SlowStore())]) as here:
        await here.grain(Shop, "one", timeout=120).sell()
        await until(lambda: sum(map(len, got.values())) == count * len(names))

    assert got == {name: list(range(count)) for name in names}


@pytest.mark.slow
@pytest.mark.parametrize("has_interceptor", [False, True])
async def test_handover_duplicates_no_call(has_interceptor):
    begun = []

    class Worker(Grain):
        async def job(self, number: int) -> None:
            begun.append(number)
            await asyncio.sleep(0.1)

    store, config = MemoryReminderStore(), ClusterConfig(activation_timeout_s=1.5)
    extensions = [Reminders(store), *([RequestContext()] if has_interceptor else [])]
    async with Cluster("shop", kinds=[Worker], extensions=extensions, config=config) as first:
        for number in range(20):
            await first.outbox.call(first.grain(Worker, "one").job, number)
        await until(lambda: len(begun) > 1)
    async with Cluster("shop", kinds=[Worker], extensions=[Reminders(store)]):
        await until(lambda: 19 in begun)

    assert begun == list(range(20))


async def test_call_stored_during_startup_runs():
    class Early:
        async def start(self, cluster):
            await cluster.outbox.call(cluster.grain(Poller, "outbox").count)
            await cluster.grain(Poller, "reminder").begin(datetime.now(UTC))

        async def stop(self):
            pass

    CALLS.clear()
    async with Cluster("shop", kinds=[Poller], extensions=[Early(), Reminders()]):
        await until(lambda: CALLS == {"outbox": 1, "reminder": 1})


async def test_unstarted_cluster_rejects_calls():
    here = cluster(Reminders())

    with pytest.raises(ClusterNotRunningError, match="no call was stored"):
        await here.outbox.call(here.grain(Poller, "x").count)


@pytest.mark.slow
async def test_dedup_records_are_pruned_in_one_sweep(monkeypatch):
    class Till(Grain, transactional=False):
        cents = State(int, default=0)

        @transaction
        async def pay(self) -> None:
            await self.cents.save(self.cents.value + 1)
            CALLS["paid"] += 1

        async def ask(self) -> None:
            for _ in range(30):
                await self.outbox.call(self.context.grain(Till, "bank").pay)

    monkeypatch.setattr("dbgrains.state.receipts.job_journal.PAGE_MAX", 1)
    monkeypatch.setattr("dbgrains.state.receipts.job_journal.PRUNE_S", 1.0)
    CALLS.clear()
    async with Cluster("shop", kinds=[Till]) as here:
        await here.grain(Till, "shop").ask()
        await until(lambda: CALLS["paid"] == 30)
        notes = session_of(here._running_node("test").activator.find("till", "bank").actor.grain).journal

        await until(lambda: not notes.committed)
