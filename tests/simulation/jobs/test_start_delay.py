"""A job that is due starts right after its commit, and a busy queue still reads its entries in batches."""

import asyncio

import pytest

from dbgrains import Grain, NonRetryableError, State
from tests.simulation.jobs.cluster import simulate

STARTS = []
SOON_S = 0.05
"""Some round trips of the simulated network. A poll comes every 0.25 s."""


@pytest.fixture(autouse=True)
def _forget_starts():
    STARTS.clear()


class Worker(Grain):
    async def work(self) -> None:
        STARTS.append(None)

    async def fail(self) -> None:
        raise NonRetryableError("no")

    async def count_down(self, left: int, key: str | None) -> None:
        STARTS.append(None)
        if left:
            await self.outbox.options(key=key).call(self.count_down, left - 1, key)


class Sender(Worker, transactional=True):
    sent = State(int, default=0)

    async def send(self, count: int = 1, after_s: float = 0) -> None:
        self.sent.value += count
        for _ in range(count):
            await self.outbox.call_later(after_s, self.context.grain(Worker, "one").work)


async def delay_of(sim, client, work, starts=1):
    """The time from the end of `work` until that many jobs have started."""
    expected = len(STARTS) + starts
    await client.process.run(work)
    began = sim.now
    await sim.until(lambda: len(STARTS) == expected)
    return sim.now - began


def in_transaction(cluster, name):
    return cluster.grain(Sender, name).send()


def from_outside(cluster, name):
    return cluster.outbox.call(cluster.grain(Worker, name).work)


def as_failure_handler(cluster, name):
    worker = cluster.grain(Worker, name)
    return cluster.outbox.options(on_failure=worker.work).call(worker.fail)


@pytest.mark.gate
@pytest.mark.parametrize("store", [in_transaction, from_outside, as_failure_handler])
def test_due_job_does_not_wait_for_a_poll(store):
    async def stored(cluster, name):
        await store(cluster, name)

    async def scenario(sim, client):
        for name in "abcd":  # their queues are on different members
            await delay_of(sim, client, stored(client.cluster, name))
            for _ in range(3):
                await sim.sleep(sim.random("pauses").uniform(0.3, 0.6))
                assert await delay_of(sim, client, stored(client.cluster, name)) < SOON_S

    simulate(scenario, [Sender, Worker])


@pytest.mark.parametrize("cls", [Worker, Sender])
@pytest.mark.parametrize("key", [None, "next"])
def test_job_that_stores_itself_continues_immediately(cls, key):
    async def scenario(sim, client):
        async def start():
            await client.cluster.grain(cls, "a").count_down(20, key)

        assert await delay_of(sim, client, start(), starts=21) < 20 * SOON_S

    simulate(scenario, [Sender, Worker])


@pytest.mark.gate
def test_backlog_of_one_receiver_does_not_wait_for_polls():
    async def scenario(sim, client):
        async def send():
            await client.cluster.grain(Sender, "a").send(400)

        sim.link("member-0").latency_s = (0.00005, 0.0001)  # or the jobs' own writes would take longer than the polls

        assert await delay_of(sim, client, send(), starts=400) < 0.4

    simulate(scenario, [Sender, Worker], members=1)


def test_later_job_wakes_nothing():
    async def scenario(sim, client):
        async def send():
            for _ in range(20):
                await client.cluster.grain(Sender, "a").send(after_s=60)

        began = sim.now
        await client.process.run(send())

        assert reads_of(sim) <= 2 + (sim.now - began) / 0.25

    simulate(scenario, [Sender, Worker], members=1)


@pytest.mark.gate
def test_busy_queues_read_in_batches():
    async def scenario(sim, client):
        async def send(name):
            for _ in range(25):
                await member.cluster.grain(Sender, name).send()

        async def send_all():
            await asyncio.gather(*(send(str(number)) for number in range(40)))

        [member] = sim.members
        await delay_of(sim, member, send_all(), starts=1000)

        assert reads_of(sim) < 1000 / 6

    simulate(scenario, [Sender, Worker], members=1)


@pytest.mark.gate
def test_steady_load_does_not_lengthen_the_delay():
    async def scenario(sim, client):
        async def store_steadily():
            async with asyncio.TaskGroup() as tasks:
                for number in range(600):
                    await asyncio.sleep(1 / 2000)
                    tasks.create_task(from_outside(member.cluster, str(number % 64)))
                    backlogs.append(number - len(STARTS))

        [member], backlogs = sim.members, []
        sim.link("member-0").latency_s = (0.00005, 0.0001)
        await member.process.run(store_steadily())

        assert max(backlogs[300:]) < 2000 * SOON_S / 2

    simulate(scenario, [Sender, Worker], members=1)


def reads_of(sim):
    return sum(verb == "due reminders" for _, verb in sim.link("member-0").calls)
