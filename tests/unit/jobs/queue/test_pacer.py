"""A backlog of jobs starts only as fast as the store serves it."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Cluster, Grain, Reminders
from dbgrains.core.cluster.data_loss import POSSIBLE_DATA_LOSS
from dbgrains.core.cluster.notice import MemberNotice
from dbgrains.core.cluster.timeline import Timeline, TracksTimeline
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.jobs.queue.pacer import BATCH_MIN
from dbgrains.testing import virtual_clock

HOUR = timedelta(hours=1)


class OneConnection(MemoryReminderStore):
    def __init__(self):
        super().__init__()
        self.connection = asyncio.Lock()

    async def used(self, queues):
        async with self.connection:
            return await super().used(queues)


def peaks_of_jobs(count, work):
    """The number of running jobs at the start of each."""
    store, running, peaks = OneConnection(), set(), []

    class Account(Grain):
        async def bill(self) -> None:
            running.add(self)
            peaks.append(len(running))
            await work(store)
            running.remove(self)

    async def main():
        async with Cluster("bank", kinds=[Account], extensions=[Reminders(store)]) as cluster:
            for number in range(count):
                await cluster.outbox.call_later(HOUR, cluster.grain(Account, str(number)).bill)
            await cluster.reminders.pass_time(2 * HOUR)

    virtual_clock.run(main())
    assert len(peaks) == count
    return peaks


@pytest.mark.slow
def test_slow_store_limits_intake():
    async def write(store):
        async with store.connection:
            await asyncio.sleep(0.005)

    assert max(peaks_of_jobs(400, write)) <= 8 * BATCH_MIN


@pytest.mark.gate
def test_costly_jobs_start_in_smaller_batches():
    async def write(store):
        async with store.connection:
            await asyncio.sleep(0.03)

    assert max(peaks_of_jobs(100, write)[-20:]) < BATCH_MIN


@pytest.mark.gate
def test_idle_jobs_all_start():
    assert max(peaks_of_jobs(400, lambda _: asyncio.sleep(5))) == 400


class Replicated(OneConnection, TracksTimeline):
    def __init__(self):
        super().__init__()
        self._timeline = Timeline()


@pytest.mark.parametrize("noticed_by", ["signal", "epoch"])
def test_waiting_job_lost_in_failover_never_starts(noticed_by):
    store, started = Replicated(), []
    count = BATCH_MIN + 2

    class Account(Grain):
        async def bill(self, number: int) -> None:
            started.append(number)

    async def main():
        async with Cluster("bank", kinds=[Account], extensions=[Reminders(store)]) as cluster:
            for number in range(count):
                await cluster.outbox.call_later(timedelta(seconds=1), cluster.grain(Account, "a").bill, number)
            async with store.connection:
                await asyncio.sleep(1.5)
                assert len(started) == BATCH_MIN
                store.table.cancel(*max(store.table.entries))  # the new primary lacks the newest job
                if noticed_by == "signal":
                    cluster.system.event_stream.publish(MemberNotice(POSSIBLE_DATA_LOSS, "a failover"))
                else:
                    store._timeline.observe("promoted")
            await asyncio.sleep(1)

    virtual_clock.run(main())
    assert started == list(range(count - 1))
