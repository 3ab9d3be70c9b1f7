"""Grains that always run: whole clusters in simulated time."""

import asyncio
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any, ClassVar

import pytest
from structlog.testing import capture_logs

from dbgrains import Grain
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet

PARTITIONS = ["0", "1", "2", "3"]


class Reader(Grain):
    """Reads a partition, and has something in memory."""

    def __init__(self) -> None:
        self.position = 0

    async def read(self) -> int:
        return self.position


class Broken(Reader, kind="reader"):
    """Can't start."""

    starts = 0

    async def on_started(self) -> None:
        Broken.starts += 1
        raise OSError("no such log")


def readers(sim: Simulation) -> list[list[str]]:
    """The partitions that each member reads."""
    return [sorted(member.active("reader")) for member in sim.members]


def run(
    scenario: Callable[[Simulation], Any], *lists: Iterable[str], cls: type[Grain] = Reader, **options: Any
) -> None:
    """Run the scenario; the first members get these lists in turn, and the others the last one."""
    left = list(lists)

    def kinds(sim: Simulation) -> list[Any]:
        return [cls.kind(always=left.pop(0) if len(left) > 1 else left[0], **options)]

    with quiet():
        Simulation(Stage(kinds=kinds)).run(scenario)


def test_grains_start_unprompted_and_spread():
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        await sim.add_member("a")
        await sim.add_member("b")
        await sim.until(lambda: sum(map(len, readers(sim))) == 4)
        assert [len(read) for read in readers(sim)] == [2, 2]

    run(scenario, PARTITIONS)


@pytest.mark.slow
def test_grains_fail_over_and_rebalance():
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        first = await sim.add_member("a")
        await sim.add_member("b")
        await sim.until(lambda: sum(map(len, readers(sim))) == 4)

        first.crash()
        await sim.until(lambda: readers(sim) == [PARTITIONS])

        await sim.add_member("c")
        await sim.until(lambda: [len(read) for read in readers(sim)] == [2, 2], timeout_s=60.0)

    run(scenario, PARTITIONS)


def test_idle_limits_do_not_apply():
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("a")
        await sim.until(lambda: readers(sim) == [PARTITIONS])
        await member.process.run(member.cluster.grain(Reader, "other").read())
        await sim.sleep(20.0)
        assert readers(sim) == [PARTITIONS]

    run(scenario, PARTITIONS, idle_timeout_s=2.0, max_active=3)


def test_newest_members_list_wins():
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        await sim.add_member("old")
        await sim.until(lambda: readers(sim) == [["0", "1"]])
        await sim.add_member("new")
        await sim.until(lambda: sorted(chain(*readers(sim))) == ["0", "1", "2"])

    run(scenario, ["0", "1"], ["1", "2"])


@pytest.mark.gate
def test_failed_start_backs_off():
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        await sim.add_member("a")
        Broken.starts = 0
        await sim.sleep(60.0)
        assert 4 <= Broken.starts <= 8

    run(scenario, ["0"], cls=Broken)


class Poller(Grain, kind="reader"):
    """Polls in a background task, and raises the errors in `failures`."""

    starts = polls = 0
    failures: ClassVar[list[Exception]] = []

    async def on_started(self) -> None:
        Poller.starts += 1
        self.polling = asyncio.create_task(self._poll())

    async def on_stopped(self) -> None:
        self.polling.cancel()

    async def _poll(self) -> None:
        while self.context.may_act:
            if self.failures:
                raise self.failures.pop()
            Poller.polls += 1
            await asyncio.sleep(0.5)


async def _resumes_after_one_restart(sim: Simulation) -> None:
    polls = Poller.polls
    await sim.until(lambda: Poller.polls > polls + 3, timeout_s=30.0)
    await sim.sleep(30.0)
    assert Poller.starts == 2


@pytest.mark.gate
def test_polling_resumes_after_database_outage():
    Poller.starts = Poller.polls = 0

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        await sim.add_member("a")
        await sim.until(lambda: Poller.polls > 40, timeout_s=60.0)
        assert Poller.starts == 1

        sim.primary.stall()
        await sim.sleep(8.0)
        sim.primary.resume()
        await _resumes_after_one_restart(sim)

    run(scenario, ["0"], cls=Poller)


def test_task_crash_logs_and_restarts_grain():
    Poller.starts = Poller.polls = 0

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        await sim.add_member("a")
        await sim.until(lambda: Poller.polls > 0)

        Poller.failures.append(OSError("the log is corrupt"))
        await _resumes_after_one_restart(sim)

    with capture_logs() as logs:
        Simulation(Stage(kinds=lambda _: [Poller.kind(always=["0"])])).run(scenario)

    [entry] = [one for one in logs if "background task" in one["event"]]
    assert entry["identity"] == "0"
    assert "the log is corrupt" in str(entry)
