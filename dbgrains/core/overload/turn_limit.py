"""TurnLimit: how many turns of a method may run while its calls time out. `nested_timeouts.py` explains the rule."""

import asyncio
from collections import OrderedDict, deque
from math import inf
from typing import Final, NamedTuple

from dbgrains.concurrency.periodic import wait_for_event
from dbgrains.core.overload.shedding import HOLD_S, INTERVAL_S, LENGTH_MIN, MISSES_MIN

STREAK_S: Final = 2 * INTERVAL_S
"""Failures must continue for this long. Those of one instant may come from a pause of a process."""

SIMILAR_FACTOR: Final = 2.0
"""Two timeouts within this factor count as alike."""

CLEAR_SUCCESS_SHARE: Final = 0.75
"""While other turns time out, a success must take at most this fraction of their duration to count."""

SUCCESSES_MAX: Final = 10_000
"""The successes that are remembered, and so the highest limit on a method's turns."""


class TimedOutTurn(NamedTuple):
    """A turn that has failed after a nested timeout."""

    identity: str
    receiver: object
    duration_s: float
    budget_s: float
    """The time that its caller had left at its start. More than `duration_s` if the nested call has its own timeout."""


class TurnLimit:
    """A concurrency limit for one method whose calls to other grains time out.

    Its running turns count as a FIFO *queue* at the grains that they call. After a streak of timeouts the method is
    *overloaded*, and a new turn may start only if recent throughput shows that the queue will clear in time.
    """

    def __init__(self, now: float) -> None:
        self.expires_at = now + HOLD_S
        """The limit is discarded at this time, unless the overload continues."""
        self._queue = OrderedDict[object, None]()
        """The running turns, oldest first."""
        self._peak_length = 0
        """The greatest length of the queue since the last streak of timeouts."""

        # Successful turns show the throughput.
        self._success_times = deque[float](maxlen=SUCCESSES_MAX)
        self._fastest_success_s = inf

        # A *streak* is `MISSES_MIN` timeouts, of different grains and receivers, without a success between them.
        self._timeouts = deque[TimedOutTurn](maxlen=MISSES_MIN)
        self._first_timeout_at = self._last_timeout_at = now
        self._fails_after_s = 0.0
        """How long the turns of a streak ran before they failed. Zero unless the method is overloaded."""
        self._failing_budget_s = 0.0
        """How much time their callers had allowed. Zero unless the method is overloaded."""

        self.may_be_outage = True
        """True until a turn succeeds after a streak. Until then, the called grains may be down, not overloaded."""
        self.waiting: dict[object, asyncio.Event] = {}
        """The turns that wait for the end of a possible outage. Each waits no longer than its caller."""

    def try_reject(self, now: float, left_s: float) -> bool:
        """True if a new turn would probably time out behind the running ones. Its caller waits for another `left_s`.

        For example, turns have been failing after 1 s, and 50 have succeeded recently. A caller with 1 s left
        is then rejected if 50 turns are running, and a caller with 0.5 s if 25 are. A rejection prolongs the limit.
        """
        if len(self._queue) < LENGTH_MIN:  # keep a few turns running, to notice when the overload ends
            return False
        # The timeouts predict nothing for a caller that has far more time than the failed callers had.
        is_like_failed_callers = 0 < left_s <= SIMILAR_FACTOR * self._failing_budget_s
        if not is_like_failed_callers:
            return False

        # Little's law: the queue clears in time if it is shorter than the number of turns that succeed in that time.
        time_share = left_s / max(left_s, self._fails_after_s)
        length_max = self._count_recent_successes(now) * time_share
        if len(self._queue) < length_max:
            return False

        is_impatient = SIMILAR_FACTOR * left_s < self._fails_after_s
        if not is_impatient:  # a caller with an unusually short timeout must not prolong the limit for the others
            self.expires_at = now + HOLD_S
        return True

    def _count_recent_successes(self, now: float) -> int:
        """Count the turns that have succeeded within the time that a new turn should take, and discard older ones."""
        # Halfway between the method's own duration and its timeout: a slow method must not limit itself.
        target_s = (min(self._fastest_success_s, self._fails_after_s) + self._fails_after_s) / 2
        while self._success_times and self._success_times[0] < now - target_s:
            self._success_times.popleft()
        return len(self._success_times)

    @property
    def _is_overloaded(self) -> bool:
        return self._failing_budget_s != 0

    def started(self, turn: object, now: float) -> None:
        self._queue[turn] = None
        if self._is_overloaded and len(self._queue) > self._peak_length:
            self._peak_length = len(self._queue)
            self.expires_at = now + HOLD_S  # a growing queue will soon need the limit again

    async def wait_for_start(self, turn: object, left_s: float) -> bool:
        """Delay a turn during a possible outage. Returns True if it may start, and False if its time is up."""
        may_start = self.waiting[turn] = asyncio.Event()
        try:
            await wait_for_event(may_start, left_s)
        finally:
            self.waiting.pop(turn, None)
        return may_start.is_set()

    def _start_delayed(self, turn: object) -> None:
        self._queue[turn] = None
        self.waiting.pop(turn).set()

    def _end_outage(self, now: float) -> None:
        """Start all delayed turns, and lift the limit. If the timeouts return, they are treated as an overload."""
        self.may_be_outage = False
        self.expires_at = now + SIMILAR_FACTOR * self._failing_budget_s + HOLD_S  # time for an overload to show again
        self._fails_after_s = self._failing_budget_s = 0.0
        self._timeouts.clear()
        for turn in list(self.waiting):
            self._start_delayed(turn)

    def succeeded(self, turn: object, now: float, duration_s: float, *, is_fallback: bool) -> None:
        """Record a turn that has returned. That raises the limit, and ends the current streak of timeouts.

        `is_fallback` is True if the turn has caught a timeout, and returned a result anyway.
        """
        # An outage of the called grains looks like an overload, so turns over the limit are at first only delayed.
        # The first success suggests that the outage is over, and starts them all.
        if self.may_be_outage and self._is_overloaded:
            self._end_outage(now)
        # In any overload, a few turns finish just before their timeout. That is no sign of recovery.
        if not is_fallback and self._has_barely_succeeded(now, duration_s):
            self.remove(turn)
            return
        # Also remove the turns that started earlier. In a FIFO queue they would have ended first, so they must be
        # waiting for something else.
        while turn in self._queue:
            self._queue.popitem(last=False)
        self._success_times.append(now)
        self._fastest_success_s = min(self._fastest_success_s, duration_s)
        self._timeouts.clear()

    def _has_barely_succeeded(self, now: float, duration_s: float) -> bool:
        """True if other turns have just timed out, and a turn that ran for `duration_s` took nearly as long."""
        if not self._timeouts or now - self._last_timeout_at >= STREAK_S:
            return False
        return duration_s > CLEAR_SUCCESS_SHARE * max(failed.duration_s for failed in self._timeouts)

    def remove(self, turn: object) -> None:
        """End a turn without a success. It overtakes nothing: an error may come before it has reached the queue."""
        self._queue.pop(turn, None)
        if self.waiting and len(self._queue) < LENGTH_MIN:
            self._start_delayed(next(reversed(self.waiting)))  # the newest has the most time to see the outage end

    def timed_out(self, turn: TimedOutTurn, now: float) -> None:
        """Add a failed turn to the streak. Once the streak is long enough, the method counts as overloaded."""
        if not self._timeouts:
            self._first_timeout_at = now
        self._last_timeout_at = now
        # Keep one timeout per grain and per receiver, so that a single slow or dead grain cannot cause a streak.
        others = [
            failed for failed in self._timeouts if failed.identity != turn.identity and failed.receiver != turn.receiver
        ]
        self._timeouts = deque([*others, turn], maxlen=MISSES_MIN)
        if len(self._timeouts) == MISSES_MIN and now - self._first_timeout_at >= STREAK_S:
            # Use the times that every turn of the streak has reached, so that one outlier cannot raise them.
            self._fails_after_s = max(self._fails_after_s, min(failed.duration_s for failed in self._timeouts))
            self._failing_budget_s = max(self._failing_budget_s, min(failed.budget_s for failed in self._timeouts))
            self._peak_length, self.expires_at = 0, now + HOLD_S
