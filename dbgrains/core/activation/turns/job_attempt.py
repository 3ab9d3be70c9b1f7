"""One attempt of a job of the outbox: its timeout, and the error with which it leaves its entry to the queue."""

import asyncio
from collections.abc import Awaitable
from typing import Final, Protocol

from dbgrains.actor.process import Headers
from dbgrains.errors import GrainError
from dbgrains.model.headers import TIMEOUT_HEADER

SUSPENDED: Final = "job_suspended"
"""The code of the GrainError that tells the queue to count no failure, and to follow the job's entry."""


def is_suspension(error: BaseException) -> bool:
    return isinstance(error, GrainError) and error.code == SUSPENDED


class JobTurn(Protocol):
    """The part of `Turn` that an attempt uses."""

    headers: Headers | None
    job_timeout: asyncio.Timeout | None


def run_attempt[T](turn: JobTurn, method: Awaitable[T]) -> Awaitable[T]:
    """The job's `method`, limited to the job's timeout."""
    timeout = (turn.headers or {}).get(TIMEOUT_HEADER)
    return _within(turn, float(timeout), method) if timeout else method


async def _within[T](turn: JobTurn, timeout_s: float, method: Awaitable[T]) -> T:
    limit = turn.job_timeout = asyncio.timeout(timeout_s)
    try:
        async with limit:
            return await method
    except TimeoutError:
        if limit.expired():
            raise TimeoutError(f"the attempt was cancelled after {timeout_s:g} s, the timeout of its job") from None
        raise
