"""A due time that gets no call is reported."""

from datetime import UTC, datetime, timedelta

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, State, transaction
from tests.support.waiting import until

DAY = timedelta(days=1)


@pytest.mark.parametrize(
    ("schedule", "days", "calls", "warnings"),
    [
        ({"after": 14 * DAY}, 15, 0, 1),
        ({"after": 14 * DAY}, 13, 0, 0),
        ({"every": 14 * DAY}, 15, 1, 0),
        ({"at": datetime.now(UTC) + 14 * DAY}, 15, 1, 0),
    ],
)
async def test_reminder_in_on_started(schedule, days, calls, warnings):
    stopped = []

    class Tenant(Grain, transactional=False):
        calls = State(int, default=0)

        async def on_started(self) -> None:
            await self.reminders.set("trial", self.end_trial, **schedule)

        async def on_stopped(self) -> None:
            stopped.append(True)

        @transaction
        async def end_trial(self) -> None:
            self.calls.value += 1

        async def leave(self) -> int:
            self.context.deactivate()
            return self.calls.value

    async with Cluster("saas", kinds=[Tenant]) as cluster:
        with capture_logs() as lines:
            await cluster.grain(Tenant, "acme").leave()
            await until(lambda: stopped)
            await cluster.pass_time(days * DAY)

            assert await cluster.grain(Tenant, "acme").leave() == calls
    assert [one["reminder"] for one in lines if "on_started replaces" in one["event"]] == ["trial"] * warnings


@pytest.mark.slow
@pytest.mark.parametrize("decorate", [transaction, lambda method: method])
@pytest.mark.parametrize(
    ("passed", "options", "skipped"),
    [(101, {}, []), (130, {}, [29]), (2000, {}, ["over 1000"]), (130, {"times": 101}, [])],
)
async def test_missed_all_reports_what_it_skips(decorate, passed, options, skipped):
    billed = []

    class Meter(Grain, transactional=False):
        total = State(int, default=0)

        async def start(self) -> None:
            first = datetime.now(UTC) - (passed - 0.5) * DAY
            await self.reminders.set("bill", self.bill, at=first, every=DAY, missed="all", **options)

        @decorate
        async def bill(self, due: datetime) -> None:
            billed.append(due)

    async with Cluster("saas", kinds=[Meter]) as cluster:
        with capture_logs() as lines:
            await cluster.grain(Meter, "acme").start()
            await cluster.pass_time(60)

    assert len(billed) == 101
    reported = [(one["skipped"], one["first"]) for one in lines if "skips missed" in one["event"]]
    assert reported == [(count, (billed[-1] + DAY).isoformat()) for count in skipped]
