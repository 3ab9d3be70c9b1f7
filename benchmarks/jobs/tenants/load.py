"""The job that all systems run, and one round of it.

A round has a directory, through which it starts the backlog, and the jobs of any process report their start. A
timestamp is a `time.monotonic()`, which all processes of a machine share.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from benchmarks.harness.runner import Sample

SLOTS: Final = 8
JOB_S: Final = 0.02
BACKLOG: Final = 400
SMALL_JOBS: Final = 20
SMALL_PAUSE_S: Final = (0.01, 0.04)
TIMEOUT_S: Final = 120.0

LARGE: Final = "large"
SMALL: Final = "small"

type Send = Callable[[bool, str, str, float], Awaitable[object]]
"""Stores a job. Takes whether to name the tenant to the system, and the arguments of `waits_of_job`."""


def waits_of_job(directory: str, tenant: str, sent_at: float) -> Iterator[float]:
    """A job sleeps for each of these times. The first jobs block all slots until the whole backlog is stored."""
    with Path(directory, tenant).open("a", encoding="ascii") as delays:
        delays.write(f"{time.monotonic() - sent_at}\n")
    while not Path(directory, "go").exists():
        yield random.uniform(0, JOB_S)  # so that the slots do not keep step
    yield JOB_S


async def run_round(send: Callable[[str, str, float], Awaitable[object]], backlog: int) -> Sample:
    """The sample has the rate of the backlog, and the delays of the small tenant."""

    async def send_small(after_s: float) -> None:
        await asyncio.sleep(after_s)
        await send(directory, SMALL, time.monotonic())

    with TemporaryDirectory(prefix="dbgrains-tenants-") as directory:
        for _ in range(backlog):
            await send(directory, LARGE, time.monotonic())
        await _delays(Path(directory, LARGE), SLOTS)
        await asyncio.to_thread(Path(directory, "go").touch)
        started, after_s = time.monotonic(), 0.0
        async with asyncio.TaskGroup() as tasks:
            for _ in range(SMALL_JOBS):
                tasks.create_task(send_small(after_s := after_s + random.uniform(*SMALL_PAUSE_S)))
        await _delays(Path(directory, LARGE), backlog)
        seconds = time.monotonic() - started
        delays = await _delays(Path(directory, SMALL), SMALL_JOBS)
        await asyncio.sleep(5 * JOB_S)  # the last jobs end
    return Sample(backlog, seconds, latencies_s=delays)


async def _delays(path: Path, count: int) -> list[float]:
    """Wait until `count` jobs of a tenant have started."""
    await asyncio.to_thread(path.touch)
    async with asyncio.timeout(TIMEOUT_S):
        while (text := await asyncio.to_thread(path.read_text, "ascii")).count("\n") < count:
            await asyncio.sleep(JOB_S)
    return [float(line) for line in text.splitlines()]
