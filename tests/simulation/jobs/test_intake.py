"""A backlog starts no faster than the slowest member serves it, but a silent member does not stop it."""

import asyncio

import pytest

from dbgrains import Grain
from dbgrains.jobs.queue.intake import BATCH_MIN
from tests.simulation.jobs.cluster import simulate

JOBS = 1200
DUE_S = 20.0
"""By then, the queues have spread over the members."""


def started_during(pauses_s):
    """The number of jobs of a backlog that start while one of two members runs only briefly between these pauses."""
    started, counts = [], []

    class Worker(Grain):
        async def work(self) -> None:
            started.append(None)

    async def scenario(sim, client):
        fast, slow = sim.members
        due = sim.now + DUE_S

        async def store(number):
            await fast.cluster.outbox.call_later(due - sim.now, fast.cluster.grain(Worker, str(number % 100)).work)

        async def store_all():
            await asyncio.gather(*map(store, range(JOBS)))

        await fast.process.run(store_all())
        await sim.sleep(due - sim.now - 0.01)
        for pause_s in pauses_s:
            slow.process.pause(pause_s)
            await sim.sleep(pause_s - 0.0001)
            counts.append(len(started))
            await sim.sleep(0.0002)
        await sim.until(lambda: len(started) == JOBS)

    simulate(scenario, [Worker], members=2)
    return counts[-1]


@pytest.mark.gate
def test_slow_member_paces_the_queues_of_others():
    assert started_during([0.1] * 8) <= 2 * 10 * BATCH_MIN  # about one batch for each member and pause


@pytest.mark.gate
def test_silent_member_delays_only_one_batch():
    assert started_during([1.0]) > JOBS / 4  # the jobs whose queue and grain are on the other member
