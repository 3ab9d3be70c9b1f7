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
            self._branches.absorbing.add(self)
        return True

    def set_result(self, result: object, /) -> None:
        """Called when the task ends, and when the time is up."""
        if not self._is_cancelling:
            super().set_result(result)
        elif not self._awaited.done():
            self._has_expired = True
            self._workflow_loop.cancel_from(self._place, self._awaited)
        elif ended_by_cancellation(self._awaited) and self._has_expired_in_cleanup():
            self._branches.absorbing.add(self)  # the cleanup continues, and the cancellation from outside is repeated
            super().set_exception(TimeoutError())
        elif ended_by_cancellation(self._awaited):
            super().cancel()
        else:
            if self._awaited in self._branches.absorbing:
                self._branches.absorbing.add(self)
            super().set_result(result)

    def _has_expired_in_cleanup(self) -> bool:
        return self._has_expired and self._workflow_loop.is_scoped and self._place.holds()

    @property
    def _awaited(self) -> Future:
        return cpython.awaited_by_wait_for(self._caller)
