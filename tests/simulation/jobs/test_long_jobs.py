"""Jobs that run for long, and the limit of those that run together."""

import asyncio
from collections import Counter
from datetime import timedelta

import pytest

from dbgrains import Grain
from tests.simulation.jobs.cluster import entries, simulate

pytestmark = pytest.mark.slow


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


def test_jobs_max_holds_while_a_member_leaves():
    running, peak, done = Counter(), Counter(), set()

    class Render(Grain):
        async def render(self) -> None:
            member = self.context.system.id
            running[member] += 1
            peak[member] = max(peak[member], running[member])
            try:
                await asyncio.sleep(0.5)
            finally:
                running[member] -= 1
            done.add(self.context.identity)

    async def scenario(sim, client):
        for number in range(100):
            await client.process.run(client.cluster.outbox.call(client.cluster.grain(Render, str(number)).render))
        await sim.until(lambda: len(done) >= 20, timeout_s=60)
        await sim.members[0].leave()
        await sim.until(lambda: not entries(sim), timeout_s=200)

    simulate(scenario, [Render.kind(jobs_max=3)], members=2)

    assert (list(peak.values()), len(done)) == ([3, 3], 100)


@pytest.mark.gate
def test_jobs_keep_their_order_behind_a_long_one_on_another_member():
    started = {name: [] for name in "abcd"}

    class Exporter(Grain):
        async def export(self, number: int) -> None:
            started[self.context.identity].append(number)
            await asyncio.sleep(47 if number == 2 else 0.1)

    class Shop(Grain, transactional=True):
        async def close_days(self) -> None:
            for number in range(30):
                for name in started:
                    await self.outbox.call_later(number / 2, self.context.grain(Exporter, name).export, number)

    async def scenario(sim, client):
        await client.process.run(client.cluster.grain(Shop, "a").close_days())
        await sim.until(lambda: not entries(sim), 120)

    simulate(scenario, [Shop, Exporter], members=3, call_timeout_s=10)

    assert started == {name: list(range(30)) for name in started}
