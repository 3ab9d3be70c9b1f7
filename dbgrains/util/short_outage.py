"""The time for which calls that are safe to repeat wait for the database.

    the database failed             the call is retried by
    during its method               its host, within the turn: `core/activation/methods/outage_retry`
    before its method had started   its caller, who may find another member: `core/messaging/retry`

Only the host knows how old the outage is. It passes that on in `StorageUnavailableError._retry_until`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final, TypeGuard

from dbgrains.errors import StorageUnavailableError
from dbgrains.model.headers import OUTBOX_HEADER, REMINDER_HEADER, RUN_HEADER
from dbgrains.util.full_database import is_database_full

SHORT_OUTAGE_S: Final = 5.0
"""Counted from the start of the outage. After that, waiting calls would only pile up in a web service."""


def has_own_retries(headers: Mapping[str, str] | None) -> bool:
    """True for the call of a job, a reminder or a workflow."""
    return headers is not None and not headers.keys().isdisjoint((OUTBOX_HEADER, REMINDER_HEADER, RUN_HEADER))


def is_outage(error: BaseException) -> TypeGuard[StorageUnavailableError]:
    """True if a database was unreachable. A full one, and state of a newer version, raise the same class."""
    return isinstance(error, StorageUnavailableError) and not (error.is_newer_state or is_database_full(error))


def mark_store_failure(error: BaseException) -> None:
    """Record that `error` comes from dbgrains' own request to a database, if it is an outage."""
    if is_outage(error):
        error._is_store_failure = True


@contextmanager
def marking_store_failures() -> Iterator[None]:
    try:
        yield
    except StorageUnavailableError as error:
        mark_store_failure(error)
        raise
