"""Metrics and `doctor` report jobs that have failed, are overdue or name a missing method."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Cluster, Grain, GrainError, MemoryReminderStore, Reminders, State, workflow
from dbgrains.cli.doctor.jobs import examine_jobs
from dbgrains.jobs.queue import backlog
from dbgrains.jobs.queue.health import CACHE_S, PAGES_MAX
from dbgrains.jobs.queue.messages import BacklogReport, GroupBacklog
from dbgrains.management.client.reminders import read_job_problems
from dbgrains.telemetry import metrics
from dbgrains.testing import virtual_clock
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.simulation import start_members

NONE = {"failed": 0, "without_method": 0, "overdue": 0}


class Order(Grain, transactional=False):
    total = State(int, default=0)

    async def fail(self) -> None:
        raise GrainError("declined")

    async def work(self, seconds: float = 1000) -> None:
        await asyncio.sleep(seconds)


class OldOrder(Grain, kind="order"):
    async def renamed(self) -> None: ...


async def charge() -> None:
    await asyncio.sleep(50)


class Plan(Grain):
    @workflow(steps_max=1)
    async def renew(self) -> None:
        await asyncio.sleep(30)
        await workflow.step("charge", charge)


def job_metrics(cluster):
    found = {metric.name: samples for metric, samples in metrics.read(cluster)}
    return {name: sum(value for _, value in found.get(f"dbgrains_jobs_{name}", ())) for name in NONE}


async def scraped(cluster):
    job_metrics(cluster)
    await asyncio.sleep(1)
    return job_metrics(cluster)


async def backlog_age_s(cluster):
    await scraped(cluster)
    found = {metric.name: samples for metric, samples in metrics.read(cluster)}
    [(_, age_s)] = found["dbgrains_jobs_backlog_age_seconds"]
    return age_s


@pytest.mark.gate
def test_problems_are_counted_and_named():
    async def scenario():
        store = MemoryReminderStore()
        async with Cluster("shop", kinds=[OldOrder], extensions=[Reminders(store)]) as cluster:
            await cluster.outbox.call_later(timedelta(seconds=30), cluster.grain(OldOrder, "old").renamed)
        async with Cluster("shop", kinds=[Order], extensions=[Reminders(store)]) as cluster:
            await cluster.outbox.options(attempts=1).call(cluster.grain(Order, "failed").fail)
            await cluster.outbox.call(cluster.grain(Order, "retried").fail)
            await asyncio.sleep(10)
            assert await scraped(cluster) == NONE | {"failed": 1}

            await asyncio.sleep(100)
            assert await scraped(cluster) == {"failed": 1, "without_method": 1, "overdue": 1}
            assert [(one.status, one.found) for one in await examine_jobs(cluster)] == [
                ("warning", "1 failed permanently: order/failed.fail"),
                ("warning", "1 waiting for a method that no member has: order/old.renamed"),
                ("warning", "1 overdue: order/retried.fail"),
            ]

    virtual_clock.run(scenario())


@pytest.mark.slow
def test_only_queued_jobs_are_overdue():
    async def scenario():
        async with Cluster("shop", kinds=[Order]) as cluster:
            await cluster.outbox.call(cluster.grain(Order, "work").work)
            await cluster.outbox.call_later(timedelta(days=1), cluster.grain(Order, "later").work)
            await asyncio.sleep(400)
            assert await scraped(cluster) == NONE
            assert [one.status for one in await examine_jobs(cluster)] == ["ok"]

            await cluster.outbox.call(cluster.grain(Order, "work").work)
            await asyncio.sleep(100)
            assert await scraped(cluster) == NONE | {"overdue": 1}

    virtual_clock.run(scenario())


@pytest.mark.gate
def test_jobs_awaiting_slot_are_overdue():
    async def scenario():
        async with Cluster("shop", kinds=[Order.kind(jobs_max=2)]) as cluster:
            for number in range(5):
                await cluster.outbox.call(cluster.grain(Order, str(number)).work)
            await asyncio.sleep(100)
            assert await scraped(cluster) == NONE | {"overdue": 3}

    virtual_clock.run(scenario())


def test_started_jobs_are_no_backlog():
    async def scenario():
        async with Cluster("shop", kinds=[Order]) as cluster:
            for method in ("work", "fail"):
                await cluster.outbox.call(getattr(cluster.grain(Order, method), method))
            await asyncio.sleep(100)
            assert await backlog_age_s(cluster) == 0

    virtual_clock.run(scenario())


@pytest.mark.gate
@pytest.mark.parametrize(("identities", "jobs_max"), [("aaa", None), ("abc", 1)], ids=["mailbox", "slot"])
def test_backlog_age_is_oldest_queued_job(identities, jobs_max):
    async def scenario():
        reminders = Reminders(MemoryReminderStore(), call_timeout_s=25)
        async with Cluster("shop", kinds=[Order.kind(jobs_max=jobs_max)], extensions=[reminders]) as cluster:
            for identity in identities:
                await cluster.outbox.call(cluster.grain(Order, identity).work, 60)
                await asyncio.sleep(10.1)
            total, _ = await read_job_problems(cluster)
            assert await backlog_age_s(cluster) == total.backlog_age_s == 20

            await asyncio.sleep(19)  # a job that timed out in the mailbox still counts
            assert await backlog_age_s(cluster) == 40

            await asyncio.sleep(150)
            assert await backlog_age_s(cluster) == 0

    virtual_clock.run(scenario())


async def block(cluster, identity, group, waiting):
    """Give a grain one job that runs for long, and `waiting` more."""
    for _ in range(1 + waiting):
        await cluster.outbox.options(group=group).call(cluster.grain(Order, identity).work)


async def samples_of(cluster, name):
    await scraped(cluster)
    found = {metric.name: samples for metric, samples in metrics.read(cluster)}
    return {labels.get("group"): value for labels, value in found.get(f"dbgrains_jobs_{name}", ())}


@pytest.mark.gate
def test_small_group_is_reported_behind_a_long_backlog():
    async def scenario():
        async with Cluster("shop", kinds=[Order]) as cluster:
            await block(cluster, "1", "large", 2000)
            await asyncio.sleep(10.1)
            await block(cluster, "1", "small", 1)  # in the same queue, beyond the pages of a report
            await block(cluster, "2", None, 3)
            await block(cluster, "3", "running", 0)
            await asyncio.sleep(10.1)

            total, _ = await read_job_problems(cluster)

            groups = [GroupBacklog("large", 2000, 20), GroupBacklog("", 3, 10), GroupBacklog("small", 2, 10)]
            assert total.backlog == BacklogReport(2005, groups)
            assert await samples_of(cluster, "backlog") == {None: 2005}
            assert await samples_of(cluster, "backlog_partial") == {None: 0}
            assert await samples_of(cluster, "group_backlog") == {"large": 2000, "": 3, "small": 2}
            assert await samples_of(cluster, "group_backlog_age_seconds") == {"large": 20, "": 10, "small": 10}

    virtual_clock.run(scenario())


@pytest.mark.gate
def test_metrics_label_only_the_oldest_and_largest_groups():
    async def scenario():
        async with Cluster("shop", kinds=[Order]) as cluster:
            for number in range(1, 31):
                await block(cluster, str(number), str(number), number)
                await asyncio.sleep(1)
            await asyncio.sleep(5)
            await block(cluster, "new", "has hardly waited", 50)
            await asyncio.sleep(2)

            labelled = await samples_of(cluster, "group_backlog")

            assert labelled == {str(number): number for number in (*range(1, 11), *range(21, 31))}
            assert await samples_of(cluster, "backlog") == {None: sum(range(31)) + 50}

    virtual_clock.run(scenario())


@pytest.mark.gate
def test_backlog_with_gaps_is_a_lower_bound(monkeypatch):
    monkeypatch.setattr(backlog, "TICKETS_MAX", 500)
    monkeypatch.setattr(backlog, "CROWDED", 500)

    async def scenario():
        async with Cluster("shop", kinds=[Order]) as cluster:
            await block(cluster, "1", "large", 1000)
            await block(cluster, "1", "small", 1)
            await asyncio.sleep(10)

            sizes = await samples_of(cluster, "group_backlog")

            assert sizes["small"] == 2 < sizes["large"] < 1000
            assert await samples_of(cluster, "backlog_partial") == {None: 1}

    virtual_clock.run(scenario())


@pytest.mark.gate
def test_runs_beyond_limit_are_backlog():
    async def scenario():
        async with Cluster("shop", kinds=[Plan]) as cluster:
            for number in range(10):
                await cluster.grain(Plan, str(number)).renew.start()
            await asyncio.sleep(70.5)
            assert await backlog_age_s(cluster) == 40

    virtual_clock.run(scenario())


@pytest.mark.gate
def test_scrape_reads_bounded_pages():
    class CountingStore(MemoryReminderStore):
        pages = 0

        async def page(self, queue, begin, *, failed):
            self.pages += 1
            return await super().page(queue, begin, failed=failed)

    async def scenario():
        store = CountingStore()
        async with Cluster("shop", kinds=[Order], extensions=[Reminders(store)]) as cluster:
            for _ in range(2000):  # jobs of one grain share a queue
                await cluster.outbox.call_later(timedelta(minutes=10), cluster.grain(Order, "1").work)
            assert store.pages == 0
            for _ in range(int(CACHE_S) - 1):
                await scraped(cluster)
            assert store.pages == 2 * store.queues + PAGES_MAX - 1

    virtual_clock.run(scenario())


@pytest.mark.slow
def test_member_reports_add_up():
    async def scenario(sim):
        members = await start_members(sim, "abc")
        client = await sim.add_client("doctor")
        for number in range(40):
            order = client.cluster.grain(Order, str(number))
            await client.process.run(client.cluster.outbox.options(attempts=1).call(order.fail))
        await sim.sleep(20)

        counts = [
            (await one.process.run(one.cluster.reminders._runtime.health.report())).counts["failed"] for one in members
        ]
        [finding] = await client.process.run(examine_jobs(client.cluster))
        assert sum(counts) == 40 > max(counts)
        assert finding.found.startswith("40 failed permanently: order/")

    Simulation(Stage(kinds=lambda _: [Order])).run(scenario)


@pytest.mark.gate
def test_backlogs_of_members_add_up():
    """Most queues are on another member than their receivers, whose mailboxes they cannot see."""

    async def scenario(sim):
        await start_members(sim, "abc")
        client = await sim.add_client("operator")
        for number in range(12):
            await client.process.run(block(client.cluster, str(number), f"tenant {number % 2}", 3))
        await sim.sleep(20)

        total, _ = await client.process.run(read_job_problems(client.cluster))

        assert {one.group: one.count for one in total.backlog.groups} == {"tenant 0": 18, "tenant 1": 18}
        assert not total.backlog.is_partial

    Simulation(Stage(kinds=lambda _: [Order])).run(scenario)
