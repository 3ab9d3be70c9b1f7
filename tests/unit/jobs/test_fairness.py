"""No backlog delays other work: kinds, groups and senders take turns, and calls that hang leave slots to others."""

import asyncio

import pytest

from dbgrains import Cluster, ConfigError, Grain, Reminders, reentrant, workflow
from dbgrains.jobs.queue import backlog
from dbgrains.jobs.queue.gates import WINDOW_FIRST
from dbgrains.testing import virtual_clock

STARTED = []


class Endpoint(Grain):
    async def deliver(self, label: str, seconds: float = 0) -> None:
        STARTED.append(label)
        await asyncio.sleep(seconds)

    @reentrant
    async def relay(self, label: str, seconds: float = 0) -> None:
        await self.deliver(label, seconds)

    @workflow
    async def follow_up(self, label: str) -> None:
        await workflow.step("note", note, label)


async def note(label: str) -> None:
    STARTED.append(label)


class Mailer(Endpoint):
    async def remind_in(self, seconds: float) -> None:
        await self.reminders.set("ring", self.ring, after=seconds)

    async def ring(self) -> None:
        STARTED.append("reminder")


class Tenant(Grain, transactional=True):
    async def send(self, receivers: list[str], seconds: float = 0, group: str | None = None) -> None:
        for receiver in receivers:
            endpoint = self.context.grain(Endpoint, receiver)
            await self.outbox.options(group=group).call(endpoint.deliver, self.context.identity, seconds)

    async def count_to(self, count: int, slow: int) -> None:
        for number in range(count):
            endpoint = self.context.grain(Endpoint, "only")
            await self.outbox.call_later(number * 7, endpoint.deliver, str(number), 1000 if number == slow else 1)


def in_cluster(endpoint=Endpoint, **options):
    def decorate(test):
        async def main():
            STARTED.clear()
            extensions = [Reminders(**options)]
            async with Cluster("hooks", kinds=[Tenant, endpoint, Mailer], extensions=extensions) as cluster:
                await test(cluster)

        def run():
            virtual_clock.run(main())

        return run

    return decorate


def names(count, prefix=""):
    return [f"{prefix}{number}" for number in range(count)]


@in_cluster()
async def test_kinds_workflows_and_reminders_take_turns_with_a_backlog(cluster):
    for name in names(1000):
        await cluster.outbox.call_later(60, cluster.grain(Endpoint, name).deliver, "backlog")
    await cluster.outbox.call_later(60, cluster.grain(Mailer, "a").deliver, "job")
    await cluster.outbox.call_later(60, cluster.grain(Mailer, "a").follow_up, "run")
    await cluster.grain(Mailer, "a").remind_in(60)
    await asyncio.sleep(61)

    assert len(STARTED) == 1003
    assert max(map(STARTED.index, ["job", "reminder"])) < 50
    assert STARTED.index("run") < 500


@in_cluster()
async def test_groups_take_turns_and_urgent_jobs_starve_nobody(cluster):
    for label, options in [("big", {"group": "big"}), ("small", {"group": "small"}), ("urgent", {"urgent": True})]:
        for name in names({"big": 600, "small": 20, "urgent": 400}[label], label):
            await cluster.outbox.options(**options).call_later(60, cluster.grain(Endpoint, name).deliver, label)
    await asyncio.sleep(61)

    shared = STARTED[STARTED.index("urgent") :][:200]
    assert [shared.count(label) for label in ("urgent", "big", "small")] == pytest.approx([160, 20, 20], abs=2)


@in_cluster()
async def test_urgent_job_overtakes_in_a_mailbox(cluster):
    await cluster.grain(Tenant, "big").send(["only"] * 100, seconds=2)
    await asyncio.sleep(1)
    await cluster.outbox.options(urgent=True).call(cluster.grain(Endpoint, "only").deliver, "urgent")
    await asyncio.sleep(10)

    assert STARTED.index("urgent") <= 2


@in_cluster()
async def test_senders_take_turns_at_a_slow_receiver(cluster):
    await cluster.grain(Tenant, "big").send(["only"] * 200, seconds=2)
    await asyncio.sleep(2 * WINDOW_FIRST + 1)
    before = len(STARTED)
    await cluster.grain(Tenant, "small").send(["only"])
    await asyncio.sleep(10)

    assert STARTED.index("small") <= before + 3


