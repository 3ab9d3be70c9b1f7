"""A full database rejects writes until something is deleted, so cleanup must neither be rejected nor wait for them."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from dbgrains.errors import ActorFailedError, Outcome, RequestError, RequestTimeoutError, StorageUnavailableError
from dbgrains.errors.failure_text import text_of

MEMORY_IS_FULL: Final = "its memory is full (OOM; raise maxmemory or free some)"
"""Marks the error's message, which survives wrapping and the trip between members."""

DISK_IS_FULL: Final = "its disk is full (enlarge it, or raise the plan's quota)"
"""Marks the message of PostgreSQL's error."""

KEYS_HINT: Final = "if idempotency keys take the space, shorten keep_keys"
"""Follows a mark. It cannot be part of one, because the previous release searches for the same marks."""

FREES_MEMORY: Final = ContextVar("dbgrains_frees_memory", default=False)


class StillFullError(StorageUnavailableError, RequestTimeoutError):
    """A publish has waited for space in the database until its timeout. Handlers of either base class catch it."""

    outcome = Outcome.NOT_STARTED
    was_sent = False


# Callers and job queues recognize a storage error by the name of its class.
StillFullError.__name__ = StorageUnavailableError.__name__


def is_database_full(error: BaseException) -> bool:
    """True if a full database has rejected a write. That write was not applied.

    The type matters too, because an application's error or a grain's identity may quote the message.
    """
    if isinstance(error, RequestTimeoutError):  # of a publish; the caller may have wrapped the topic's error
        return error.outcome is Outcome.NOT_STARTED and _has_mark(error.__cause__ or error)
    raised, text = (error.raised, error.text) if isinstance(error, ActorFailedError) else (type(error), error)
    # `outbox/attempts` reports a failure of its own write as a plain RequestError.
    return raised in (StorageUnavailableError, RequestError) and _has_mark(text)


def _has_mark(message: object) -> bool:
    text = text_of(message)
    return MEMORY_IS_FULL in text or DISK_IS_FULL in text


@contextmanager
def freeing_memory() -> Iterator[None]:
    """Let a full database accept the state writes of the block, which store a little in order to delete more."""
    with FREES_MEMORY.set(True):
        yield
