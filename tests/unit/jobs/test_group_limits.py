"""The `concurrency` and `per_second` of jobs on one member. tests/simulation/jobs has crashes and measured rates."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Cluster, ConfigError, Grain, workflow
from tests.support.waiting import until

sent: list[str] = []


class Mailer(Grain):
    async def send(self) -> None:
        sent.append(self.context.identity)


class Campaign(Grain):
    @workflow
    async def run(self) -> None:
        async with workflow.limit("acme", concurrency=1):
            await self.context.grain(Mailer, "run").send()
            await workflow.wait("done")


@pytest.fixture
async def cluster():
    sent.clear()
    async with Cluster("groups", kinds=[Mailer, Campaign]) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"concurrency": 1}, "limit a group; name one"),
        ({"per_second": 1}, "limit a group; name one"),
        ({"group": "acme", "concurrency": 0}, "outbox.options: concurrency"),
        ({"group": "acme", "concurrency": 1.5}, "outbox.options: concurrency"),
        ({"group": "acme", "per_second": 0}, "outbox.options: per_second"),
        ({"group": "acme", "per_second": float("nan")}, "outbox.options: per_second"),
        ({"group": "acme", "per_second": 1e-12}, "at least one per year"),
    ],
)
async def test_invalid_limits_are_refused(cluster, options, error):
    with pytest.raises(ConfigError, match=error):
        cluster.outbox.options(**options)


@pytest.mark.parametrize("limit", ["concurrency", "per_second"])
async def test_job_that_starts_a_run_refuses_limits(cluster, limit):
    with pytest.raises(ConfigError, match=r"workflow\.limit"):
        await cluster.outbox.options(group="acme", **{limit: 1}).call(cluster.grain(Campaign, "1").run)


async def test_workflow_limit_with_the_same_name_is_separate(cluster):
    await cluster.grain(Campaign, "1").run.start()
    await until(lambda: sent == ["run"])

    await cluster.outbox.options(group="acme", concurrency=1).call(cluster.grain(Mailer, "job").send)

    await until(lambda: sent == ["run", "job"])


async def test_pass_time_skips_the_wait_for_a_rate(cluster):
    for number in range(30):
        await cluster.outbox.options(group="acme", per_second=1 / 3600).call(cluster.grain(Mailer, str(number)).send)
    await cluster.outbox.call_later(timedelta(minutes=90), cluster.grain(Mailer, "other").send)

    await cluster.pass_time(timedelta(minutes=150))
    assert len(sent) == 4
    assert sent[2] == "other"

    await cluster.pass_time(timedelta(days=2))
    assert len(sent) == 31
    assert await cluster.reminders.store.of_grain("dbgrains.group/acme") == []


async def test_many_groups_have_their_own_limits(cluster):
    async def store(group):
        for _ in range(2):
            outbox = cluster.outbox.options(group=group, concurrency=1, per_second=1 / 3600)
            await outbox.call(cluster.grain(Mailer, group).send)

    await asyncio.gather(*(store(str(number)) for number in range(200)))

    await cluster.pass_time(timedelta(minutes=30))
    assert sorted(sent) == sorted(map(str, range(200)))
    await cluster.pass_time(timedelta(hours=1))
    assert len(sent) == 400
