"""One attempt of a job of the outbox: its timeout, and the error with which it leaves its entry to the queue."""

import asyncio
from collections.abc import Awaitable
from typing import Final

from dbgrains.actor.process import Headers
from dbgrains.errors import GrainError
from dbgrains.model.headers import TIMEOUT_HEADER

SUSPENDED: Final = "job_suspended"
"""The code of the GrainError that tells the queue to count no failure, and to follow the job's entry."""


def is_suspension(error: BaseException) -> bool:
    return isinstance(error, GrainError) and error.code == SUSPENDED


def run_attempt[T](headers: Headers | None, method: Awaitable[T]) -> Awaitable[T]:
    """The job's `method`, limited to the job's timeout."""
    timeout = (headers or {}).get(TIMEOUT_HEADER)
    return _within(float(timeout), method) if timeout else method


async def _within[T](timeout_s: float, method: Awaitable[T]) -> T:
    limit = asyncio.timeout(timeout_s)
    try:
        async with limit:
            return await method
    except TimeoutError:
        if limit.expired():
            raise TimeoutError(f"the attempt was cancelled after {timeout_s:g} s, the timeout of its job") from None
        raise
