"""Workflows, long jobs and job limits in a simulated cluster."""

from __future__ import annotations

import asyncio
from collections import Counter
from datetime import timedelta

import pytest

from dbgrains import Grain
from dbgrains.management.client.reminders import describe_waiting_jobs, read_reminders
from tests.multiprocess.jobs.job_orders import Customers, Order, Shop
from tests.simulation.jobs.cluster import entries, simulate
from tests.simulation.support.random_faults import strike
from tests.support.parameters import thorough_after_first


@pytest.mark.slow
@pytest.mark.parametrize("seed", thorough_after_first(range(4)))
def test_signals_and_steps_survive_faults(seed):
    async def scenario(sim, client):
        draw, customers = sim.random("faults"), Customers(client.cluster, 24)
        for member in sim.members:
            member.link.loss = member.link.late = 0.01
        running = client.spawn(customers.run())
        for _ in range(5):
            await sim.sleep(draw.uniform(0, 0.7))
            await strike(sim, draw, ["crash", "pause", "leave", "stall", "lost replies"])
        for member in sim.members:
            member.link.heal()
        await sim.until(running.done, timeout_s=300)
        await sim.until(lambda: not entries(sim), timeout_s=300)

        assert await client.process.run(customers.check(10)) == []

    simulate(scenario, [Order, Shop], seed=seed, shards=3)


def test_waiting_job_is_visible_and_cancellable():
    async def scenario(sim, client):
        cluster, run = client.cluster, client.process.run
        await run(cluster.grain(Shop, "7").place())
        job = await run(cluster.outbox.options().call(cluster.grain(Order, "8").fulfil))
        await sim.until(lambda: sum(bool(one.read()[1].waiting) for one in entries(sim).values()) == 2)

        [sentence] = await run(describe_waiting_jobs(cluster, "order", "7"))
        assert "(order/7.fulfil) waits for signal 'paid' until" in sentence
        assert [row.waits_for for row in await run(read_reminders(cluster, "order", 0, failed=False))] == ["paid"] * 2
        assert await run(cluster.outbox.status(job)) == "waiting"
        assert [await run(cluster.outbox.cancel(job)) for _ in range(2)] == [True, False]
        assert await run(describe_waiting_jobs(cluster, "order", "8")) == []

    simulate(scenario, [Order, Shop])


@pytest.mark.slow
@pytest.mark.parametrize("jobs_max", [None, 1])
def test_job_may_outlast_call_timeout(jobs_max):
    events = Counter()

    class Progress(Grain):
        async def report(self) -> None:
            events["report"] += 1

    class Import(Grain):
        async def run(self) -> None:
            events["start"] += 1
            for _ in range(7):
                await asyncio.sleep(4.7)
                await self.context.grain(Progress, "all").report()

    async def scenario(sim, client):
        for number in range(4):
            job = client.cluster.outbox.options(attempts=1).call(client.cluster.grain(Import, str(number)).run)
            await client.process.run(job)
        await sim.until(lambda: not entries(sim), timeout_s=200)

    simulate(scenario, [Import.kind(jobs_max=jobs_max), Progress], members=2, call_timeout_s=10)

    assert events == {"start": 4, "report": 28}


@pytest.mark.slow
def test_jobs_max_is_per_member_and_kind():
    running, peak, done = Counter(), Counter(), []

    class Render(Grain):
        async def render(self) -> None:
            member = self.context.system.id
            running[member] += 1
            peak[member] = max(peak[member], running[member])
            await asyncio.sleep(0.5)
            running[member] -= 1
            done.append(self.context.identity)

    class Mail(Grain):
        async def send(self) -> None:
            done.append("mail")

    async def scenario(sim, client):
        cluster = client.cluster

        async def store():
            later = timedelta(seconds=5)
            for number in range(150):
                await cluster.outbox.call_later(later, cluster.grain(Render, str(number)).render)
            await cluster.outbox.call_later(later, cluster.grain(Mail, "ada").send)

        await client.process.run(store())
        await sim.until(lambda: not entries(sim), timeout_s=200)

    simulate(scenario, [Render.kind(jobs_max=3), Mail], members=2, calls_max=80)

    assert list(peak.values()) == [3, 3]
    assert len(done) == len(set(done)) == 151
    assert done.index("mail") < 40
