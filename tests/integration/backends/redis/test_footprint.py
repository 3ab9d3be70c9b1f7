"""The connections and commands that a member costs a hosted Redis."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Cluster, Grain, Reminders, State
from dbgrains.backends.redis.reminders import RedisReminderStore
from dbgrains.errors import StorageUnavailableError
from dbgrains.jobs.queue.poller import QueuePoller
from dbgrains.jobs.queue.store_clock import StoreClock
from dbgrains.testing.redis_server import EmbeddedRedis
from dbgrains.testing.waiting import until

pytestmark = pytest.mark.slow


class Counter(Grain, transactional=False):
    count = State(int, default=0)

    async def add(self) -> None:
        await self.count.save(self.count.value + 1)
        await self.reminders.set("again", self.add, after=timedelta(days=1))


def connections(server):
    return len(server.reply_to("CLIENT", "LIST").splitlines()) - 1


async def test_member_uses_and_closes_five_connections():
    async with EmbeddedRedis(skip_quarantine=True) as server:
        async with Cluster("shop", kinds=[Counter], redis=server.url, extensions=[Reminders()]) as cluster:
            await asyncio.gather(
                *(cluster.grain(Counter, str(number)).add() for number in range(100)),
                *(
                    cluster.subscribe(f"topic-{number}", cluster.grain(Counter, "0"), guarantee="at_most_once")
                    for number in range(10)
                ),
            )

            assert connections(server) <= 5, "the sixth is for writes that wait for a replica"
        await until(lambda: connections(server) == 0)


async def test_only_due_queue_wakes():
    async with EmbeddedRedis() as server:
        store = RedisReminderStore(server.url)
        await store.start("shop")
        try:
            for number in range(100):
                await store.set(f"k/{number}", "later", "{}", due_us=None, delay_us=10**12, keep=False)
            waits = [asyncio.create_task(store.wait(queue, 60)) for queue in range(store.queues)]
            await store.set("k/0", "now", "{}", due_us=None, delay_us=0, keep=False)

            done, waiting = await asyncio.wait(waits, timeout=30, return_when=asyncio.FIRST_COMPLETED)

            assert len(done) == 1
            server.kill()
            _, waiting = await asyncio.wait(waiting, timeout=30)
            assert not waiting, "an outage wakes every queue"
        finally:
            await store.stop()


async def test_all_waiting_queues_share_one_poll():
    polls = []

    async def poll(queues):
        polls.append(list(queues))
        if len(polls) > 1:
            raise StorageUnavailableError("down")
        return [2]

    poller = QueuePoller(poll, interval_s=0.05, clock=StoreClock())
    await asyncio.gather(*(poller.wait(queue, 30) for queue in (1, 2, 3)))
    await poller.stop()

    assert polls == [[1, 2, 3], [1, 3]]
