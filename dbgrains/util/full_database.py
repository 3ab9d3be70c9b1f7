"""A full database rejects writes until something is deleted, so cleanup must neither be rejected nor wait for them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from dbgrains.errors import ActorFailedError, RequestError, StorageUnavailableError
from dbgrains.util.failure_text import text_of

MEMORY_IS_FULL: Final = "its memory is full (OOM; raise maxmemory or free some)"
"""Marks the error's message, which survives wrapping and the trip between members."""

FREES_MEMORY: Final = ContextVar("dbgrains_frees_memory", default=False)


def is_database_full(error: BaseException) -> bool:
    """True if a full database has rejected a write. That write was not applied.

    The type matters too, because an application's error or a grain's identity may quote the message.
    """
    raised, text = (
        (error.raised, text_of(error.text)) if isinstance(error, ActorFailedError) else (type(error), text_of(error))
    )
    # `jobs/attempts` reports a failure of its own write as a plain RequestError.
    return raised in (StorageUnavailableError, RequestError) and MEMORY_IS_FULL in text


@contextmanager
def freeing_memory() -> Iterator[None]:
    """Let a full database accept the state writes of the block, which store a little in order to delete more."""
    token = FREES_MEMORY.set(True)
    try:
        yield
    finally:
        FREES_MEMORY.reset(token)
