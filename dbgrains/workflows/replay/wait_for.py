"""Makes a cancelled `asyncio.wait_for` on Python 3.11 return the result of its step, as later versions do.

On 3.11 it runs its argument in a task, and awaits a separate future, the *waiter*. Once that is cancelled, it discards
the task's result. So `WorkflowLoop` gives it a waiter that passes the cancellation to the task, and ends with it.
"""

from __future__ import annotations

from types import FrameType
from typing import TYPE_CHECKING

from dbgrains.workflows.replay import cpython
from dbgrains.workflows.replay.branches import ended_by_cancellation
from dbgrains.workflows.replay.cpython import Future

if TYPE_CHECKING:
    from dbgrains.workflows.replay.loop import WorkflowLoop
    from dbgrains.workflows.replay.shields import Shield


class Waiter(Future):
    """Replaces the future on which `asyncio.wait_for` of Python 3.11 sleeps while its task runs. If `wait_for` is
    cancelled, this future cancels that task instead, and then ends as the task does. A task with a running step
    *defers* the cancellation and returns, so its result is not lost.
    """

    def __init__(self, caller: FrameType, loop: WorkflowLoop, place: Shield) -> None:
        super().__init__()
        self._caller, self._branches = caller, loop.branches
        self._workflow_loop, self._place = loop, place
        self._has_expired = cpython.has_wait_for_expired(caller)
        self._is_cancelling = False

    def cancel(self, msg: object = None) -> bool:
        if self.done():
            return False
        self._is_cancelling = True
        if not self._awaited.cancel(msg):  # it has just ended
            self._branches.deferring_cancellation.add(self)
        return True

    def set_result(self, result: object, /) -> None:
        """asyncio calls this to wake `wait_for`: when its task ends, and when its time is up."""
        if not self._is_cancelling:
            super().set_result(result)
        elif self._awaited.done():
            self._end_like_task(result)
        else:
            # The time is up, but the cancelled task still runs, so keep waiting. If `wait_for` is in a cleanup block,
            # the task is shielded from all cancellations except those of that block. So cancel it on its behalf.
            self._has_expired = True
            self._workflow_loop.cancel_from(self._place, self._awaited)

    def _end_like_task(self, result: object) -> None:
        """End a cancelled `wait_for`, now that its task (`_awaited`) has ended.

        If `wait_for` ends with the task's outcome or a TimeoutError, its caller has not seen the cancellation. So that
        it is not lost, this future joins the set `deferring`. The calling task checks that set when this future is
        done, and then cancels itself again later.
        """
        deferring = self._branches.deferring_cancellation
        if not ended_by_cancellation(self._awaited):
            if self._awaited in deferring:  # a step has deferred it; otherwise the task's own code has caught it
                deferring.add(self)
            super().set_result(result)
        elif self._has_expired_in_cleanup():
            # As in `finally: await wait_for(refund(), 5)`, if the 5 s pass while the run is being cancelled. The block
            # gets its TimeoutError, so that it can handle that and finish the cleanup.
            deferring.add(self)
            super().set_exception(TimeoutError())
        else:
            super().cancel()

    def _has_expired_in_cleanup(self) -> bool:
        return self._has_expired and not self._workflow_loop.uses_legacy_cleanup and self._place.is_active()

    @property
    def _awaited(self) -> Future:
        return cpython.awaited_by_wait_for(self._caller)
