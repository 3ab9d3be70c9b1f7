"""Keeps replies out of the idempotency cache, for built-in kinds that find duplicates in their own store."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dbgrains.activation.keyed_run import Stored
from dbgrains.grains.idempotency_key import IDEMPOTENCY_HEADER

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell


def cache_no_reply(cell: GrainCell) -> None:
    """Let duplicates of the current request reach the grain. A cached reply could confirm a write that was lost."""
    cache = cell.hosted.idempotency_caches.get(cell.identity)
    if cache is not None and (run := cache.run_of(cell.headers.get(IDEMPOTENCY_HEADER, ""))) is not None:
        run.stored = Stored.REPLY
