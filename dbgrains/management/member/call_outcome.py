"""Classifies how a call has ended, for the dashboard, metrics and traces."""

import asyncio
from enum import Enum, auto

from dbgrains.core.activation.turns.job_attempt import is_suspension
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


def outcome_of(error: BaseException | None) -> CallOutcome:
    """The outcome of a call that has raised `error`, or has returned if that is None."""
    if error is None or isinstance(error, GeneratorExit) or is_suspension(error):
        return CallOutcome.OK
    if isinstance(error, asyncio.CancelledError):
        return CallOutcome.CANCELLED
    if isinstance(error, GrainError) and (error.code != GrainError.code or error._keeps_class or error._class_record):
        return CallOutcome.REJECTED
    cause = error.error if isinstance(error, InvalidValue) else None
    if isinstance(cause, FencedError) and cause.outcome is Outcome.NOT_STARTED:
        return CallOutcome.REDIRECTED
    return CallOutcome.FAILED
