"""The backlog of a `@group_commit` method shares its commits after a restart, and still counts its crashes."""

import asyncio

import pytest

from dbgrains import Grain, State, group_commit
from dbgrains.jobs.queue.gates import WINDOW_MAX
from dbgrains.model.headers import TRACKED_HEADER
from tests.simulation.jobs.cluster import entries, simulate


@pytest.mark.gate
@pytest.mark.parametrize(("downtime_s", "expected"), [(12, 0), (60, WINDOW_MAX)])
def test_only_the_head_of_an_old_backlog_commits_alone(seed, downtime_s, expected):
    tracked = []

    class Poll(Grain, transactional=True):
        votes = State(int, default=0)

        @group_commit
        async def count(self) -> None:
            self.votes.value += 1
            tracked.append(TRACKED_HEADER in self.context.headers)

    async def scenario(sim, client):
        for _ in range(200):
            await client.process.run(client.cluster.outbox.call_later(10, client.cluster.grain(Poll, "a").count))
        await sim.members[0].leave()
        await sim.sleep(downtime_s)
        await sim.add_member("next")
        await sim.until(lambda: not entries(sim))

    simulate(scenario, [Poll], seed=seed, members=1)

    assert tracked == [True] * expected + [False] * (200 - expected)


@pytest.mark.slow
@pytest.mark.parametrize("jobs_before", [0, 100])
def test_job_that_crashes_its_member_fails_in_the_end(seed, monkeypatch, jobs_before):
    monkeypatch.setattr("dbgrains.jobs.queue.rules.PAUSE_MAX_S", 2.0)
    runs = []

    class Poll(Grain, transactional=True):
        votes = State(int, default=0)

        @group_commit
        async def count(self, crashes: bool) -> None:
            self.votes.value += 1
            if crashes:
                runs.append(1)
                await asyncio.sleep(60)

    async def scenario(sim, client):
        outbox, count = client.cluster.outbox.options(), client.cluster.grain(Poll, "a").count
        jobs = [await client.process.run(outbox.call_later(3, count, n == jobs_before)) for n in range(jobs_before + 1)]
        for crashes in range(45):
            try:
                await sim.until(lambda crashes=crashes: len(runs) > crashes, timeout_s=30)
            except AssertionError:
                break
            member = sim.members[0]
            member.crash()
            await sim.add_member(member.name)
        status = client.cluster.outbox.status
        assert [await client.process.run(status(job)) for job in jobs] == [None] * jobs_before + ["failed"]

    simulate(scenario, [Poll], seed=seed, members=1)
