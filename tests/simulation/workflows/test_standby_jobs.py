"""The standby job of a workflow run: short runs never need it, and it resumes longer runs. Time is simulated."""

import asyncio

import pytest

from dbgrains import Grain, Reminders, workflow
from dbgrains.jobs.queue.queue_calls import QueueCalls
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.simulation import start_with_client

pytestmark = pytest.mark.slow

steps: list[str] = []


class Chain(Grain):
    async def _work(self) -> None:
        steps.append(self.context.system.id)
        await asyncio.sleep(0.1)

    @workflow
    async def run(self, count: int) -> None:
        for _ in range(count):
            await workflow.step("work", self._work)


def simulate(scenario):
    async def with_members(sim):
        client = await start_with_client(sim, "abc")
        await scenario(sim, client.process, client.cluster.grain(Chain, "one"))

    steps.clear()
    Simulation(Stage(kinds=lambda sim: [Chain], extensions=lambda sim: [Reminders()]), seed=1).run(with_members)


@pytest.mark.parametrize(("count", "calls"), [(15, 0), (30, 1)])
def test_queues_call_only_long_runs(monkeypatch, count, calls):
    started, start = [], QueueCalls.start
    monkeypatch.setattr(QueueCalls, "start", lambda self, call: (started.append(call), start(self, call)))

    async def scenario(sim, process, chain):
        await process.run(chain.run(count))
        await asyncio.sleep(10)

    simulate(scenario)

    assert (len(steps), len(started)) == (count, calls)


def test_leaving_member_hands_its_runs_over():
    async def scenario(sim, process, chain):
        await asyncio.sleep(10)
        await process.run(chain.run.start(50))
        await asyncio.sleep(0.05)
        (host,) = (one for one in sim.members if one.cluster.member_id == steps[0])
        leaving = asyncio.ensure_future(host.leave())
        await asyncio.sleep(1.5)

        assert steps[-1] != steps[0]
        await leaving

    simulate(scenario)
