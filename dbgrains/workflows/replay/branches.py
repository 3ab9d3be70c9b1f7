"""Makes a cancelled `asyncio.gather` behave as a cancelled step does: it waits, and it returns a success.

In plain asyncio it raises as soon as one branch is cancelled. The method would then compensate while another branch
is still charging a card. It also discards the results if every branch succeeds.

asyncio has no hook for this, so `WorkflowLoop` intercepts the callback that reports each branch's end to its `gather`.
"""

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
    """Delays the end of a cancelled `gather` until all its branches have ended, so that none outlives it. A branch with
    a running step *defers* the cancellation: it finishes the step, and the cancellation is redelivered later.
    """

    def __init__(self) -> None:
        self.deferring_cancellation: WeakSet[Future] = WeakSet()
        """The tasks and gathers in which a step has deferred a cancellation that has not been redelivered yet."""
        self.has_orphans = False
        """True once a `gather` has failed while some of its branches were running."""
        self._cancelled: WeakKeyDictionary[Future, _Cancelled] = WeakKeyDictionary()

    def report_end(self, gather: Future, report: Callable[[Future], object], branch: Future) -> None:
        """Notify `gather` that `branch` has ended, by calling asyncio's own callback, `report`.

        A cancelled `gather` is notified only after its last branch. Otherwise it would raise at the first cancelled
        one, and the workflow could start a refund while another branch is still charging the card.
        """
        cancelled = self._cancelled.get(gather)
        # asyncio runs callbacks a little later, so a branch's may arrive after all branches were seen to be done.
        is_delay_over = cancelled is not None and not cancelled.running
        if cpython.is_cancel_requested(gather) and not is_delay_over:
            self._report_after_last_branch(gather, report, branch)
            return
        was_done = gather.done()
        report(branch)
        if gather.done() and not was_done:
            # A failed branch ends `gather` early. The others then keep running, which deserves a warning.
            self.has_orphans |= not all(branch.done() for branch in cpython.branches_of(gather))

    def _report_after_last_branch(self, gather: Future, report: Callable[[Future], object], branch: Future) -> None:
        """Collect the ended branches of a cancelled `gather`, and report them together once none is running.

        For example, `gather(charge, reserve)` is cancelled while both steps run, and both succeed. asyncio would
        discard their results and raise. Here the workflow gets the results, so that it can undo the steps, and is
        cancelled afterwards.
        """
        branches = cpython.branches_of(gather)
        if (cancelled := self._cancelled.get(gather)) is None:
            cancelled = self._cancelled[gather] = _Cancelled({branch for branch in branches if not branch.done()}, [])
        cancelled.running.discard(branch)
        cancelled.unreported.append(branch)
        if cancelled.running:
            return
        is_deferred = any(branch in self.deferring_cancellation for branch in branches)
        if is_deferred and not any(map(_ended_by_cancellation, branches)):
            # No branch was interrupted, so make `gather` end as if it had never been cancelled. The cancellation is not
            # lost: a task that has awaited a member of `deferring_cancellation` cancels itself again afterwards.
            cpython.withdraw_cancel_request(gather)
            self.deferring_cancellation.add(gather)
        for unreported in cancelled.unreported:
            report(unreported)
        cancelled.unreported.clear()


def _ended_by_cancellation(branch: Future) -> bool:
    return branch.cancelled() or isinstance(branch.exception(), asyncio.CancelledError)  # as in a nested `gather`
