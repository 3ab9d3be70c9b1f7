"""Reminders that start runs."""

from datetime import UTC, datetime, timedelta

import pytest

from dbgrains import Cluster, ConfigError, Grain, State, transaction, workflow

DAY = timedelta(days=1)


class Report(Grain, transactional=False):
    edition = State(int, default=0)

    @transaction
    async def daily(self) -> None:
        await self.reminders.set("daily", self.send, cron="30 6 * * *", times=3)

    async def once(self, name: str, at: datetime) -> None:
        await self.reminders.set(name, self.send, at=at)

    async def misuse(self, how: str) -> None:
        other = self.context.cluster.grain(Report, "other")
        methods = {"key": self.send.options(key="k"), "other": other.send, "arguments": self.mail}
        await self.reminders.set("wrong", methods[how], after=DAY)

    @workflow
    async def send(self, due: datetime) -> datetime:
        await workflow.wait("approval")
        return due

    @workflow
    async def mail(self, to: str) -> None: ...


@pytest.fixture
async def cluster():
    async with Cluster("test", kinds=[Report]) as cluster:
        yield cluster


@pytest.mark.gate
async def test_each_due_time_starts_run(cluster):
    await cluster.grain(Report, "a").daily()
    await cluster.reminders.pass_time(5 * DAY)

    times = []
    for run in [run async for run in cluster.runs(Report.send)]:
        await run.signal("approval")
        times.append(await run.result())
    assert sorted(times) == [min(times).replace(hour=6, minute=30) + days * DAY for days in range(3)]


async def test_duplicate_due_time_starts_one_run(cluster):
    at = datetime.now(UTC)
    for name in ("first", "first", "second/ä"):
        await cluster.grain(Report, "a").once(name, at)
        await cluster.reminders.pass_time(DAY)

    assert await cluster.runs(Report.send).count() == 2


@pytest.mark.parametrize(
    ("how", "advice"), [("key", "Remove `options"), ("other", "of this grain"), ("arguments", "needs 1 arguments")]
)
async def test_unstartable_reminder_is_rejected(cluster, how, advice):
    with pytest.raises(Exception, match=f"{ConfigError.__name__}.*{advice}"):
        await cluster.grain(Report, "a").misuse(how)
