"""When the key of a job becomes free, and jobs that store their successors."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Cluster, Grain, Reminders, State, transaction
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.testing import EmbeddedRedis
from tests.support.waiting import until

HOUR = timedelta(hours=1)


async def test_key_is_reusable_after_awaited_job():
    indexed, may_end = [], asyncio.Event()

    class Document(Grain):
        async def edit(self, text: str) -> str:
            return await self.outbox.options(key="index").call(self.index, text)

        async def index(self, text: str) -> None:
            indexed.append(text)
            await may_end.wait()

    async with Cluster("test", kinds=[Document]) as cluster:
        document = cluster.grain(Document, "home")
        await document.edit("draft")
        await until(lambda: indexed)

        asyncio.get_running_loop().call_soon(may_end.set)
        await document.edit("final")
        await cluster.reminders.pass_time(HOUR)

    assert indexed == ["draft", "final"]


@pytest.mark.parametrize("way", ["plain", "cluster", "transaction"])
async def test_job_with_successor_is_retried(way):
    rounds, jobs = [], []

    class Monitor(Grain, transactional=False):
        status = State(str, default="")

        async def plan(self, number: int) -> str:
            outbox = cluster.outbox if way == "cluster" else self.outbox
            return await outbox.options(key="loop").call_later(HOUR, self.context.grain(Monitor, "a").check, number)

        @transaction
        async def commit(self, number: int) -> str:
            await self.plan(number)
            return await self.plan(-1)

        async def check(self, number: int) -> None:
            jobs.append(await (self.commit if way == "transaction" else self.plan)(number + 1))
            assert await self.outbox.status(jobs[-1]) == "pending"
            rounds.append(number)
            if rounds == [1, 2]:
                raise ConnectionError

    async with Cluster("test", kinds=[Monitor]) as cluster:
        await cluster.grain(Monitor, "a").plan(1)
        await cluster.reminders.pass_time(3.5 * HOUR)
        assert await cluster.outbox.cancel(jobs[-1])
        await cluster.reminders.pass_time(3 * HOUR)

    assert (rounds, len(set(jobs))) == ([1, 2, 2, 3], 3)


@pytest.mark.slow
async def test_forget_deletes_the_successor_in_a_separate_store():
    polls = []

    class Parcel(Grain):
        async def plan(self) -> None:
            await self.outbox.options(key="poll").call_later(HOUR, self.poll)

        async def poll(self) -> None:
            await self.plan()
            polls.append("poll")
            await self.forget()

    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster("test", kinds=[Parcel], redis=redis.url, extensions=[Reminders(MemoryReminderStore())]) as cluster,
    ):
        await cluster.grain(Parcel, "17").plan()
        await cluster.pass_time(5 * HOUR)

    assert polls == ["poll"]
