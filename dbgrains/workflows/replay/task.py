"""WorkflowTask: an asyncio task whose cancellation waits for running attempts and for cleanup.

asyncio delivers a cancellation immediately. A workflow *defers* it in one of two ways, and redelivers it later:

* A step or child catches the CancelledError, and finishes.
* The task *withholds* it: asyncio never sees it. A `TaskGroup` that saw it would raise after its shielded tasks had
  finished, and skip the rest of the cleanup.

`shields` decides what is protected. In an unscoped decision (`WorkflowLoop.uses_legacy_cleanup`), no cancellation is
withheld, a cleanup cannot give its work up, and `legacy_cleanup` detects `finally`.
"""

import asyncio
import sys
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractContextManager
from contextvars import Context, copy_context
from typing import Any, Self

from dbgrains.errors import ConfigError
from dbgrains.workflows.replay import cpython, legacy_cleanup
from dbgrains.workflows.replay.cleanup import cleanup_depth
from dbgrains.workflows.replay.cpython import Future
from dbgrains.workflows.replay.shields import CleanupTimeout, Shield, TaskShields
from dbgrains.workflows.replay.timers import calling_function
lazy from dbgrains.workflows.replay.loop import WorkflowLoop


class GroupExit(Future):
    """The future that the end of a `TaskGroup` awaits."""

    def __init__(self, group: asyncio.TaskGroup) -> None:
        super().__init__()
        self.group = group


