"""Sends timestamps through a system, idle or under load, and collects their delays.

A timestamp is a `time.monotonic()`, which all processes of a machine share.
"""

import asyncio
import gc
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Final

from benchmarks.harness.runner import Sample, callers

CALLERS: Final = 64
IDLE_GRAINS: Final = 16
"""An idle case calls only the first grains, so that only those need a reader for every feed."""

IDLE_PAUSE_S: Final = (0.005, 0.015)
TIMER_S: Final = 0.001
"""The resolution of the event loop's timers. A call that starts later than this counts from when it was due."""

TIMEOUT_S: Final = 120.0


@dataclass(frozen=True)
class Route:
    """One way from a caller to a receiver."""

    send: Callable[[int, float], Awaitable[object]]
    """Takes the number of a sender, below `CALLERS`, and a timestamp."""
    collect: Callable[[int], Awaitable[list[float]]]
    """Waits for that many arrivals, and returns their delays."""


class Arrivals:
    """The delays that the receivers of one process have recorded."""

    def __init__(self) -> None:
        self._delays: list[float] = []

    def record(self, sent_at: float) -> None:
        self._delays.append(time.monotonic() - sent_at)

    async def collect(self, count: int) -> list[float]:
        async with asyncio.timeout(TIMEOUT_S):
            while len(self._delays) < count:
                await asyncio.sleep(0.01)
        delays, self._delays = self._delays, []
        if len(delays) != count:
            raise RuntimeError(f"{count} timestamps were sent, but {len(delays)} arrived")
        return delays


async def idle(route: Route, calls: int) -> Sample:
    """One call at a time. The pauses are random, so that the calls do not keep step with a poll."""
    gc.collect()
    started = time.monotonic()
    for number in range(calls):
        await asyncio.sleep(random.uniform(*IDLE_PAUSE_S))
        await route.send(number % IDLE_GRAINS, time.monotonic())
    return Sample(calls, time.monotonic() - started, latencies_s=await route.collect(calls))


async def loaded(route: Route, calls: int, rate: float) -> Sample:
    """Poisson arrivals that do not wait for earlier calls."""

    async def send(number: int, due_at: float) -> None:
        await route.send(number % CALLERS, min(time.monotonic(), due_at + TIMER_S))

    gc.collect()
    started = due_at = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        for number in range(calls):
            due_at += random.expovariate(rate)
            while (early_s := due_at - time.monotonic()) > 0:
                await asyncio.sleep(max(early_s, TIMER_S))
            tasks.create_task(send(number, due_at))
    return Sample(calls, due_at - started, latencies_s=await route.collect(calls))


async def capacity_of(route: Route, seconds: float) -> float:
    """Arrivals per second while `CALLERS` callers send for about `seconds`, after a warm-up."""

    async def send(numbers: Iterator[int]) -> None:
        for number in numbers:
            await route.send(number % CALLERS, time.monotonic())

    async def rate_of(calls: int) -> float:
        started = time.monotonic()
        await callers(CALLERS, calls, send)
        await route.collect(calls)
        return calls / (time.monotonic() - started)

    await rate_of(CALLERS)  # activates the grains
    estimate = await rate_of(4 * CALLERS)
    return await rate_of(max(CALLERS, int(estimate * seconds)))
