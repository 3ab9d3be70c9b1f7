"""WorkflowTask: an asyncio task whose cancellation waits for running attempts and for cleanup.

asyncio delivers a cancellation at once. A workflow postpones it in one of two ways, and *repeats* it later:

* A step or child *absorbs* it: it catches the CancelledError, and finishes.
* The task *holds* it: asyncio never sees it. A `TaskGroup` that saw it would raise after its shielded tasks had
  finished, and skip the rest of the cleanup.

`shields` decides what is protected. Under the rule of 0.4.0, where `WorkflowLoop.is_scoped` is false, no cancellation
is held, a cleanup cannot give its work up, and `legacy_cleanup` detects `finally`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractContextManager
from contextvars import Context, copy_context
from typing import TYPE_CHECKING, Any, Self

from dbgrains.errors import ConfigError
from dbgrains.workflows.replay import cpython, legacy_cleanup
from dbgrains.workflows.replay.cleanup import cleanup_depth
from dbgrains.workflows.replay.cpython import Future
from dbgrains.workflows.replay.shields import CleanupTimeout, Shield, TaskShields
from dbgrains.workflows.replay.timers import place_of_caller

if TYPE_CHECKING:
    from dbgrains.workflows.replay.loop import WorkflowLoop


class GroupExit(Future):
    """The future that the end of a `TaskGroup` awaits."""

    def __init__(self, group: asyncio.TaskGroup) -> None:
        super().__init__()
        self.group = group


class WorkflowTask(asyncio.Task[Any]):
    """A task whose hash is its number, so that the sets of `asyncio.wait` and `TaskGroup` have a repeatable order."""

    def __init__(self, loop: WorkflowLoop, number: int, work: Coroutine[Any, Any, Any], **options: Any) -> None:
        self._workflow_loop = loop
        self._held = 0
        """The cancellations that `cancelling` counts, but that asyncio has not seen."""
        self._postponed: list[int] = []
        """For each cancellation that will be repeated: the value of `cancelling()` before it arrived."""
        self._inherited_error: BaseException | None = None
        self._callbacks_added = 0
        self._is_polled = False
        inherited, creator = None, asyncio.current_task()
        if isinstance(creator, WorkflowTask) and (here := creator.shield()).is_in_cleanup:
            inherited, self._inherited_error = here, creator.handled_error()
        self.shields: TaskShields = TaskShields(inherited)
        _, self.place = place_of_caller()
        # asyncio adds each new task to a global WeakSet. All runs have the same numbers, which would collide there, so
        # that each task would cost as much as all runs in memory. A weak reference caches the first hash that it gets.
        self._hash = object.__hash__(self)
        super().__init__(work, loop=loop._as_asyncio, **options)
        self._hash = number

    def __hash__(self) -> int:
        return self._hash

    # --- whether the method knows of the task's end ---------------------------------------------------------

    @property
    def is_observed(self) -> bool:
        """For a finished task: True if something awaited it when it finished, or has asked about it since.

        Reading the result is not required. A method that only learns that a wait has ended has used its signal too.
        """
        return self._is_polled or self._callbacks_added > 1  # `WorkflowLoop.spawn` has added one

    def add_done_callback(self, fn: Callable[[Self], object], /, *, context: Context | None = None) -> None:
        self._callbacks_added += 1
        super().add_done_callback(fn, context=copy_context() if context is None else context)

    def remove_done_callback(self, fn: Callable[[Self], object], /) -> int:
        removed = super().remove_done_callback(fn)
        self._callbacks_added -= removed
        return removed

    def done(self) -> bool:
        self._is_polled = super().done()
        return self._is_polled

    def result(self) -> Any:
        self.done()
        return super().result()

    def __await__(self) -> Generator[Any, None, Any]:
        self.done()
        return super().__await__()

    # --- only for the current task --------------------------------------------------------------------------

    def shield(self) -> Shield:
        """The protection of work that starts here."""
        loop = self._workflow_loop
        error = None if sys.exception() is loop.outer_error else sys.exception()
        if error is None and loop.is_scoped:
            depth = cleanup_depth()
        elif error is not None or legacy_cleanup.is_in_finally():
            depth = max(cleanup_depth(), 1)
        else:
            depth = 0
        return Shield(self.shields, depth, error)

    def in_step(self) -> AbstractContextManager[Shield]:
        """Encloses a step, or the wait for a child."""
        return self.shields.during_step(self.shield())

    def handled_error(self) -> BaseException | None:
        """The exception that the task cleans up after."""
        error = sys.exception()
        return self._inherited_error if error is self._workflow_loop.outer_error else error

    def watch_timeout(self, timeout: asyncio.Timeout, expire: Callable[[], object]) -> Callable[[], object]:
        """Wrap the callback of a timeout that is opened here, so that it can interrupt the steps of its own cleanup."""
        opened = CleanupTimeout(self.shield(), self.cancelling(), self._count_raised())

        def give_up_and_expire() -> None:
            if self._workflow_loop.is_scoped:
                self.shields.expired[timeout] = opened
            expire()

        return give_up_and_expire if opened.opened_at.is_in_cleanup else expire

    # --- postponed cancellations ----------------------------------------------------------------------------

    def cancel_later(self, *, not_while: Callable[[], object]) -> None:
        """Cancel the task once it awaits no step of a cleanup, and `not_while` is false."""
        self._workflow_loop.call_when_idle(
            self.cancel, not_while=lambda: not self.done() and bool(self.shields.cleanup_steps or not_while())
        )

    @property
    def has_seen_cancellation(self) -> bool:
        """False if no cancellation was sent, or it is still postponed."""
        return self._count_raised() > 0

    def repeat_cancellation(self, cancelling_before: int) -> None:
        """Repeat a cancellation that was absorbed or held, unless the `asyncio.timeout` that sent it ends first."""
        loop = self._workflow_loop

        def repeat() -> None:
            self._postponed.remove(cancelling_before)
            if self.done():
                return
            loop.branches.absorbing.discard(self)
            if self.cancelling() > cancelling_before:
                # `asyncio.timeout` relies on the count of cancellations, so this one must not be counted twice.
                self.uncancel()
                self.cancel()

        self._postponed.append(cancelling_before)
        loop.branches.absorbing.add(self)
        loop.call_when_idle(repeat, not_while=lambda: self.shields.delays(cancelling_before))

    # --- called by asyncio and by the method ----------------------------------------------------------------

    def cancel(self, msg: object = None) -> bool:
        """A cancellation passes to the awaited task or `gather`. If a step absorbs it there, it is repeated here."""
        loop, cancelling_before = self._workflow_loop, self.cancelling()
        if loop.is_scoped:
            by_group = cpython.task_group_in(cpython.caller())
            # A group gives nothing up: it passes on cancellations from outside, and one failed refund must not stop
            # the others.
            if by_group is None and self.shields.inherited and (place := loop.place_of_canceller()):
                self.shields.note_cancelled_at(place)
            if self.shields.cleanup_steps and self._joins_shielded_tasks(by_group):
                self._held += 1
                self.repeat_cancellation(cancelling_before)
                return True

        def repeat_if_absorbed(awaited: Future) -> None:
            if awaited in loop.branches.absorbing and not awaited.cancelled():
                self.repeat_cancellation(cancelling_before)

        if (awaited := cpython.awaited_by(self)) is not None and not awaited.done():
            awaited.add_done_callback(repeat_if_absorbed)
        return super().cancel(msg)

    def cancelling(self) -> int:
        """A timeout calls this at the start of its block, and later assumes that none of these is raised inside it.

        A postponed cancellation is hidden from it, because the timeout could otherwise turn it into TimeoutError.
        """
        if self._postponed and self._workflow_loop.is_scoped and cpython.timeout_in(cpython.caller()):
            return self._count_raised()
        return super().cancelling() + self._held

    def uncancel(self) -> int:
        """An expired timeout calls this at the end of its block, and raises TimeoutError if no cancellation is left.

        A cleanup must continue after its own timeout, so a cancellation from outside is hidden from it, and repeated.
        """
        if self._held:
            self._held -= 1
        else:
            super().uncancel()
        timeout = cpython.timeout_in(cpython.caller())
        if timeout is None or (ended := self.shields.expired.pop(timeout, None)) is None:
            return self.cancelling()
        if self.cancelling() > ended.raised_before and ended.raised_before not in self._postponed:
            self.repeat_cancellation(ended.raised_before)
        return 0

    def _count_raised(self) -> int:
        return min([self.cancelling(), *self._postponed])

    def _joins_shielded_tasks(self, cancelling_group: asyncio.TaskGroup | None) -> bool:
        """True if the task awaits a `gather` or `TaskGroup` whose unfinished tasks are all shielded."""
        awaited = cpython.awaited_by(self)
        if not isinstance(awaited, GroupExit):
            joined = cpython.branches_of(awaited)
        elif awaited.group is cancelling_group:  # one of its tasks has failed, and it catches its own cancellation
            return False
        else:
            joined = cpython.tasks_of(awaited.group)
        shielded = [
            isinstance(one, WorkflowTask) and one.shields.is_task_shielded() for one in joined if not one.done()
        ]
        return bool(shielded) and all(shielded)


def current_task() -> WorkflowTask:
    task = asyncio.current_task()
    if not isinstance(task, WorkflowTask):
        raise ConfigError("in a workflow, create tasks with `asyncio.create_task` or a `TaskGroup`")
    return task
