"""Classifies how a call has ended, for the dashboard, metrics and traces."""

import asyncio
from enum import Enum, auto

from dbgrains.core.activation.turns.job_attempt import is_suspension
from dbgrains.core.activation.turns.turn import CURRENT_TURN
from dbgrains.core.grains.method import InvalidValue
from dbgrains.errors import FencedError, GrainError, Outcome


class CallOutcome(Enum):
    OK = auto()
    """The method has returned, its stream was closed, or its job is suspended."""

    REJECTED = auto()
    """The method has raised a GrainError with a custom code or `keep_class`, such as "sold_out"."""

    FAILED = auto()

    CANCELLED = auto()

    REDIRECTED = auto()
    """An internal grain that is stopping leaves the call to its next activation, which counts it."""


def is_job_timeout(error: BaseException) -> bool:
    """True for the cancellation of the current turn at its job's timeout. Only code outside the attempt gets a
    TimeoutError.
    """
    if not isinstance(error, asyncio.CancelledError) or (turn := CURRENT_TURN.get()) is None:
        return False
    return turn.job_timeout is not None and turn.job_timeout.expired()


def outcome_of(error: BaseException | None) -> CallOutcome:
    """The outcome of a call that has raised `error`, or has returned if that is None."""
    if error is None or isinstance(error, GeneratorExit) or is_suspension(error):
        return CallOutcome.OK
    if isinstance(error, asyncio.CancelledError):
        return CallOutcome.FAILED if is_job_timeout(error) else CallOutcome.CANCELLED
    if isinstance(error, GrainError) and (error.code != GrainError.code or error._keeps_class or error._class_record):
        return CallOutcome.REJECTED
    cause = error.error if isinstance(error, InvalidValue) else None
    if isinstance(cause, FencedError) and cause.outcome is Outcome.NOT_STARTED:
        return CallOutcome.REDIRECTED
    return CallOutcome.FAILED
