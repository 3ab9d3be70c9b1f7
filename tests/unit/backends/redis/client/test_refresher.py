"""Refreshes run periodically and on demand, and continue after a failure."""

import asyncio

from structlog.testing import capture_logs

from dbgrains.backends.redis.client.refresher import Refresher
from dbgrains.testing import virtual_clock


def test_refresh_is_periodic_on_demand_and_throttled():
    async def scenario() -> list[float]:
        looked_at: list[float] = []

        async def look() -> str:
            looked_at.append(round(asyncio.get_running_loop().time(), 3))
            return ""

        refresher = Refresher(look, every_s=5.0, where="h:1")
        refresher.start()
        await asyncio.sleep(6)
        for _ in range(10):
            refresher.refresh_soon()
            await asyncio.sleep(0.02)
        await asyncio.sleep(5.5)
        await refresher.stop()
        await asyncio.sleep(20)
        return looked_at

    # Requests arrive for 0.2 s: one refresh is immediate, and two more follow at the minimum interval of 0.1 s.
    assert virtual_clock.run(scenario()) == [5.0, 6.0, 6.1, 6.2, 11.3]


def test_failed_refresh_is_reported_and_retried():
    async def scenario() -> int:
        looks = 0

        async def look() -> str:
            nonlocal looks
            looks += 1
            raise ZeroDivisionError("in a look")

        refresher = Refresher(look, every_s=1.0, where="h:1")
        refresher.start()
        await asyncio.sleep(3.5)
        await refresher.stop()
        return looks

    with capture_logs() as logs:
        assert virtual_clock.run(scenario()) == 3
    assert [(line["where"], line["error"]) for line in logs] == [("h:1", "ZeroDivisionError: in a look")] * 3


def test_tasks_end_with_their_refresh():
    async def scenario() -> list[str]:
        ended: list[str] = []

        async def work() -> None:
            try:
                await asyncio.sleep(1000)
            finally:
                ended.append("work")

        async def look() -> str:
            refresher.spawn(work(), name="work")
            return ""

        refresher = Refresher(look, every_s=1.0, where="h:1")
        refresher.start()
        await asyncio.sleep(1.5)
        await refresher.stop()
        return ended

    assert virtual_clock.run(scenario()) == ["work"]


def test_outage_and_recovery_are_reported_once():
    async def scenario() -> None:
        answers = iter(["", "away", "away", "", "away", "away", "away", "away", ""])

        async def look() -> str:
            return next(answers)

        refresher = Refresher(look, every_s=1.0, where="h:1")
        refresher.start()
        await asyncio.sleep(9.95)
        await refresher.stop()

    with capture_logs() as logs:
        virtual_clock.run(scenario())
    lost, back = [line for line in logs if "who is primary" in line["event"]]
    assert (lost["reason"], lost["where"], "again" in back["event"]) == ("away", "h:1", True)