class WorkflowTask(asyncio.Task[Any]):
    """An asyncio task in a workflow. Its cancellation is *deferred* while a running step must finish, and is
    redelivered afterwards. Steps and tasks that start in a cleanup block (`except`, `finally`) are *shielded* from
    cancellation, so that a refund completes. Its hash is its number, so that sets of tasks have the same order in each
    replay.
    """

    def __init__(self, loop: WorkflowLoop, number: int, work: Coroutine[object, None, object], **options: Any) -> None:
        self._workflow_loop = loop
        self._cancels_hidden_from_asyncio = 0
        """The calls of `cancel` that were not passed on to asyncio. `cancelling` counts them too."""
        self._deferred: list[int] = []
        """For each cancellation that will be redelivered: the value of `cancelling()` before it arrived."""
        self._callbacks_added, self._is_polled = 0, False  # for `is_observed`

        # A task that a cleanup block creates is part of that cleanup: it has the block's shield and exception.
        self._inherited_error: BaseException | None = None
        inherited, creator = None, asyncio.current_task()
        if isinstance(creator, WorkflowTask) and (here := creator.shield()).is_in_cleanup:
            inherited, self._inherited_error = here, creator.handled_error()
        self.shields: TaskShields = TaskShields(inherited)
        self.created_in = calling_function()  # a function's name, by which a replay recognizes this task's timers

        # `Task.__init__` adds the task to a global WeakSet. Every run numbers its tasks from 0, so the numbers would
        # collide there and slow it down. That set gets a unique hash instead, which its weak reference caches.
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
        error = None if sys.exception() is loop.ambient_error else sys.exception()
        if error is None and not loop.uses_legacy_cleanup:
            depth = cleanup_depth()
        elif error is not None or legacy_cleanup.is_in_finally():
            depth = max(cleanup_depth(), 1)
        else:
            depth = 0
        return Shield(self.shields, depth, error)

    def shield_if_in_cleanup(self) -> AbstractContextManager[Shield]:
        """Enclose a step, or the wait for a child. The shield is active only if that starts in a cleanup block."""
        return self.shields.during_step(self.shield())

    def handled_error(self) -> BaseException | None:
        """The exception that the task cleans up after."""
        error = sys.exception()
        return self._inherited_error if error is self._workflow_loop.ambient_error else error

    def watch_timeout(self, timeout: asyncio.Timeout, expire: Callable[[], object]) -> Callable[[], object]:
        """Wrap the callback of a timeout that is opened here, so that it can interrupt the steps of its own cleanup."""
        opened = CleanupTimeout(self.shield(), self.cancelling(), self._count_raised())

        def give_up_and_expire() -> None:
            if not self._workflow_loop.uses_legacy_cleanup:
                self.shields.expired[timeout] = opened
            expire()

        return give_up_and_expire if opened.opened_at.is_in_cleanup else expire

    # --- deferred cancellations -----------------------------------------------------------------------------

    def cancel_later(self, *, not_while: Callable[[], object]) -> None:
        """Cancel the task once it awaits no step of a cleanup, and `not_while` is false."""
        self._workflow_loop.call_when_idle(
            self.cancel, not_while=lambda: not self.done() and bool(self.shields.cleanup_steps or not_while())
        )

    @property
    def has_seen_cancellation(self) -> bool:
        """False if no cancellation was sent, or it is still deferred."""
        return self._count_raised() > 0

    def redeliver_cancellation(self, cancelling_before: int) -> None:
        """Schedule a cancellation that was put off so that a step could finish.

        It arrives once all tasks wait, and no cleanup step delays it. By then it may be obsolete. For example, an
        `asyncio.timeout` expires during a step, and raises `cancelling()` from 0 (`cancelling_before`) to 1. If the
        task leaves that block right after the step, the count is 0 again, and nothing is delivered.
        """
        loop = self._workflow_loop

        def redeliver() -> None:
            self._deferred.remove(cancelling_before)
            if self.done():
                return
            loop.branches.deferring_cancellation.discard(self)
            if self.cancelling() > cancelling_before:
                # `asyncio.timeout` relies on the count of cancellations, so this one must not be counted twice.
                self.uncancel()
                self.cancel()

        self._deferred.append(cancelling_before)
        loop.branches.deferring_cancellation.add(self)  # if this task ends first, the task that awaits it takes over
        loop.call_when_idle(redeliver, not_while=lambda: self.shields.delays(cancelling_before))

    # --- called by asyncio and by the method ----------------------------------------------------------------

    def cancel(self, msg: object = None) -> bool:
        """Cancel the task, or defer that while it waits for a `gather` or `TaskGroup` of shielded tasks.

        For example, in `finally: await asyncio.gather(refund(a), refund(b))`, both refunds finish first.
        """
        cancelling_before = self.cancelling()
        if not self._workflow_loop.uses_legacy_cleanup:  # an unscoped decision is replayed by the rules that wrote it
            # asyncio does not pass on who cancels, so inspect the caller's frame. None unless it is a `TaskGroup`.
            calling_group = cpython.task_group_in(cpython.caller())
            # A cleanup block may cancel a task that it has created, which ends that task's shield. A group may not,
            # because one failed refund must not stop the other refunds in its group.
            if calling_group is None:
                self._end_shield_if_creator_cancels()
            if self.shields.cleanup_steps and self._joins_shielded_tasks(calling_group):
                # Hide it from asyncio, which would raise once those tasks had ended, and skip the rest of the cleanup.
                self._cancels_hidden_from_asyncio += 1
                self.redeliver_cancellation(cancelling_before)
                return True
        # asyncio forwards the cancellation to an awaited task. If a step there defers it, this task must get it later.
        self._redeliver_if_awaited_defers(cancelling_before)
        return super().cancel(msg)

    def cancelling(self) -> int:
        """A timeout calls this at the start of its block, and later assumes that none of these is raised inside it.

        A deferred cancellation is hidden from it, because the timeout could otherwise turn it into TimeoutError.
        """
        if self._deferred and not self._workflow_loop.uses_legacy_cleanup and cpython.timeout_in(cpython.caller()):
            return self._count_raised()
        return super().cancelling() + self._cancels_hidden_from_asyncio

    def uncancel(self) -> int:
        """Withdraw one cancellation, and return the number that remain.

        An expired `asyncio.timeout` calls this at the end of its block, and raises TimeoutError if none remains.
        Suppose that a timeout in a `finally` block expires while the run is also being cancelled. That cleanup must get
        its TimeoutError and continue. So this reports 0 to such a timeout, and defers the run's cancellation.
        """
        if self._cancels_hidden_from_asyncio:
            self._cancels_hidden_from_asyncio -= 1  # asyncio has never counted this one
        else:
            super().uncancel()
        calling_timeout = cpython.timeout_in(cpython.caller())
        if calling_timeout is None or calling_timeout not in self.shields.expired:
            return self.cancelling()  # the usual case, as in asyncio

        # The timeout of a cleanup block has withdrawn its own cancellation. Any other that the task had not yet seen
        # when that timeout started is from outside, and must still arrive after the cleanup.
        count_at_block_start = self.shields.expired.pop(calling_timeout).raised_before
        is_cancelled_from_outside = self.cancelling() > count_at_block_start
        if is_cancelled_from_outside and count_at_block_start not in self._deferred:  # it may be deferred already
            self.redeliver_cancellation(count_at_block_start)
        return 0

    def _end_shield_if_creator_cancels(self) -> None:
        """A cleanup block may cancel a task that it has created, such as the loser of a race."""
        if self.shields.inherited and isinstance(canceller := asyncio.current_task(), WorkflowTask):
            self.shields.note_cancelled_at(canceller.shield())

    def _redeliver_if_awaited_defers(self, cancelling_before: int) -> None:
        """Keep a cancellation from being lost. asyncio passes it to the awaited task, where a step may defer it."""
        deferring = self._workflow_loop.branches.deferring_cancellation

        def redeliver_if_deferred(awaited: Future) -> None:
            if awaited in deferring and not awaited.cancelled():
                self.redeliver_cancellation(cancelling_before)

        if (awaited := cpython.awaited_by(self)) is not None and not awaited.done():
            awaited.add_done_callback(redeliver_if_deferred)

    def _count_raised(self) -> int:
        return min([self.cancelling(), *self._deferred])

    def _joins_shielded_tasks(self, cancelling_group: asyncio.TaskGroup | None) -> bool:
        """True if the task awaits a `gather` or `TaskGroup` whose unfinished tasks are all shielded.

        An example is `finally: await asyncio.gather(refund(a), refund(b))`.
        """
        awaited = cpython.awaited_by(self)
        if isinstance(awaited, GroupExit):  # the task is at the end of `async with TaskGroup()`
            if awaited.group is cancelling_group:
                return False  # a group cancels its parent when one of its tasks fails, and catches that itself
            joined = cpython.tasks_of(awaited.group)
        else:
            joined = cpython.branches_of(awaited)  # empty unless it is a `gather`
        running = [task for task in joined if not task.done()]
        return bool(running) and all(
            isinstance(task, WorkflowTask) and task.shields.is_task_shielded() for task in running
        )


def current_task() -> WorkflowTask:
    task = asyncio.current_task()
    if not isinstance(task, WorkflowTask):
        raise ConfigError("in a workflow, create tasks with `asyncio.create_task` or a `TaskGroup`")
    return task
