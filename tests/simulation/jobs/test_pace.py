"""A slow member gets a backlog no faster than it serves it, and slows no other member."""

import asyncio
from collections import Counter, defaultdict

import pytest

from dbgrains import Grain, workflow
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.jobs.queue.pacer import BATCH_MIN
from dbgrains.jobs.queue.scheduler import Scheduler
from dbgrains.testing.simulation.timeline import running_process
from tests.simulation.jobs.cluster import simulate

COUNT = 600
DUE_S = 20.0
"""By then, the queues have spread over the members."""

PAUSES = 5
STARTED = []


class Worker(Grain):
    async def work(self) -> None:
        STARTED.append(running_process())

    @workflow
    async def child(self) -> None:
        await workflow.step("note", note_start)


async def note_start() -> None:
    STARTED.append(running_process())


class Sender(Grain, transactional=True):
    async def store_jobs(self, due_s: float) -> None:
        for number in range(COUNT):
            await self.outbox.call_later(due_s, self.context.grain(Worker, number).work)

    @workflow
    async def start_children(self, due_s: float) -> None:
        await asyncio.sleep(due_s)
        await asyncio.gather(*(self.context.grain(Worker, number).child.start() for number in range(COUNT)))


def store_jobs(cluster):
    return cluster.grain(Sender, "a").store_jobs(DUE_S)


def start_children(cluster):
    return cluster.grain(Sender, "a").start_children.start(DUE_S)


@pytest.mark.gate
@pytest.mark.parametrize("begin", [store_jobs, start_children])
def test_slow_member_is_not_flooded_and_slows_no_other(begin, monkeypatch):
    senders, sent = set(), []
    take_from = Scheduler._take_from

    def record(scheduler, line):
        if line.flow.receiver.kind.startswith("worker") and line.flow.work != "runs":
            senders.add(running_process())
            sent.append(line.host is not None)
        return take_from(scheduler, line)

    async def scenario(sim, client):
        async def run():
            await begin(client.cluster)

        await client.process.run(run())
        await sim.sleep(DUE_S - 0.5)
        while not senders:
            await sim.sleep(0.001)
        [slow] = [member for member in sim.members if member.process not in senders]
        for number in range(1, PAUSES + 1):  # a constant delay would be distance
            slow.process.pause(number / 20)
            await sim.sleep(number / 20 + 0.0001)
        local, remote = sent.count(False), sent.count(True)
        await sim.until(lambda: len(STARTED) == COUNT)

        assert remote <= (PAUSES + 2) * BATCH_MIN < STARTED.count(slow.process)
        assert local == COUNT - STARTED.count(slow.process)

    STARTED.clear()
    monkeypatch.setattr(Scheduler, "_take_from", record)
    simulate(scenario, [Sender, Worker], members=2)


@pytest.mark.gate
def test_idle_sender_does_not_flood_a_member_that_waits_for_its_database(monkeypatch):
    connections, waiting, peaks, senders = defaultdict(asyncio.Lock), Counter(), [], set()
    used, take_from = MemoryReminderStore.used, Scheduler._take_from

    async def used_on_one_connection(store, queues):
        async with connections[running_process()]:
            return await used(store, queues)

    def record(scheduler, line):
        if line.flow.receiver.kind.startswith("worker"):
            senders.add(running_process())
        return take_from(scheduler, line)

    class Worker(Grain):
        async def work(self) -> None:
            if (process := running_process()) not in senders:
                waiting[process] += 1
                peaks.append(waiting[process])
                async with connections[process]:
                    await asyncio.sleep(0.01)
                waiting[process] -= 1
            STARTED.append(process)

    async def scenario(sim, client):
        async def run():
            await store_jobs(client.cluster)

        await client.process.run(run())
        await sim.sleep(DUE_S)
        await sim.until(lambda: len(STARTED) == COUNT)

        assert len(peaks) > COUNT / 3
        assert max(peaks) <= 4 * BATCH_MIN

    STARTED.clear()
    monkeypatch.setattr(MemoryReminderStore, "used", used_on_one_connection)
    monkeypatch.setattr(Scheduler, "_take_from", record)
    simulate(scenario, [Sender, Worker], members=2)