@in_cluster(calls_max=40)
async def test_hanging_calls_leave_slots_to_other_receivers_senders_and_groups(cluster):
    await cluster.grain(Tenant, "first").send(names(10) * 30, seconds=3600)
    await asyncio.sleep(1)
    await cluster.grain(Tenant, "first").send(["healthy"])
    for tenant in names(40):
        await cluster.grain(Tenant, tenant).send(names(40, f"{tenant}:"), seconds=3600)
    await cluster.grain(Tenant, "last").send(["healthy"] * 10)
    await cluster.grain(Tenant, "grouped").send(["healthy"] * 10, group="a")
    await asyncio.sleep(1)

    assert [STARTED.count(label) for label in ("first", "last", "grouped")] == [11, 10, 10]
    assert max(STARTED.count(tenant) for tenant in names(40)) <= 40


@in_cluster(calls_max=100)
async def test_hanging_jobs_of_a_reentrant_method_leave_their_receiver_to_other_groups(cluster):
    relay = cluster.grain(Endpoint, "gateway").relay
    for _ in range(120):
        await cluster.outbox.options(group="stuck").call(relay, "stuck", 3600)
    await cluster.outbox.options(group="healthy").call(relay, "healthy")
    await asyncio.sleep(1)

    assert (STARTED.count("stuck"), STARTED.count("healthy")) == (100, 1)


@in_cluster(Endpoint.kind(jobs_max=10))
async def test_hanging_receivers_with_backlogs_leave_no_slot_of_jobs_max_unused(cluster):
    await cluster.grain(Tenant, "stuck").send(names(9) * 20, seconds=3600)
    await cluster.grain(Tenant, "healthy").send(names(50, "h"), seconds=1)
    await asyncio.sleep(52)

    assert (STARTED.count("stuck"), STARTED.count("healthy")) == (9, 50)


@in_cluster(Endpoint.kind(jobs_max=10))
async def test_senders_take_turns_at_the_slots_of_jobs_max(cluster):
    await cluster.grain(Tenant, "big").send(names(200), seconds=1)
    await asyncio.sleep(2.5)
    before = len(STARTED)
    await cluster.grain(Tenant, "small").send(["own"])
    await asyncio.sleep(5)

    assert STARTED.index("small") <= before + 1


@pytest.mark.parametrize("endpoint", [Endpoint, Endpoint.kind(jobs_max=2)])
def test_jobs_keep_their_order_behind_one_that_outlasts_several_timeouts(endpoint):
    @in_cluster(endpoint)
    async def check(cluster):
        await cluster.grain(Tenant, "a").count_to(100, slow=3)
        await asyncio.sleep(1200)

    check()
    assert names(100) == STARTED


@in_cluster()
async def test_waiting_job_can_be_cancelled(cluster):
    outbox, endpoint = cluster.outbox.options(), cluster.grain(Endpoint, "only")
    jobs = [await outbox.call(endpoint.deliver, label, 2) for label in names(30)]
    await asyncio.sleep(1)

    assert await cluster.outbox.cancel(jobs[20])
    await asyncio.sleep(70)
    assert [label for label in names(30) if label != "20"] == STARTED


def test_backlog_beyond_the_tickets_runs_in_order_and_hides_nothing(monkeypatch):
    monkeypatch.setattr(backlog, "TICKETS_MAX", 100)
    monkeypatch.setattr(backlog, "CROWDED", 100)
    monkeypatch.setattr(backlog, "RATIONS", ((64, 16, 8),))

    @in_cluster()
    async def check(cluster):
        await cluster.grain(Tenant, "stuck").send(["stuck"] * 600, seconds=3600)
        for label in names(400):
            await cluster.outbox.call_later(1, cluster.grain(Endpoint, "healthy").deliver, label)
        await asyncio.sleep(5)

    check()
    assert ["stuck", *names(400)] == STARTED


@in_cluster()
async def test_options_are_checked(cluster):
    for options in [{"group": ""}, {"group": "x" * 201}, {"group": 7}, {"urgent": "yes"}]:
        with pytest.raises((ConfigError, TypeError, ValueError), match=next(iter(options))):
            cluster.outbox.options(**options)

    await cluster.outbox.options(group="a {b} ü", urgent=True).call(cluster.grain(Mailer, "a").follow_up, "run")
    await asyncio.sleep(1)
    assert STARTED == ["run"]
