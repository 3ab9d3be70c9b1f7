"""Makes a cancelled `asyncio.gather` behave as a cancelled step does: it waits, and it returns a success.

In plain asyncio it raises as soon as one branch is cancelled. The method would then compensate while another branch
is still charging a card. It also discards the results if every branch succeeds.

asyncio has no hook for this, so `WorkflowLoop` intercepts the callback that reports each branch's end to its `gather`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import FunctionType
from typing import NamedTuple
from weakref import WeakKeyDictionary, WeakSet

Future = asyncio.Future[object]


class Gather(Future):
    """For type checkers: the private class of the future that `asyncio.gather` returns."""

    _children: list[Future]
    _cancel_requested: bool


def gather_of(callback: object) -> Gather | None:
    """The `gather` to which this callback reports the end of a branch. None for any other callback."""
    if not isinstance(callback, FunctionType) or callback.__qualname__ != "gather.<locals>._done_callback":
        return None
    cells = dict(zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True))
    gather: Gather | None = cells["outer"].cell_contents
    return gather


class _Cancelled(NamedTuple):
    running: set[Future]
    unreported: list[Future]


class Branches:
    """Delays the end of a cancelled `gather` until all its branches have ended, so that none outlives it."""

    def __init__(self) -> None:
        self.absorbing = WeakSet[Future]()
        """The tasks and gathers in which a step has absorbed a cancellation that has not been repeated."""
        self.has_orphans = False
        """True once a `gather` has failed while some of its branches were running."""
        self._cancelled = WeakKeyDictionary[Future, _Cancelled]()

    def report_end(self, gather: Gather, report: Callable[[Future], object], branch: Future) -> None:
        """Call `report(branch)`. If `gather` is cancelled, delay that until all of its branches have ended."""
        branches = gather._children
        cancelled = self._cancelled.get(gather)
        is_delay_over = cancelled is not None and not cancelled.running
        if not gather._cancel_requested or is_delay_over:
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
            gather._cancel_requested = False
            self.absorbing.add(gather)
        for one in cancelled.unreported:
            report(one)
        cancelled.unreported.clear()


def ended_by_cancellation(branch: Future) -> bool:
    return branch.cancelled() or isinstance(branch.exception(), asyncio.CancelledError)  # as in a nested `gather`
