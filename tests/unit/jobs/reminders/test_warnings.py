"""A due time that gets no call is reported."""

from datetime import UTC, datetime, timedelta

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, State, transaction

DAY = timedelta(days=1)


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
