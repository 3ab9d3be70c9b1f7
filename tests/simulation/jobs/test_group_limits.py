"""The `concurrency` and `per_second` of a group on three members, measured where the jobs run."""

import asyncio
from collections import Counter

import pytest

from dbgrains import DbgrainsError, Grain
from dbgrains.jobs.queue.messages import QUEUE_KIND
from dbgrains.model.identity import GROUP_KIND, shard_of
from tests.simulation.jobs.cluster import entries, simulate


class Site:
    """Records the attempts. One whose member has crashed no longer runs."""

    def __init__(self, sim):
        self.sim = sim
        self.starts, self.attempts, self.done = [], Counter(), []
        self.running, self.most_running, self.crashed = {}, 0, set()

    async def serve(self, member_id, job, seconds, failures):
        self.starts.append(self.sim.now)
        self.attempts[job] += 1
        self.running[attempt := object()] = member_id
        self.most_running = max(self.most_running, sum(one not in self.crashed for one in self.running.values()))
        try:
            await asyncio.sleep(seconds)
        finally:
            del self.running[attempt]
        if self.attempts[job] <= failures:
            raise ConnectionError("overloaded")
        self.done.append(job)

    def crash(self, member):
        self.crashed.add(member.cluster.member_id)
        member.crash()

    def busiest(self, seconds):
        return max(sum(first <= at < first + 0.99 * seconds for at in self.starts) for first in self.starts)


class Endpoint(Grain):
    SITE: Site

    async def deliver(self, job: str, seconds: float, failures: int) -> None:
        await self.SITE.serve(self.context.system.id, job, seconds, failures)


def run(scenario, seed):
    async def start(sim, client):
        Endpoint.SITE = Site(sim)
        await scenario(sim, client, Endpoint.SITE)

    simulate(start, [Endpoint], seed=seed)


async def send(client, jobs, *, seconds=0.0, failures=0, endpoint=None, group="acme/ü 1", **limits):
    """Each job has its own endpoint, unless one is given."""

    async def store():
        for job in map(str, jobs):
            deliver = client.cluster.grain(Endpoint, endpoint or job).deliver
            while True:
                try:
                    outbox = client.cluster.outbox.options(key=job, group=group, **limits)
                    await outbox.call(deliver, job, seconds, failures)
                    break
                except DbgrainsError:
                    await asyncio.sleep(0.5)

    await client.process.run(store())


def member_of_queue(sim, endpoint):
    return sim.owner(shard_of(f"endpoint/{endpoint}", sim.primary.reminders("simulated").queues), QUEUE_KIND)


def test_slots_are_used_and_never_exceeded_and_nothing_stays_stored(seed):
    async def scenario(sim, client, site):
        await send(client, range(40), seconds=1, concurrency=4)
        await sim.until(lambda: len(site.done) == 40, timeout_s=13)

        assert site.most_running == 4
        await sim.until(lambda: not entries(sim), timeout_s=2)
        await sim.until(lambda: not any(member.active(GROUP_KIND) for member in sim.members), timeout_s=90)

    run(scenario, seed)


@pytest.mark.parametrize(("per_second", "window_s", "most"), [(5, 1, 5), (0.25, 4, 1), (60, 1, 60)])
def test_rate_counts_each_attempt_and_is_reached(seed, per_second, window_s, most):
    async def scenario(sim, client, site):
        jobs = 6 * most
        await send(client, range(jobs), seconds=0.5, failures=1, per_second=per_second)
        await sim.until(lambda: len(site.done) == jobs, timeout_s=16 * window_s)

        assert len(site.starts) == 2 * jobs
        assert site.busiest(window_s) <= most
        await sim.until(lambda: not entries(sim), timeout_s=window_s + 2)

    run(scenario, seed)


def test_job_in_a_backoff_holds_no_slot(seed):
    async def scenario(sim, client, site):
        await send(client, ["failing"], failures=100, concurrency=1)
        await sim.until(lambda: site.attempts["failing"] == 5, timeout_s=60)
        await send(client, range(5), concurrency=1)

        await sim.until(lambda: len(site.done) == 5, timeout_s=2)

    run(scenario, seed)


def test_slow_endpoint_takes_one_slot_and_keeps_its_order(seed):
    async def scenario(sim, client, site):
        await send(client, range(8), seconds=5, endpoint="slow", concurrency=2)
        await send(client, "abc", concurrency=2)

        await sim.until(lambda: len(site.done) == 11, timeout_s=45)
        assert sorted(site.done[:3]) == list("abc")
        assert site.done[3:] == list("01234567")

    run(scenario, seed)


