"""Notices that the caller of a queued or running request has gone.

A caller can be cancelled, time out, disconnect or be garbage collected, and its retries can join the same run. There is
no single event to wait for, so whatever holds a request registers a check here: a backlogged mailbox, a `@cancellable`
method, or a draining activation. The caller's own side of a deadline is in `actor/future.py`.
"""

from collections.abc import Callable

from dbgrains.actor.scheduler.budget import Slices, TimeBudget
lazy from dbgrains.actor.system_base import SystemBase


class CallerSweep:
    """Runs the checks of one actor system within its time budget. Checks with the same interval share one timer."""

    def __init__(self, system: SystemBase, budget: TimeBudget) -> None:
        self._system = system
        self._slices = Slices(budget)
        self._checks: dict[float, dict[Callable[[], None], None]] = {}

    def add(self, check: Callable[[], None], within_s: float) -> None:
        """Call `check` once, within `within_s`. A check that must keep watching adds itself again."""
        if within_s not in self._checks:
            self._checks[within_s] = {}
            self._system.loop.call_later(within_s, self._sweep, within_s)
        self._checks[within_s][check] = None

    def _sweep(self, within_s: float) -> None:
        for check in self._checks.pop(within_s):
            self._slices.add(check)
