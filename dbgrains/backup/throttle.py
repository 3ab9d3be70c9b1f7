"""Limits export and import to a 50% duty cycle, so that members can still use the database."""

import asyncio
from collections.abc import Awaitable


async def throttled[T](work: Awaitable[T]) -> T:
    """Await `work`, then sleep for as long as it took."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    result = await work
    await asyncio.sleep(loop.time() - began)
    return result
