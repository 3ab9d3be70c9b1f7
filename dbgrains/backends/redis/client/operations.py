"""OperationCounts: how often a storage has asked its server, what failed, and how long that took, for monitoring."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import TypeVar

from dbgrains.errors import StorageError

T = TypeVar("T")


@dataclass(slots=True)
class OperationCount:
    """Counts of one kind of operation, since the process started."""

    succeeded: int = 0
    failed: int = 0
    seconds: float = 0.0
    """Time that all of them took together, waiting for a connection included."""


class OperationCounts(dict[str, OperationCount]):
    async def counted(self, operation: str, answer: Awaitable[T]) -> T:
        """Await the answer to an operation, and count it. One whose caller gives up is not counted."""
        count = self.get(operation)
        if count is None:
            count = self[operation] = OperationCount()
        now = asyncio.get_running_loop().time
        began_at = now()
        try:
            result = await answer
        except StorageError:
            count.failed += 1
            count.seconds += now() - began_at
            raise
        count.succeeded += 1
        count.seconds += now() - began_at
        return result
