"""Synchronous steps run in real threads, which must not race with virtual time."""

import time

from dbgrains import Grain, workflow
from tests.simulation.jobs.cluster import simulate


class Printer(Grain):
    @workflow
    async def work(self, seconds: float) -> None:
        await workflow.step("print", time.sleep, seconds)


def test_a_synchronous_step_takes_no_virtual_time():
    ended_at = []

    async def scenario(sim, client):
        await client.process.run(client.cluster.grain(Printer, "one").work(0.1 * len(ended_at)))
        ended_at.append(sim.now)

    simulate(scenario, [Printer], members=1)
    simulate(scenario, [Printer], members=1)

    assert ended_at[0] == ended_at[1]
