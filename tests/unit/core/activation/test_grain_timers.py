"""`self.timers`, in virtual time."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from unittest.mock import patch

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, ConfigError, Grain, GrainError, State, oneway, readonly, reentrant
from tests.support.simulation import on_memory_database


def ticks_of(start, *, decorator=lambda method: method, tick_s=0.0, then=lambda _: None, **options):
    """Run `start(grain)` in a method, and return the times at which ticks start in the next ten seconds."""
    times = []

    class Poller(Grain):
        async def begin(self) -> None:
            if (rest := start(self)) is not None:
                await rest

        @decorator
        async def poll(self) -> None:
            times.append(asyncio.get_running_loop().time())
            await asyncio.sleep(tick_s)
            then(self)

        async def add(self, count: int) -> None: ...

        async def _private(self) -> None: ...

    async def scenario(cluster, _):
        poller = cluster.grain(Poller, "a")
        await poller.add(0)
        started = asyncio.get_running_loop().time()
        await asyncio.gather(poller.begin(), asyncio.sleep(9.9))
        result.extend(round(time - started, 1) for time in times)

    result = []
    on_memory_database(scenario, Poller.kind(**options))
    return result


def setting(**schedule):
    return lambda grain: grain.timers.set("poll", grain.poll, **schedule)


@pytest.mark.parametrize(
    ("schedule", "times"),
    [({"after": 2}, [2]), ({"every": timedelta(seconds=4)}, [4, 8]), ({"after": 0, "every": 4}, [0, 4, 8])],
)
def test_a_timer_follows_its_schedule(schedule, times):
    assert ticks_of(setting(**schedule)) == times


@pytest.mark.parametrize("decorator", [lambda method: method, reentrant, readonly, oneway])
def test_a_tick_is_skipped_while_the_last_one_runs(decorator):
    assert ticks_of(setting(every=1), decorator=decorator, tick_s=2.5) == [1, 4, 7]


@pytest.mark.parametrize(("decorator", "times"), [(oneway, [4.5, 6, 8]), (reentrant, [2, 4, 6, 8])])
def test_only_a_reentrant_tick_interleaves(decorator, times):
    async def start(grain):
        grain.timers.set("poll", grain.poll, every=2)
        await asyncio.sleep(4.5)

    assert ticks_of(start, decorator=decorator) == times


@pytest.mark.parametrize("schedule", [{"after": 1}, {"every": 1}])
@pytest.mark.parametrize(
    ("end", "times"),
    [
        (lambda grain: grain.timers.cancel("poll"), []),
        (lambda grain: grain.context.deactivate(), []),
        (setting(after=2), [3.5]),
    ],
)
def test_a_queued_tick_ends_with_its_timer(schedule, end, times):
    async def start(grain):
        setting(**schedule)(grain)
        await asyncio.sleep(1.5)
        end(grain)

    assert ticks_of(start) == times


def test_a_tick_can_set_its_timer_again():
    assert ticks_of(setting(after=1), then=setting(after=3)) == [1, 4, 7]


@pytest.mark.parametrize(("schedule", "was_set"), [({"after": 1}, False), ({"every": 1}, True)])
def test_cancel_reports_whether_a_tick_was_to_come(schedule, was_set):
    results = []

    ticks_of(setting(**schedule), then=lambda grain: results.append(grain.timers.cancel("poll")))

    assert results == [was_set]


@pytest.mark.parametrize("decorator", [lambda method: method, reentrant])
def test_ticks_do_not_keep_a_grain_active(decorator):
    assert max(ticks_of(setting(every=1), decorator=decorator, idle_timeout_s=2.5)) < 5


@pytest.mark.parametrize("decorator", [lambda method: method, reentrant])
def test_an_error_is_logged_and_the_timer_continues(decorator):
    def fail(_):
        raise GrainError("no price")

    with capture_logs() as logs:
        assert ticks_of(setting(every=4), decorator=decorator, then=fail) == [4, 8]

    assert "grain method failed" in [one["event"] for one in logs]


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (setting(), "never be due"),
        (setting(every=0), "every"),
        (setting(after=-1), "after"),
        (lambda grain: grain.timers.set(1, grain.poll, after=1), "a name"),
        (lambda grain: grain.timers.set("poll", grain.add, after=1), "no arguments"),
        (lambda grain: grain.timers.set("poll", grain._private, after=1), "public method"),
        (lambda grain: grain.timers.set("poll", grain.context.grain(type(grain), "b").poll, after=1), "this grain"),
    ],
)
def test_a_mistake_raises_and_keeps_the_earlier_timer(mistake, text):
    def start(grain):
        setting(after=2)(grain)
        with pytest.raises(ConfigError, match=text):
            mistake(grain)

    assert ticks_of(start) == [2]


@pytest.mark.parametrize("fails", [False, True])
def test_each_tick_of_a_transactional_class_is_its_own_transaction(fails):
    class Meter(Grain, transactional=True):
        stored = State(list[int], default=[])
        count = 0

        async def start(self) -> None:
            self.timers.set("tick", self.tick, every=1)
            if fails:
                raise GrainError("rolled back")

        async def tick(self) -> None:
            self.count += 1
            self.stored.value.append(self.count)
            if self.count == 2:
                raise GrainError("rolled back")
            if self.count == 3:
                self.context.deactivate()

        async def read(self) -> list[int]:
            return self.stored.value

    async def scenario(cluster, _):
        with suppress(GrainError):
            await cluster.grain(Meter, "a").start()
        await asyncio.sleep(10)

        assert await cluster.grain(Meter, "a").read() == [1, 3]

    on_memory_database(scenario, Meter)


def test_on_started_sets_a_timer_whose_method_can_be_patched():
    class Clock(Grain):
        count = 0

        async def on_started(self) -> None:
            self.timers.set("tick", self.tick, every=1)

        async def tick(self) -> int:
            self.count += 1
            return self.count

    async def scenario(cluster, _):
        await cluster.get("a", "clock")
        await asyncio.sleep(2.5)
        with patch.object(Clock, "tick", return_value=0) as fake:
            await cluster.get("b", "clock")
            await asyncio.sleep(1.2)

        assert (await cluster.grain(Clock, "a").tick(), fake.await_count) == (3, 2)

    on_memory_database(scenario, Clock)


async def test_grain_may_assign_its_own_timers():
    class Kitchen(Grain):
        async def on_started(self) -> None:
            self.timers = 3

        async def read(self) -> int:
            return self.timers

    async with Cluster("test", kinds=[Kitchen]) as cluster:
        assert await cluster.grain(Kitchen, "a").read() == 3
