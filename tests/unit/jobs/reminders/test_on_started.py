"""A reminder that `on_started` sets fires, although its own call activates the grain and sets it again."""

from contextlib import nullcontext
from datetime import UTC, datetime, timedelta

import pytest

from dbgrains import Cluster, Grain, State, transaction
from tests.support.waiting import until

DAY = timedelta(days=1)


@pytest.mark.parametrize("in_block", [False, True])
@pytest.mark.parametrize(
    ("schedule", "days", "calls"),
    [
        ({"after": 14 * DAY}, [15], [1]),
        ({"after": 14 * DAY}, [13, 13, 15, 1, 15], [0, 0, 1, 1, 2]),
        ({"every": 14 * DAY}, [13, 2], [0, 1]),
        ({"at": datetime.now(UTC) + 14 * DAY}, [15], [1]),
    ],
)
async def test_reminder_fires_for_an_idle_grain(schedule, days, calls, in_block):
    active = set()

    class Tenant(Grain, transactional=False):
        calls = State(int, default=0)

        async def on_started(self) -> None:
            active.add(self)
            async with transaction(self) if in_block else nullcontext():
                await self.reminders.set("trial", self.end_trial, **schedule)

        async def on_stopped(self) -> None:
            active.remove(self)

        @transaction
        async def end_trial(self) -> None:
            self.calls.value += 1

        async def leave(self) -> int:
            self.context.deactivate()
            return self.calls.value

    async with Cluster("saas", kinds=[Tenant]) as cluster:
        tenant, seen = cluster.grain(Tenant, "acme"), []
        await tenant.leave()
        for count in days:
            await until(lambda: not active)
            await cluster.pass_time(count * DAY)
            seen.append(await tenant.leave())

    assert seen == calls
