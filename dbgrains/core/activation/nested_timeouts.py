"""Load shedding for a method that overloads other grains.

Their member must not shed nested calls, because that would fail a method halfway. So the calling member limits how many
turns of the method run at once. It cannot see the queue in which their calls wait, and infers it from its own turns:

1. The method is *overloaded* if it only fails, after nested timeouts, in several grains and for several receivers. One
   slow or dead grain is then not the cause. This says nothing about callers that have much more time than those had.
2. Its running turns are the queue. A shared queue is served in order, so a turn that a later one has overtaken waits
   for something else, and does not count.
3. By Little's law, a new turn ends within a time `t` if the queue is shorter than the number of turns that have ended
   within the last `t`. Each turn that ends early raises that limit, so it grows exponentially once the load is gone.
4. An outage looks the same at first, and its callers would be served when it ends. So until a turn has succeeded again,
   those over the limit only wait. Then they all start, and turns are shed only if the failures return.

Nothing is measured until a turn fails after a nested timeout.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from dbgrains.core.activation.shedding import HOLD_S, INTERVAL_S, LENGTH_MIN, MISSES_MIN, is_sheddable, shed

if TYPE_CHECKING:
    from dbgrains.core.activation.turns.turn import Turn
    from dbgrains.core.grains.method import GrainMethod
    from dbgrains.errors import OverloadedError

STREAK_S: Final = 2 * INTERVAL_S
"""Failures must continue for this long. Those of one instant may come from a pause of a process."""

SIMILAR: Final = 2.0
"""Two timeouts within this factor count as alike."""

IN_TIME: Final = 0.75
"""Between misses, a success must take at most this fraction of their time. A few turns just make it in any overload."""

SUCCESSES_MAX: Final = 10_000
"""The successes that are remembered, and so the highest limit on a method's turns."""


class Miss(NamedTuple):
    """A turn that has failed after a nested timeout."""

    identity: str
    receiver: object
    took_s: float
    had_s: float
    """The time that its caller had left at its start. It exceeds `took_s` if the nested call has its own timeout."""


