"""Tells bugs in application code from expected failures, and new bugs from repeats."""

from collections.abc import Hashable
from typing import Final

from dbgrains.errors import (
    CallCycleError,
    ConfigError,
    DbgrainsError,
    GrainError,
    MessageTooLargeError,
    SerializationError,
    StorageUnavailableError,
    WrongLoopError,
)
from dbgrains.errors.tracebacks import application_lines
from dbgrains.util.subclasses import subclasses_of

REPORT_INTERVAL_S: Final = 3600.0
"""A bug that persists is reported again after this time, so that an error tracker shows it as unresolved."""

BUGS_MAX: Final = 1000

_MISUSES: Final = (CallCycleError, ConfigError, MessageTooLargeError, SerializationError, WrongLoopError)


def is_bug(error: BaseException) -> bool:
    """False for a cancellation, an outage, and a `GrainError`, which is deliberate or was reported at its origin."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_bug, error.exceptions))
    if isinstance(error, DbgrainsError):
        return isinstance(error, _MISUSES) and not isinstance(error, StorageUnavailableError)
    return isinstance(error, Exception)


def is_transient(error: DbgrainsError) -> bool:
    """True if `error` is retryable because of an outage or overload, and not because the application has said so."""
    return error.retryable and not (isinstance(error, GrainError) and error.raised is None)


def is_deliberate(error: BaseException) -> bool:
    """True for a GrainError that does not wrap another exception."""
    if not isinstance(error, GrainError) or is_transient(error):
        return False
    if error._class_record:  # this process lacks its class
        return True
    # A wrapper has the default code, and the `type_name` of the exception that it wraps.
    return error.code != GrainError.code or any(cls.__name__ == error.type_name for cls in subclasses_of(GrainError))


class RecentBugs:
    """The bugs that were reported recently. Beyond BUGS_MAX, the oldest is dropped."""

    def __init__(self) -> None:
        self._expiries: dict[Hashable, float] = {}

    def add(self, origin: Hashable, error: BaseException, now: float) -> bool:
        """Record an occurrence. Returns True if it should be reported."""
        key = origin, _fingerprint(error)
        if now < self._expiries.get(key, now):
            return False
        self._expiries.pop(key, None)
        self._expiries[key] = now + REPORT_INTERVAL_S
        if len(self._expiries) > BUGS_MAX:
            del self._expiries[next(iter(self._expiries))]
        return True


def _fingerprint(error: BaseException) -> object:
    """The type and the application's lines. The message varies with the data, and our frames with the call path."""
    if isinstance(error, BaseExceptionGroup):
        return frozenset(map(_fingerprint, error.exceptions))
    return type(error), application_lines(error)
