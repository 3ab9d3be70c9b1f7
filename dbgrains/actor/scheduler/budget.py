"""Slices: long work in short pieces, with one share of the event loop for all of it.

Work that takes more than a few milliseconds is cut into pieces, which are added to a line one at a time. Each part of
dbgrains has a line of its own and can close it, and `TimeBudget` serves them all in turns. In each iteration of the
event loop they get about `SLICE_S` of time together, however many topics or grains wait. So timers, connections and the
renewal of leases are served in between.

A loop over very many things is written as a generator that yields after each of them, or after a few: `spread`.

Work that its callers run themselves, such as thousands of publishes that `asyncio.gather` begins in one iteration, is
spread in the same way: each caller asks `has_room`, and awaits `room` if there is none.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from dbgrains.util.time_slice import SLICE_S

if TYPE_CHECKING:
    from dbgrains.actor.system import ActorSystem

BEGUN_MAX: Final = 100
"""Callers that begin in one iteration of the event loop. One takes 20 to 50 µs as a rule."""

BEGUN_MIN: Final = 10


class TimeBudget:
    """The time that the lines of one actor system have together in each iteration of its event loop."""

    __slots__ = ("_ends_at", "_is_running", "_is_scheduled", "_stopwatch", "_system", "_waiting")

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._stopwatch = system.stopwatch
        self._waiting: deque[Slices] = deque()
        """Lines in which something waits, each once."""
        self._is_scheduled = False
        self._is_running = False
        self._ends_at = 0.0
        """End of the present slice, by the stopwatch. Processor time would be fairer while others have the
        processor, but reading it takes as long as a delivery."""

    @property
    def has_time(self) -> bool:
        """True if a piece runs now, and may do more."""
        return self._is_running and self._stopwatch() < self._ends_at

    @property
    def is_over(self) -> bool:
        """True if the present piece should end."""
        return self._stopwatch() >= self._ends_at

    def begin(self, slices: Slices) -> None:
        """Serve a line in which nothing has waited."""
        self._waiting.append(slices)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._system.loop.call_soon(self._run)

    def move(self) -> None:
        """Go on in another event loop. What waited in the one before has ended with it."""
        for slices in self._waiting:
            slices.line.clear()
            slices.is_waiting = False
        self._waiting.clear()
        self._is_scheduled = self._is_running = False

    def _run(self) -> None:
        waiting = self._waiting
        self._ends_at = self._stopwatch() + SLICE_S
        self._is_running = True
        try:
            while waiting:
                slices = waiting.popleft()
                if slices.line:
                    piece = slices.line.popleft()
                    try:
                        piece()
                    finally:  # a piece that raises is reported by the event loop, and the others go on
                        slices.is_waiting = bool(slices.line)
                        if slices.is_waiting:
                            waiting.append(slices)
                    if self._stopwatch() >= self._ends_at:
                        break
                else:
                    slices.is_waiting = False
        finally:
            self._is_running = False
            self._is_scheduled = bool(waiting)
            if waiting:
                self._system.loop.call_soon(self._run)


class Slices:
    """A line, and the callers that take turns to begin."""

    __slots__ = ("_begun", "_callers", "_in_order", "_share", "_spread", "_system", "is_waiting", "line")

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._share = system.time_budget
        self.line: deque[Callable[[], object]] = deque()
        self.is_waiting = False
        """The share serves this line."""
        self._spread: dict[asyncio.Future[None], None] = {}
        """Ends of generators that run in pieces."""
        self._callers: deque[Callable[[], object]] = deque()
        self._begun = 0
        """Callers that have begun in this iteration of the event loop."""
        self._in_order = 0
        """Callers of `room_in_order` that have not gone on yet."""

    # --- pieces -------------------------------------------------------------------------------------------

    def add(self, piece: Callable[[], object]) -> None:
        """Run `piece` when its turn comes. One that leaves something to do adds itself again."""
        self.line.append(piece)
        if not self.is_waiting:
            self.is_waiting = True
            self._share.begin(self)

    def spread(self, work: Iterator[object]) -> asyncio.Future[None]:
        """Run a generator in as many pieces as it takes: one may end wherever the generator yields.

        The future is done when the generator has ended. `close` cancels it.
        """
        ended: asyncio.Future[None] = self._system.loop.create_future()
        self._spread[ended] = None
        ended.add_done_callback(self._spread.pop)

        def piece() -> None:
            if ended.done():
                return
            try:
                for _ in work:
                    if self.is_over:
                        self.add(piece)
                        return
            except Exception as error:  # noqa: BLE001  the caller decides about it
                ended.set_exception(error)
            else:
                ended.set_result(None)

        self.add(piece)
        return ended

    @property
    def has_time(self) -> bool:
        return self._share.has_time

    @property
    def is_over(self) -> bool:
        """True if the present piece should end, because the event loop has other things to do."""
        return self._share.is_over

    def close(self) -> None:
        """Drop the pieces that wait, and let all callers begin."""
        self.line.clear()
        for ended in list(self._spread):
            ended.cancel()
        while self._callers:
            self._callers.popleft()()

    # --- callers ------------------------------------------------------------------------------------------

    def has_room(self) -> bool:
        """True if a caller may begin in this iteration of the event loop. Otherwise it awaits `room` first."""
        if self._system.loop.is_closed():
            return True  # the caller finds out by itself that the cluster has stopped
        if self._callers:
            return False
        self._count()
        return self._begun <= BEGUN_MAX

    def room(self) -> asyncio.Future[None]:
        """Return a future that is done when it is the caller's turn."""
        turn: asyncio.Future[None] = self._system.loop.create_future()
        self.let_in(partial(_end_wait, turn))
        return turn

    async def room_in_order(self) -> None:
        """Wait for room if there is none, and behind all that wait here. A caller that was let in goes on only in the
        next iteration of the event loop, so one that asks `has_room` meanwhile would overtake it."""
        if self._in_order or not self.has_room():
            self._in_order += 1
            try:
                await self.room()
            finally:
                self._in_order -= 1

    def let_in(self, begin: Callable[[], object]) -> None:
        """Call `begin` when it is the caller's turn: `room` for code that is no coroutine."""
        self._callers.append(begin)
        self._count()

    def _count(self) -> None:
        if not self._begun:
            self._system.loop.call_soon(self._next_iteration)
        self._begun += 1

    def _next_iteration(self) -> None:
        """Let in as many callers as the workers keep up with: more would only wait there, and run out of time."""
        self._begun = 0
        for _ in range(min(len(self._callers), max(BEGUN_MAX - self._system.workers.ready_count, BEGUN_MIN))):
            self._count()
            self._callers.popleft()()


def _end_wait(turn: asyncio.Future[None]) -> None:
    if not turn.done():
        turn.set_result(None)
