"""How crashes, lost leases and lost replies count against the attempts of a job."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Grain, NoMemberForKindError, State, transaction
from tests.simulation.jobs.cluster import entries, simulate
from tests.support.parameters import thorough_after_first

SOON = timedelta(seconds=3)

SEEN = []


@pytest.fixture(autouse=True)
def _clear_seen():
    SEEN.clear()


async def note(event: str) -> None:
    SEEN.append(event)
    await asyncio.sleep(60 if event == "poison" else 1)


class Worker(Grain, transactional=False):
    credits = State(int, default=0)

    async def work(self, name: str) -> None:
        await note(name)

    async def report(self) -> None:
        SEEN.append(self.outbox.failure)

    async def pay(self, timeout: timedelta | None) -> None:
        outbox = self.outbox.options(attempts=1, timeout=timeout, on_failure=self.report)
        await outbox.call_later(SOON, self.context.grain(Worker, "bob").credit)

    @transaction
    async def credit(self) -> None:
        self.credits.value += 1

    async def read(self) -> int:
        return self.credits.value


async def crash(sim):
    member = sim.owner("ada", "worker")
    member.crash()
    await sim.add_member(member.name)


async def outlast_lease(sim):
    await sim.sleep(10)  # until the member of the last fault has rejoined
    sim.owner("ada", "worker").pause(6)


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "members"), thorough_after_first([(crash, 1), (crash, 3), (outlast_lease, 3)]))
@pytest.mark.parametrize(("attempts", "runs"), [(1, 3), (4, 4)])
def test_lost_attempts_fail_only_their_job(fault, members, attempts, runs):
    async def scenario(sim, client):
        run, ada = client.process.run, client.cluster.grain(Worker, "ada")
        outbox = client.cluster.outbox.options(attempts=attempts, on_failure=ada.report)
        jobs = [await run(outbox.call_later(SOON, ada.work, name)) for name in ("poison", "harmless")]

        for count in range(runs):
            await sim.until(lambda count=count: SEEN.count("poison") > count, timeout_s=60)
            await fault(sim)
        await sim.until(lambda: "was lost" in SEEN[-1], timeout_s=60)

        assert (SEEN.count("poison"), SEEN.count("harmless")) == (runs, 1)
        assert [await run(client.cluster.outbox.status(job)) for job in jobs] == ["failed", None]

    simulate(scenario, [Worker], members=members)


def test_blocking_job_succeeds_after_lease_returns():
    async def scenario(sim, client):
        ada = client.cluster.grain(Worker, "ada")
        await client.process.run(client.cluster.outbox.options(attempts=1).call(ada.work, "report"))
        await sim.until(lambda: SEEN)

        sim.members[0].pause(6)
        await sim.until(lambda: not entries(sim))

    simulate(scenario, [Worker], members=1)

    assert SEEN == ["report"]


class Picture(Grain):
    async def resize(self) -> None:
        SEEN.append("resized")


class StoredPicture(Picture, transactional=False):
    size = State(int, default=0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Picture, StoredPicture])
def test_crashes_count_without_await(kind):
    async def scenario(sim, client):
        outbox = client.cluster.outbox
        job = await client.process.run(
            outbox.options(attempts=1).call_later(SOON, client.cluster.grain(kind, "a").resize)
        )

        for count in range(3):
            member = sim.members[0]
            member.link.losing = {"cancel reminder"}
            await sim.until(lambda count=count: len(SEEN) > count, timeout_s=60)
            member.crash()
            await sim.add_member(member.name)
        await sim.sleep(20)

        assert (len(SEEN), await client.process.run(outbox.status(job))) == (3, "failed")

    simulate(scenario, [kind], members=1)


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [None, timedelta(seconds=0.2)])
@pytest.mark.parametrize("outage_s", thorough_after_first([0.1, 10]))
def test_lost_commit_reply_skips_failure_handler(timeout, outage_s):
    async def scenario(sim, client):
        run, link = client.process.run, sim.members[0].link
        await run(client.cluster.grain(Worker, "ada").pay(timeout))

        link.deaf_to = {"write"}
        await sim.until(lambda: "worker/bob" in sim.shard().states)
        await sim.sleep(outage_s)
        link.heal()
        await sim.until(lambda: SEEN or not entries(sim), timeout_s=200)

        assert (SEEN, await run(client.cluster.grain(Worker, "bob").read())) == ([], 1)

    simulate(scenario, [Worker], members=1)


@pytest.mark.parametrize("options", [{}, {"key": "once", "attempts": 2}])
def test_lost_removal_does_not_rerun_job(options):
    async def scenario(sim, client):
        ada, link = client.cluster.grain(Worker, "ada"), sim.members[0].link
        await client.process.run(client.cluster.outbox.options(**options).call_later(SOON, ada.work, "mail"))
        await sim.until(lambda: SEEN)

        link.losing = {"change reminders"}
        await sim.sleep(2)
        link.heal()
        await sim.until(lambda: not entries(sim))

    simulate(scenario, [Worker], members=1)

    assert SEEN == ["mail"]


def test_client_waits_for_member_until_timeout():
    async def scenario(sim, client):
        outbox, ada = client.cluster.outbox, client.cluster.grain(Worker, "ada")
        await sim.members[0].leave()

        with pytest.raises(NoMemberForKindError):
            await client.process.run(outbox.call(ada.work, "too early"))
        storing = client.spawn(outbox.call(ada.work, "in time"))
        await sim.sleep(1)
        await sim.add_member("next")
        await sim.until(lambda: storing.done() and SEEN)

    simulate(scenario, [Worker], members=1)

    assert SEEN == ["in time"]


@pytest.mark.gate
@pytest.mark.parametrize("is_successor_in_transaction", [True, False])
def test_forgetting_job_with_successor_commits_once(is_successor_in_transaction):
    class Lease(Grain, transactional=False):
        deposit = State(int, default=0)

        async def plan(self, method: str) -> None:
            await self.outbox.options(key="next").call_later(SOON, getattr(self, method))

        async def close(self) -> None:
            if not is_successor_in_transaction:
                await self.plan("archive")
            async with transaction(self):
                if is_successor_in_transaction:
                    await self.plan("archive")
                await self.reminders.acknowledge()
                await self.outbox.call(self.context.grain(Worker, "bob").credit)
                await self.forget()
            await note("closed")

        async def archive(self) -> None:
            SEEN.append("archived")

    async def scenario(sim, client):
        await client.process.run(client.cluster.grain(Lease, "ada").plan("close"))
        host = sim.owner("ada", "lease")
        await sim.until(lambda: SEEN)

        host.crash()
        await sim.sleep(30)

        assert await client.process.run(client.cluster.grain(Worker, "bob").read()) == 1
        assert (["closed", "archived"] if is_successor_in_transaction else ["closed"]) == SEEN
        assert not entries(sim)

    simulate(scenario, [Lease, Worker], members=2)
