"""JobAttempt: a turn that runs a job of the outbox. It enforces the job's timeout, and ends when the job suspends."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, Protocol, TypeVar

from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.core.grains.context import GrainBase
from dbgrains.errors import GrainError
from dbgrains.model.headers import TIMEOUT_HEADER

T = TypeVar("T")


SUSPENDED: Final = "job_suspended"
"""The code of the GrainError that reports a suspension to the job's queue."""

IN_STEP: Final = ContextVar("dbgrains_in_step", default=False)
"""True in the function of an `outbox.step`."""


class JobSuspended(BaseException):
    """Ends the turn of a job that waits, was cancelled or was aborted. `except Exception` does not catch it."""


class JobReplay(Protocol):
    """The steps and waits of an attempt. Implemented in `dbgrains.jobs.steps.replay`."""

    reached: set[str]

    async def failed(self, error: BaseException) -> None:
        """Called when the job's method has raised `error`."""

    def describe(self) -> str:
        """The step that has failed and those that have finished."""
        ...


class JobAttempt:
    __slots__ = ("fatal_error", "has_unrecorded_save", "is_suspended", "replay", "task", "unrecorded_effect")

    def __init__(self) -> None:
        self.task = asyncio.current_task()
        """The task that runs the job's method."""
        self.is_suspended = False
        self.fatal_error: Exception | None = None
        self.unrecorded_effect = ""
        """An effect outside a step, which a replay would repeat."""
        self.has_unrecorded_save = False
        self.replay: JobReplay | None = None
        """Set from the attempt's first step or wait on."""

    def check_not_suspended(self) -> None:
        """Block effects in a suspended job, so that `finally` blocks cannot compensate. A running step may finish."""
        if not self.is_suspended or IN_STEP.get():
            return
        turn = CURRENT_TURN.get()
        if turn is not None and turn.job is self and not turn.is_over:
            raise JobSuspended

    def abort(self, error: Exception) -> JobSuspended:
        """Fail the attempt with `error`, and return the exception to raise. Like a suspension, it stops all effects.

        Raising `error` is not enough: a method that catches it, or only checks that a task is done, would continue as
        if its wait had ended or its step had failed.
        """
        if not self.is_suspended:
            self.is_suspended, self.fatal_error = True, error
        return JobSuspended()

    def before_commit(self, keyword: str) -> None:
        """Called before a `transaction` or `atomic` block of the job writes. Raises if the job is suspended."""
        self.check_not_suspended()
        self.record_effect(f"committed `{keyword}`")

    def record_effect(self, effect: str) -> None:
        if not IN_STEP.get():
            self.unrecorded_effect = effect

    def record_save(self) -> None:
        if not IN_STEP.get():
            self.has_unrecorded_save = True


@contextmanager
def ending_attempt(turn: Turn | None) -> Iterator[None]:
    """Abort the attempt that `turn` runs with an error of the block. Without one, the error is raised as usual."""
    try:
        yield
    except Exception as error:
        if turn is None or turn.job is None or turn.is_over or turn.deferred_reply is not None:
            raise
        raise turn.job.abort(error) from error


def is_suspension(error: BaseException) -> bool:
    """True for a suspension, in the job's turn or as its queue receives it."""
    return isinstance(error, JobSuspended) or (isinstance(error, GrainError) and error.code == SUSPENDED)


def current_attempt(context: object) -> JobAttempt | None:
    """The attempt that the running code belongs to, if that is a job of this activation."""
    turn = CURRENT_TURN.get()
    return turn.job if turn is not None and turn.cell is context and not turn.is_over else None


async def run_attempt(grain: GrainBase, turn: Turn, method: Awaitable[T]) -> T:
    """Await the job's `method`, and pass on its result or error unless the attempt was suspended.

    A job that must wait, as for a signal, sets `is_suspended` and raises `JobSuspended` to leave its method. An aborted
    job does the same, and also sets `fatal_error`. The method may catch that exception, so only the flag decides.
    """
    attempt = turn.job = JobAttempt()
    IN_STEP.set(False)  # this turn may have inherited the context of a step that called the grain
    timeout = (turn.headers or {}).get(TIMEOUT_HEADER)
    try:
        result = await (_within(float(timeout), method) if timeout else method)
    except (JobSuspended, Exception, BaseExceptionGroup) as error:
        if not attempt.is_suspended:
            if attempt.replay is not None:
                await attempt.replay.failed(error)
            raise
    else:
        if not attempt.is_suspended:
            for participant in grain.__dbgrains_participants__:
                participant.job_returned(grain, turn)
            return result
    # Only a suspended or aborted attempt gets here. Its method may have caught `JobSuspended` and returned.
    raise attempt.fatal_error or GrainError("the job is suspended", code=SUSPENDED)


async def _within(timeout_s: float, method: Awaitable[T]) -> T:
    limit = asyncio.timeout(timeout_s)
    try:
        async with limit:
            return await method
    except TimeoutError:
        if limit.expired():
            raise TimeoutError(f"the attempt was cancelled after {timeout_s:g} s, the timeout of its job") from None
        raise
