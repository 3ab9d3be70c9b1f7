"""Retries the first contact with a database or registry, which may still be starting too."""

import asyncio
from collections.abc import Awaitable, Callable

from dbgrains.errors import StorageUnavailableError


async def with_attempts(
    connect: Callable[[], Awaitable[object]], attempts: int, delay_s: Callable[[int], float]
) -> None:
    """Call `connect` until it raises no StorageUnavailableError. `delay_s` gets the number of failed attempts."""
    for attempt in range(1, attempts + 1):
        try:
            await connect()
        except StorageUnavailableError as error:
            if attempt == attempts:
                text = f"{error} (attempt {attempt}/{attempts})"
                raise StorageUnavailableError(text, retry_after_s=error.retry_after_s) from error
            await asyncio.sleep(delay_s(attempt))
        else:
            return
