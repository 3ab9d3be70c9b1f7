"""The time budget for bulk work, such as delivering to thousands of subscribers or failing thousands of calls.

Such work is cut into pieces. Each component queues its pieces in its own `Slices`, and the system's `TimeBudget` serves
these queues round-robin, for about `SLICE_S` per event-loop iteration in total. Timers, sockets and lease renewals
therefore run in between, however many topics or grains have work. For a long loop, write a generator and `spread` it.

Work that callers run themselves, such as thousands of publishes in one `asyncio.gather`, is paced instead: each caller
checks `has_capacity`, and awaits `wait_for_capacity` if too many have started in this iteration.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from dbgrains.concurrency.tasks import settle
from dbgrains.concurrency.time_slice import SLICE_S
lazy from dbgrains.actor.system_base import SystemBase

BEGUN_MAX: Final = 100
"""Most callers that start in one event-loop iteration. Each typically takes 20 to 50 µs."""

BEGUN_MIN: Final = 10


class TimeBudget:
    """Runs the queued pieces of one actor system, for one time slice per event-loop iteration."""

    __slots__ = ("_ends_at", "_is_scheduled", "_stopwatch", "_system", "_waiting")

    def __init__(self, system: SystemBase) -> None:
        self._system = system
        self._stopwatch = system.stopwatch
        self._waiting: deque[Slices] = deque()
        """The queues that have work, each at most once."""
        self._is_scheduled = False
        self._ends_at = 0.0
        """The end of the current slice, in wall time. CPU time would be fairer, but costs as much to read as a
        delivery.
        """

    @property
    def is_over(self) -> bool:
        """True if the running piece should return."""
        return self._stopwatch() >= self._ends_at

    def begin(self, slices: Slices) -> None:
        """Start serving a queue that was empty."""
        self._waiting.append(slices)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._system.loop.call_soon(self._run)

    def move(self) -> None:
        """Drop all queued work, because the system has moved to a new event loop."""
        for slices in self._waiting:
            slices.pieces.clear()
            slices.is_waiting = False
        self._waiting.clear()
        self._is_scheduled = False

    def _run(self) -> None:
        """Run one piece from each queue in rotation, until all are empty or the time slice is used up."""
        waiting = self._waiting
        self._ends_at = self._stopwatch() + SLICE_S
        try:
            while waiting:
                slices = waiting.popleft()
                if not slices.pieces:  # it was closed while it waited
                    slices.is_waiting = False
                    continue
                # `is_waiting` stays set while the piece runs, so a piece that adds work cannot enqueue `slices` twice.
                piece = slices.pieces.popleft()
                try:
                    piece()
                finally:  # the event loop reports an exception, and the other pieces still run
                    slices.is_waiting = bool(slices.pieces)
                    if slices.is_waiting:
                        waiting.append(slices)
                if self._stopwatch() >= self._ends_at:
                    break
        finally:
            self._is_scheduled = bool(waiting)
            if waiting:
                self._system.loop.call_soon(self._run)


class Slices:
    """Keeps one component from blocking the event loop. Its bulk work is queued as `pieces`, short functions that run
    as time allows. Its callers are delayed if too many start in one event-loop iteration.
    """

    __slots__ = (
        "_budget",
        "_delayed_callers",
        "_in_order",
        "_spread_futures",
        "_started_count",
        "_system",
        "is_waiting",
        "pieces",
    )

    def __init__(self, budget: TimeBudget) -> None:
        self._system = budget._system
        self._budget = budget
        self.pieces: deque[Callable[[], object]] = deque()
        self.is_waiting = False
        """True while the time budget serves this queue."""
        self._spread_futures: dict[asyncio.Future[None], None] = {}
        """The futures of unfinished `spread` calls."""
        self._delayed_callers: deque[Callable[[], object]] = deque()
        """For each delayed caller, the function that lets it start. Oldest first."""
        self._started_count = 0
        """The number of callers that have started in this event-loop iteration."""
        self._in_order = 0
        """The number of callers of `wait_in_order` that have not resumed yet."""

    # --- pieces -------------------------------------------------------------------------------------------

    def add(self, piece: Callable[[], object]) -> None:
        """Queue `piece`. A piece that leaves work undone should add itself again."""
        self.pieces.append(piece)
        if not self.is_waiting:
            self.is_waiting = True
            self._budget.begin(self)

    def spread(self, work: Iterator[object]) -> asyncio.Future[None]:
        """Run a generator within the time budget. It may be suspended wherever it yields.

        The returned future is done when the generator has finished. `close` cancels it.
        """
        ended: asyncio.Future[None] = self._system.loop.create_future()
        self._spread_futures[ended] = None
        ended.add_done_callback(self._spread_futures.pop)

        def piece() -> None:
            if ended.done():
                return
            try:
                for _ in work:
                    if self.is_over:
                        self.add(piece)
                        return
            except Exception as error:  # noqa: BLE001  the future delivers it
                ended.set_exception(error)
            else:
                ended.set_result(None)

        self.add(piece)
        return ended

    @property
    def is_over(self) -> bool:
        """True if the running piece should return, because the time slice is used up."""
        return self._budget.is_over

    def close(self) -> None:
        """Drop the queued pieces, and release all waiting callers."""
        self.pieces.clear()
        for ended in list(self._spread_futures):
            ended.cancel()
        while self._delayed_callers:
            self._delayed_callers.popleft()()

    # --- callers ------------------------------------------------------------------------------------------

    def has_capacity(self) -> bool:
        """True if a caller may start in this event-loop iteration. If not, it must await `wait_for_capacity` first."""
        if self._system.loop.is_closed():
            return True  # the caller will find that the cluster has stopped
        if self._delayed_callers:
            return False
        self._count_caller()
        return self._started_count <= BEGUN_MAX

    def wait_for_capacity(self) -> asyncio.Future[None]:
        """Return a future that is done when the caller may start."""
        turn: asyncio.Future[None] = self._system.loop.create_future()
        self.let_in(partial(settle, turn))
        return turn

    async def wait_in_order(self) -> None:
        """Like `has_capacity` followed by `wait_for_capacity`, but strictly first in, first out.

        A released caller resumes only in the next iteration, so a new caller that checks `has_capacity` could overtake
        it.
        """
        if self._in_order or not self.has_capacity():
            self._in_order += 1
            try:
                await self.wait_for_capacity()
            finally:
                self._in_order -= 1

    def let_in(self, begin: Callable[[], object]) -> None:
        """Call `begin` when the caller may start. This is the callback form of `wait_for_capacity`."""
        self._delayed_callers.append(begin)
        self._count_caller()

    def _count_caller(self) -> None:
        if not self._started_count:
            self._system.loop.call_soon(self._next_iteration)
        self._started_count += 1

    def _next_iteration(self) -> None:
        """Release only as many callers as the workers can keep up with. More would time out in the ready queue."""
        self._started_count = 0
        spare_capacity = BEGUN_MAX - self._system.workers.ready_count
        release_max = max(spare_capacity, BEGUN_MIN)  # a long ready queue must not starve the callers
        for _ in range(min(len(self._delayed_callers), release_max)):
            self._count_caller()
            self._delayed_callers.popleft()()
