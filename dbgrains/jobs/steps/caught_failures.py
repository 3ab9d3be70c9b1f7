"""CaughtFailures: decides which failed or cancelled steps the next attempt replays, and which it runs again.

A method that continues after such a step has taken a branch, and its retry must take the same one: otherwise both the
step and its fallback take effect. So the failure is recorded before the next step or wait starts. The method may still
re-raise it later. Then the record is deleted, or the job could never recover. After a crash before that deletion, one
more attempt replays the failure, ends with it, and deletes the record.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field

from dbgrains.errors import NonRetryableError
from dbgrains.serialization.exceptions.failure_copy import has_recorded_class
from dbgrains.state.job_steps.records import StepKey


@dataclass(frozen=True, slots=True, eq=False)
class Failure:
    step: StepKey
    error: Exception | asyncio.CancelledError
    record: bytes
    task: asyncio.Task[object] | None = field(default_factory=asyncio.current_task)

    @property
    def key(self) -> str:
        """The journal key of `record`."""
        return self.step.error if isinstance(self.error, Exception) else self.step.cancelled

    def check_replayable(self, raised: BaseException) -> None:
        """Fail the job if it has `raised` only because a replay lacks the class or an attribute of this error."""
        if not isinstance(self.error, Exception):
            return
        if _lacks_attribute(self.error, raised) or not has_recorded_class(self.error, self.record):
            raise NonRetryableError(
                f"Cannot replay the failure of step {self.step}: its class or attributes cannot be restored from plain "
                f"data. Catch the exception inside the step, and return what the job needs. The replay raised: {raised}"
            ) from raised


class CaughtFailures:
    """The failures of one attempt's steps, in the order in which they reached the method."""

    def __init__(self) -> None:
        self._failures: list[Failure] = []
        self._unhandled: dict[asyncio.Task[object] | None, Failure] = {}
        """The failure of each task that has started no step since."""

    def __iter__(self) -> Iterator[Failure]:
        return iter(self._failures)

    def add(self, failure: Failure) -> None:
        self._failures.append(failure)
        self._unhandled[failure.task] = failure

    def has_failed(self, step: StepKey) -> bool:
        return any(failure.step == step for failure in self._failures)

    def step_started(self) -> None:
        """Note that the current task continues. Cleanup during its cancellation, as in a shutdown, is no branch."""
        task = asyncio.current_task()
        failure = self._unhandled.pop(task, None)
        if task is not None and task.cancelling() and isinstance(sys.exception(), asyncio.CancelledError):
            # Without a failure of its own, the task was awaiting steps in other tasks.
            while self._failures and not isinstance(self._failures[-1].error, Exception):
                if self._failures.pop() is failure:
                    break

    def reraised_by(self, error: BaseException) -> list[Failure]:
        """The failures that `error` stands for, and the cancellations that followed them, as in a task group."""
        causes = set(self._causes(error))
        found: list[Failure] = []
        for failure in self._failures:
            is_cancellation = not isinstance(failure.error, Exception)
            if id(failure.error) in causes or (found and is_cancellation):
                found.append(failure)
        return found

    def _causes(self, error: BaseException) -> Iterator[int]:
        """The `id` of each step's error that `error` is, groups, or was raised in place of.

        The search stops at a step's error: if a fallback step fails, the failure before it is still a caught one.
        """
        failures = {id(failure.error): failure for failure in self._failures}
        pending, seen = [error], set[int]()
        while pending:
            error = pending.pop()
            if id(error) in seen:
                continue
            seen.add(id(error))
            if id(error) in failures:  # the method has re-raised it, or has not caught it
                yield id(error)
            elif isinstance(error, BaseExceptionGroup):
                pending += error.exceptions
            elif error.__suppress_context__:  # `raise X from error` and `raise X from None` both translate an error
                pending += filter(None, [error.__cause__ or error.__context__])
            elif (caught := failures.get(id(error.__context__))) and self._is_raised_instead_of(error, caught):
                # An implicit context counts only if the `except` block failed before it could start a fallback step.
                yield id(caught.error)

    def _is_raised_instead_of(self, error: BaseException, caught: Failure) -> bool:
        """True if the handler of `caught` has raised `error` before it could compensate."""
        task = caught.task
        has_ended_task = task is not None and task.done() and not task.cancelled() and task.exception() is error
        return (has_ended_task and self._unhandled.get(task) is caught) or _lacks_attribute(caught.error, error)


def _lacks_attribute(replayed: BaseException, raised: BaseException) -> bool:
    return isinstance(raised, AttributeError) and raised.obj is replayed
