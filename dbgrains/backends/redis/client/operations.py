"""Metrics for storage operations: successes, failures and total latency."""

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass

from dbgrains.errors import StorageError


@dataclass(slots=True)
class OperationCount:
    """Counts of one kind of operation, since the process started."""

    succeeded: int = 0
    failed: int = 0
    seconds: float = 0.0
    """Total latency, including the wait for a connection."""


class OperationCounts(dict[str, OperationCount]):
    async def counted[T](self, operation: str, response: Awaitable[T]) -> T:
        """Await an operation and record its outcome. Cancelled operations are not counted."""
        count = self.get(operation)
        if count is None:
            count = self[operation] = OperationCount()
        now = asyncio.get_running_loop().time
        began_at = now()
        try:
            result = await response
        except StorageError:
            count.failed += 1
            count.seconds += now() - began_at
            raise
        count.succeeded += 1
        count.seconds += now() - began_at
        return result
