"""Measures how long an event loop is blocked, from inside its process.

A timer ticks every millisecond. Its lag is reported as wall-clock time, which includes the time given to other
processes, and as CPU time of the loop's thread. Both are upper bounds, because several short iterations may run between
two ticks. Garbage collection pauses are included, and also reported separately.
"""

import asyncio
import gc
import time
from typing import Final

import msgspec

from dbgrains import Cluster

TICK_S: Final = 0.001


class LoopLag(msgspec.Struct, frozen=True):
    """The longest of each since the question before."""

    wall_s: float
    processor_s: float
    collection_s: float


class LoopProbe:
    """An extension that watches the loop of its member."""

    def __init__(self) -> None:
        self._task: asyncio.Task[None] | None = None
        self._collecting_since = 0.0
        self._clear()

    def _clear(self) -> None:
        self._wall_s = self._processor_s = self._collection_s = 0.0

    def take(self) -> LoopLag:
        """Return the maxima, and reset them."""
        seen = LoopLag(self._wall_s, self._processor_s, self._collection_s)
        self._clear()
        return seen

    async def start(self, cluster: Cluster) -> None:
        """Begin to tick."""
        gc.callbacks.append(self._collected)
        self._task = asyncio.get_running_loop().create_task(self._tick(), name="loop probe")

    async def stop(self) -> None:
        """Tick no longer."""
        gc.callbacks.remove(self._collected)
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _tick(self) -> None:
        wall, processor = time.perf_counter(), time.thread_time()
        while True:
            await asyncio.sleep(TICK_S)
            was_wall, was_processor = wall, processor
            wall, processor = time.perf_counter(), time.thread_time()
            self._wall_s = max(self._wall_s, wall - was_wall - TICK_S)
            self._processor_s = max(self._processor_s, processor - was_processor)

    def _collected(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._collecting_since = time.thread_time()
        else:
            self._collection_s = max(self._collection_s, time.thread_time() - self._collecting_since)
