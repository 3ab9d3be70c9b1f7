"""Finds the `KeyedRun` of a call in the cache of its activation."""

from dbgrains.core.activation.idempotency.keyed_run import KeyedRun, Stored
from dbgrains.core.activation.view import ActivationView
from dbgrains.model.headers import IDEMPOTENCY_HEADER


def keyed_run_in(cell: ActivationView, key: str) -> KeyedRun | None:
    """The run with this idempotency key, if the activation is executing it or has cached it."""
    cache = cell.hosted.idempotency_caches.get(cell.identity)
    return None if cache is None else cache.run_of(key)


def cache_no_reply(cell: ActivationView) -> None:
    """Let duplicates of the current request reach a built-in kind that finds them in its own store.

    A cached reply could confirm a write that was lost.
    """
    if (run := keyed_run_in(cell, cell.headers.get(IDEMPOTENCY_HEADER, ""))) is not None:
        run.stored = Stored.REPLY
