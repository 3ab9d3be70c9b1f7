"""How a job of another kind fares behind a large backlog. The results are counts, so they need no idle machine.

    python -m benchmarks.jobs.large_backlog redis due 100000
    python -m benchmarks.jobs.large_backlog postgres stuck 1000000

`due`: jobs for 1,000 grains become due together, and then the other job does. All of them run.
`stuck`: 20 senders have jobs for receivers that hang. Their member leaves, and the other job is stored last in each of
the queues that have moved. Both members are in this process.
"""

import asyncio
import logging
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from itertools import batched
from typing import Final

import psutil
import structlog
import uvloop

from benchmarks.fixtures.seeding import a_database
from dbgrains import Cluster, ClusterConfig, Grain
from dbgrains.jobs.queue.job_entries import new_job
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.queue.store import DuePage, FullReminderStore, Place, StoredReminder, exact_time_us
from dbgrains.outbox.outbox import Outbox

CLUSTER: Final = "backlog"
SENDERS: Final = 20
JOBS_PER_S: Final = 3000
"""The backlog is due only when it is stored at this rate."""


class Meter(Grain):
    started = 0

    async def read(self) -> None:
        Meter.started += 1

    async def hang(self) -> None:
        await asyncio.Event().wait()


class Mailer(Grain):
    sent = 0
    started_before = 0

    async def send(self) -> None:
        Mailer.sent, Mailer.started_before = Mailer.sent + 1, Meter.started


class RowCounter:
    """Counts the entries that the queues read from a store."""

    def __init__(self, store: FullReminderStore) -> None:
        self.rows, due, get_entries = 0, store.due, store._get_entries

        async def counted_due(queue: int, place: Place, count: int) -> DuePage:
            page = await due(queue, place, count)
            self.rows += len(page.due)
            return page

        async def counted_entries(queue: int, keys: Sequence[tuple[str, str]]) -> Sequence[StoredReminder]:
            self.rows += len(keys)
            return await get_entries(queue, keys)

        vars(store).update(due=counted_due, _get_entries=counted_entries)


type _Job = tuple[str, Callable[[], Awaitable[None]]]
"""The grain with which it is stored, and its method."""


async def _store(cluster: Cluster, jobs: Callable[[int], _Job], count: int, due_us: int | None) -> None:
    """Bypasses the outbox, which would limit each sender."""
    reminders = REMINDERS.require(cluster)
    for numbers in batched(range(count), 400):
        writes = []
        for holder, method in map(jobs, numbers):
            job, plan = new_job(holder, Outbox._stored_call(cluster.outbox, method, (), {}), reminders.new_number())
            writes.append(reminders.store.set(*job, plan.as_text(), due_us=due_us, delay_us=0, keep=False))
        await asyncio.gather(*writes)


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(0.05)


async def _behind_due_jobs(cluster: Cluster, count: int) -> str:
    store = REMINDERS.require(cluster).store
    due_us = await exact_time_us(store, "") + (10 + count // JOBS_PER_S) * 1_000_000
    await _store(cluster, lambda n: (f"meter/{n % 1000}", cluster.grain(Meter, n % 1000).read), count, due_us)
    await _store(cluster, lambda _: ("mailer/a", cluster.grain(Mailer, "a").send), 1, due_us + 1)
    if Meter.started:
        raise RuntimeError("the backlog was due before it was stored; lower JOBS_PER_S")
    counter = RowCounter(store)
    await _until(lambda: Meter.started == count and Mailer.sent == 1)
    return f"{Mailer.started_before} starts before the other job; {counter.rows / count:.2f} rows read per job"


async def _behind_stuck_jobs(first: Cluster, second: Cluster, count: int) -> str:
    def stuck(number: int) -> _Job:
        return f"tenant/{number % SENDERS}", first.grain(Meter, number % (10 * SENDERS)).hang

    process = psutil.Process()
    before_mb = peak_mb = process.memory_info().rss / 2**20
    await _store(first, stuck, count, None)
    async with second:
        counter = RowCounter(REMINDERS.require(second).store)
        await first.shutdown()
        began = time.monotonic()
        await _store(second, lambda n: (f"tenant/{n}", second.grain(Mailer, n).send), SENDERS, None)
        while Mailer.sent < SENDERS:
            await asyncio.sleep(0.2)
            peak_mb = max(peak_mb, process.memory_info().rss / 2**20)
        tickets = REMINDERS.require(second).pacer.scheduler.waiting
        return (
            f"the last of the other jobs started after {time.monotonic() - began:.0f} s and {counter.rows:,} rows; "
            f"{tickets:,} tickets; memory grew by at most {peak_mb - before_mb:.0f} MB"
        )


async def main(store: str, scenario: str, count: int) -> None:
    config = ClusterConfig(shutdown_timeout_s=5)
    async with a_database(store, CLUSTER) as database:
        first, second = (Cluster(CLUSTER, kinds=[Meter, Mailer], config=config, **database.options) for _ in "12")
        async with first:
            is_due = scenario == "due"
            print(await (_behind_due_jobs(first, count) if is_due else _behind_stuck_jobs(first, second, count)))


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    uvloop.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3])))