class TurnLimit:
    """Decides whether another turn of one method may start."""

    def __init__(self, now: float) -> None:
        self.until = now + HOLD_S
        """The limit is discarded at this time, unless the overload continues."""
        self._queue = OrderedDict[object, None]()
        self._longest = 0
        """The greatest length of the queue since the last series of misses."""
        self._succeeded_at = deque[float](maxlen=SUCCESSES_MAX)
        self._fastest_s = inf
        self._misses = deque[Miss](maxlen=MISSES_MIN)
        """The latest since the last success. They differ in both their grains and their receivers."""
        self._missing_since = self._missed_at = now
        self._took_s = self._had_s = 0.0
        """The longest times that a whole series of misses has reached. Zero unless the method is overloaded."""
        self.may_be_outage = True
        self.waiting: dict[object, asyncio.Event] = {}
        """The turns that wait for the end of a possible outage. Each waits no longer than its caller."""

    def try_reject(self, now: float, left_s: float) -> bool:
        """True if a turn with `left_s` until its deadline must not start."""
        if len(self._queue) < LENGTH_MIN or not 0 < left_s <= SIMILAR * self._had_s:
            return False
        # Halfway between the method's own duration and its timeout: a slow method must not limit itself.
        accepted_s = (min(self._fastest_s, self._took_s) + self._took_s) / 2
        while self._succeeded_at and self._succeeded_at[0] < now - accepted_s:
            self._succeeded_at.popleft()
        if len(self._queue) * max(left_s, self._took_s) < len(self._succeeded_at) * left_s:
            return False
        if SIMILAR * left_s >= self._took_s:  # an impatient caller must not prolong the limit for the others
            self.until = now + HOLD_S
        return True

    def started(self, turn: object, now: float) -> None:
        self._queue[turn] = None
        if self._had_s and len(self._queue) > self._longest:  # a growing queue will soon need the limit again
            self._longest, self.until = len(self._queue), now + HOLD_S

    async def wait_for_start(self, turn: object, left_s: float) -> bool:
        """True if the turn may start, and False if its time is up."""
        may_start = self.waiting[turn] = asyncio.Event()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await may_start.wait()
        finally:
            self.waiting.pop(turn, None)
        return may_start.is_set()

    def _start_waiting(self, turn: object) -> None:
        self._queue[turn] = None
        self.waiting.pop(turn).set()

    def _end_outage(self, now: float) -> None:
        self.may_be_outage = False
        self.until = now + SIMILAR * self._had_s + HOLD_S  # long enough for an overload to show again
        self._took_s = self._had_s = 0.0
        self._misses.clear()
        for turn in list(self.waiting):
            self._start_waiting(turn)

    def succeeded(self, turn: object, now: float, took_s: float, *, is_fallback: bool) -> None:
        if self.may_be_outage and self._had_s:
            self._end_outage(now)
        is_between_misses = self._misses and now - self._missed_at < STREAK_S
        if is_between_misses and not is_fallback and took_s > IN_TIME * max(one.took_s for one in self._misses):
            self.remove(turn)
            return
        while turn in self._queue:
            self._queue.popitem(last=False)
        self._succeeded_at.append(now)
        self._fastest_s = min(self._fastest_s, took_s)
        self._misses.clear()

    def remove(self, turn: object) -> None:
        """End a turn without a success. It overtakes nothing: an error may come before it has reached the queue."""
        self._queue.pop(turn, None)
        if self.waiting and len(self._queue) < LENGTH_MIN:
            self._start_waiting(next(reversed(self.waiting)))  # the newest has the most time to see the outage end

    def missed(self, miss: Miss, now: float) -> None:
        if not self._misses:
            self._missing_since = now
        self._missed_at = now
        others = [one for one in self._misses if one.identity != miss.identity and one.receiver != miss.receiver]
        self._misses = deque([*others, miss], maxlen=MISSES_MIN)
        if len(self._misses) == MISSES_MIN and now - self._missing_since >= STREAK_S:
            self._took_s = max(self._took_s, min(one.took_s for one in self._misses))
            self._had_s = max(self._had_s, min(one.had_s for one in self._misses))
            self._longest, self.until = 0, now + HOLD_S


async def admit_turn(turn: Turn, method: GrainMethod) -> OverloadedError | None:
    """Count a turn that is about to start, or return the error that sheds it."""
    cell = turn.cell
    now = cell._system.now()
    if (limit := _current_limit(turn, now)) is None:
        return None
    deadline = turn.waits_until
    may_shed = is_sheddable(method, turn._sender, turn.headers)
    if deadline is not None and may_shed and limit.try_reject(now, deadline - now):
        if limit.may_be_outage and await limit.wait_for_start(turn, deadline - now):
            return None
        return shed(cell.hosted, method.of(cell.identity), "the grains that it calls are overloaded or unavailable")
    limit.started(turn, now)
    return None


def record_failed_turn(turn: Turn) -> None:
    """Call this before the caller gets the error, because its deadline is unknown afterwards."""
    now = turn.cell._system.now()
    limit = _current_limit(turn, now)
    if limit is not None:
        limit.remove(turn)
    if turn.timed_out_on is None or (deadline := turn.waits_until) is None:
        return
    if limit is None:
        limit = turn.cell.hosted.turn_limits[turn.method] = TurnLimit(now)
    began_at = _start_of(turn)
    limit.missed(Miss(turn.cell.identity, turn.timed_out_on, now - began_at, max(now, deadline) - began_at), now)


def record_returned_turn(turn: Turn) -> None:
    """A turn that has caught a nested timeout and returned a fallback counts as a success."""
    now = turn.cell._system.now()
    if (limit := _current_limit(turn, now)) is not None:
        limit.succeeded(turn, now, now - _start_of(turn), is_fallback=turn.timed_out_on is not None)


def _start_of(turn: Turn) -> float:
    return turn.cell.last_used if turn is turn.cell._mailbox_turn else turn.began_at


def _current_limit(turn: Turn, now: float) -> TurnLimit | None:
    limits = turn.cell.hosted.turn_limits
    for method in [method for method, limit in limits.items() if limit.until <= now and not limit.waiting]:
        del limits[method]
    return limits.get(turn.method)