@pytest.mark.parametrize("limit", [{"concurrency": 2}, {"per_second": 5}])
@pytest.mark.parametrize("others_are_limited", [False, True])
def test_group_gets_turns_at_a_receiver_that_others_keep_busy(seed, limit, others_are_limited):
    async def scenario(sim, client, site):
        others = limit if others_are_limited else {}
        await send(client, range(100, 200), seconds=0.3, endpoint="shared", group="others", **others)
        await send(client, range(5), seconds=0.3, endpoint="shared", **limit)

        await sim.until(lambda: set(site.done) >= set("01234"), timeout_s=25)
        assert [job for job in site.done if len(job) == 1] == list("01234")

    run(scenario, seed)


def test_members_take_turns(seed):
    async def scenario(sim, client, site):
        await send(client, range(60), seconds=7, concurrency=1)
        await sim.until(lambda: len(site.done) == 13, timeout_s=100)

        turns = Counter(member_of_queue(sim, job).name for job in site.done[1:])
        waiting = Counter(member_of_queue(sim, job).name for job in range(60))
        assert all(turns[member] >= min(3, count - 1) for member, count in waiting.items())

    run(scenario, seed)


def test_waiting_jobs_are_not_written(seed):
    async def scenario(sim, client, site):
        await send(client, ["first"], seconds=600, concurrency=1)
        await sim.until(lambda: site.running)
        await send(client, range(20), concurrency=1)
        await sim.sleep(5)
        before = dict(entries(sim))

        await sim.sleep(120)

        assert entries(sim) == before
        assert len(site.starts) == 1

    run(scenario, seed)


def test_cancelled_jobs_use_up_no_rate(seed):
    async def scenario(sim, client, site):
        async def store_and_cancel():
            outbox = client.cluster.outbox.options(group="acme", per_second=0.1)
            jobs = [await outbox.call(client.cluster.grain(Endpoint, str(n)).deliver, "gone", 0, 0) for n in range(9)]
            await asyncio.sleep(1)
            for job in jobs:
                await client.cluster.outbox.cancel(job)

        await send(client, ["first"], group="acme", per_second=0.1)
        await sim.until(lambda: site.done)
        await client.process.run(store_and_cancel())
        await send(client, ["last"], group="acme", per_second=0.1)

        await sim.until(lambda: site.done == ["first", "last"], timeout_s=12)
        assert site.busiest(10) == 1

    run(scenario, seed)


def test_numbers_of_the_newest_job_apply_to_the_backlog(seed):
    async def scenario(sim, client, site):
        await send(client, range(60), seconds=2, concurrency=1)
        await sim.sleep(5)
        assert site.most_running == 1

        await send(client, ["new"], seconds=2, concurrency=6)

        await sim.until(lambda: len(site.done) == 61, timeout_s=35)
        assert site.most_running == 6

    run(scenario, seed)


def test_job_keeps_its_slot_after_a_crash_of_its_queue(seed):
    async def scenario(sim, client, site):
        for number in range(100):  # until a job runs on another member than its queue
            await send(client, [f"probe {number}"], endpoint=(endpoint := f"e{number}"), concurrency=1)
            await sim.until(lambda number=number: len(site.done) > number)
            if member_of_queue(sim, endpoint) is not sim.owner(endpoint, "endpoint"):
                break
        await send(client, ["long"], seconds=90, endpoint=endpoint, concurrency=1)
        await sim.until(lambda: site.running)
        await send(client, range(6), concurrency=1)

        site.crash(member_of_queue(sim, endpoint))

        await sim.until(lambda: set("012345") <= set(site.done), timeout_s=200)
        assert site.most_running == 1

    run(scenario, seed)


def test_slow_rate_survives_a_crash_of_all_members(seed):
    async def scenario(sim, client, site):
        await send(client, "ab", per_second=1 / 120)
        await sim.until(lambda: site.done)
        await sim.sleep(1)

        for member in list(sim.members):
            site.crash(member)
        await sim.add_member("next")

        await sim.until(lambda: len(site.done) == 2, timeout_s=125)
        assert site.busiest(120) == 1

    run(scenario, seed)


@pytest.mark.gate
@pytest.mark.parametrize("fault", ["crash", "leave"])
def test_limits_hold_while_members_are_replaced(seed, fault):
    async def scenario(sim, client, site):
        draw = sim.random("faults")
        await send(client, range(8), seconds=20, concurrency=12, per_second=4)  # they outlast a handover
        await send(client, range(8, 150), seconds=2, concurrency=12, per_second=4)
        for _ in range(4):
            await sim.sleep(draw.uniform(3, 12))
            member = draw.choice([sim.owner("acme/ü 1", GROUP_KIND) or sim.members[0], *sim.members])
            if fault == "crash":
                site.crash(member)
            else:
                await member.leave()
            await sim.add_member(member.name)

        await sim.until(lambda: len(set(site.done)) == 150, timeout_s=300)
        assert site.most_running == 12
        assert site.busiest(1) == 4
        await sim.until(lambda: not entries(sim), timeout_s=10)

    run(scenario, seed)
