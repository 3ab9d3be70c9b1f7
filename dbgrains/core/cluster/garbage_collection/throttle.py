"""Throttle: postpones garbage collections that find nothing, and times all collections of the process."""

import gc
import os
import threading
import time
from collections import deque
from typing import Final
from weakref import WeakSet

from dbgrains.core.cluster.garbage_collection import rules
from dbgrains.core.cluster.garbage_collection.callbacks import Stopwatch, ThreadCallback

TICKS_MISSING_S: Final = 5.0
"""After this long without a tick, no event loop is assumed to run, and collections are no longer postponed."""


class Throttle:
    """Postpones Python's next garbage collection after one in a member's thread has freed little. It raises the first
    value of `gc.set_threshold`, and the members' periodic `tick` restores it.

    Python still starts every collection and chooses its generation, so `gc.disable()` applies, and an idle process does
    not collect. Thresholds other than Python's defaults are the application's, and are never changed.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._members: WeakSet[object] = WeakSet()
        self._default: rules.Thresholds | None = None
        """The thresholds to restore, once they have been raised."""
        self._ticked_at = 0.0
        self._postponed_until = 0.0
        self._started_s = 0.0
        """The CPU time of the collecting thread when the latest collection started."""
        self._young_durations_s = deque([0.0], maxlen=3)
        """The CPU time of the latest collections of generation 0, which determines how long to postpone the next."""
        self._stopwatch = Stopwatch()
        self._in_member_threads = ThreadCallback()
        """The entry in `gc.callbacks` that calls `_on_collection`, but only in threads that run a member."""

    def add(self, member: object) -> None:
        """Call this in the thread of the member's event loop."""
        with self._lock:
            self._members.add(member)
            self._in_member_threads.function = self._on_collection
            if self._in_member_threads not in gc.callbacks:
                gc.callbacks.extend((self._stopwatch.callback, self._in_member_threads))
        self.tick()

    def remove(self, member: object) -> None:
        """After the last member, the collector is as it was before the first."""
        with self._lock:
            self._members.discard(member)
            if not self._members:
                self._detach()

    def after_fork(self) -> None:
        """The members of the parent process do not run in its child, and their threads may have held the locks."""
        self._members.clear()
        self._detach()
        self._lock, self._stopwatch = threading.Lock(), Stopwatch()

    def tick(self) -> None:
        """Allow the next collection, if it has been postponed for long enough."""
        self._ticked_at = time.monotonic()
        if self._ticked_at >= self._postponed_until:
            self._restore()

    def collecting_s(self) -> float:
        """The total duration of the collections while members ran, including one in progress."""
        return self._stopwatch.total_s()

    def has_application_settings(self) -> bool:
        """True if the application has disabled the collector, or has set its own thresholds."""
        return not gc.isenabled() or self._default_thresholds() is None

    def _default_thresholds(self) -> rules.Thresholds | None:
        """Python's thresholds, even while they are raised. None if the application has set its own."""
        found = gc.get_threshold()
        if self._default is not None and found == rules.thresholds_after(self._default, collected=0):
            return self._default
        return found if found == rules.DEFAULT_THRESHOLDS else None

    def _restore(self) -> None:
        if gc.get_threshold()[0] == rules.RAISED_THRESHOLD and (default := self._default_thresholds()) is not None:
            gc.set_threshold(*default)

    def _detach(self) -> None:
        for callback in (self._stopwatch.callback, self._in_member_threads):
            if callback in gc.callbacks:
                gc.callbacks.remove(callback)
        self._in_member_threads = ThreadCallback()
        self._stopwatch.callback("stop", {})  # another thread may be collecting
        self._restore()

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        """The `gc.callbacks` hook: time a collection, and postpone the next one if this one has freed little.

        It runs between any two instructions, so it must not take a lock, log or use the event loop.
        """
        if phase == "start":
            self._started_s = time.thread_time()
            return
        if info["generation"] == 0:
            self._young_durations_s.append(time.thread_time() - self._started_s)
        if (default := self._default_thresholds()) is None:
            return  # the application has set its own thresholds
        self._default = default
        self._postponed_until = time.monotonic() + rules.postponement_s(self._young_durations_s)
        gc.set_threshold(*rules.thresholds_after(default, info["collected"]))
        # Only a member's tick lowers a raised threshold, so undo the change if none is ticking. Checked last, because
        # another thread may remove the last member at any time.
        if not self._members or time.monotonic() - self._ticked_at > TICKS_MISSING_S:
            self._restore()


throttle: Final = Throttle()
"""A singleton, because a process has one collector."""

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=throttle.after_fork)
