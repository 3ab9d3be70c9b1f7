"""Makes a cancelled `asyncio.gather` behave as a cancelled step does: it waits, and it returns a success.

In plain asyncio it raises as soon as one branch is cancelled. The method would then compensate while another branch
is still charging a card. It also discards the results if every branch succeeds.

asyncio has no hook for this, so `WorkflowLoop` intercepts the callback that reports each branch's end to its `gather`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from dbgrains.workflows.replay import cpython
from dbgrains.workflows.replay.cpython import Future


class _Cancelled(NamedTuple):
    running: set[Future]
    unreported: list[Future]


class Branches:
    """Delays the end of a cancelled `gather` until all its branches have ended, so that none outlives it."""

    def __init__(self) -> None:
        self.absorbing: WeakSet[Future] = WeakSet()
        """The tasks and gathers in which a step has absorbed a cancellation that has not been repeated."""
        self.has_orphans = False
        """True once a `gather` has failed while some of its branches were running."""
        self._cancelled: WeakKeyDictionary[Future, _Cancelled] = WeakKeyDictionary()

    def report_end(self, gather: Future, report: Callable[[Future], object], branch: Future) -> None:
        """Call `report(branch)`. If `gather` is cancelled, delay that until all of its branches have ended."""
        branches = cpython.branches_of(gather)
        cancelled = self._cancelled.get(gather)
        is_delay_over = cancelled is not None and not cancelled.running
        if not cpython.is_cancel_requested(gather) or is_delay_over:
            was_done = gather.done()
            report(branch)
            self.has_orphans |= gather.done() and not was_done and not all(one.done() for one in branches)
            return
        if cancelled is None:
            cancelled = self._cancelled[gather] = _Cancelled({one for one in branches if not one.done()}, [])
        cancelled.running.discard(branch)
        cancelled.unreported.append(branch)
        if cancelled.running:
            return
        if any(one in self.absorbing for one in branches) and not any(map(ended_by_cancellation, branches)):
            # No branch was interrupted, so `gather` must return their results. The task that awaits it finds it in
            # `absorbing`, and repeats the cancellation.
            cpython.withdraw_cancel_request(gather)
            self.absorbing.add(gather)
        for one in cancelled.unreported:
            report(one)
        cancelled.unreported.clear()


def ended_by_cancellation(branch: Future) -> bool:
    return branch.cancelled() or isinstance(branch.exception(), asyncio.CancelledError)  # as in a nested `gather`
