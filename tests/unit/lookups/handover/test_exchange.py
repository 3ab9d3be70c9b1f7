"""Requests that wait for members to agree on a view are woken in order and in batches."""

import asyncio

from dbgrains.concurrency.time_slice import TURNS_PER_STEP
from dbgrains.lookups.handover.exchange import WaitingRequests

MANY = 3 * TURNS_PER_STEP


async def test_waiters_wake_in_ordered_batches():
    waiting = WaitingRequests()
    futures = [waiting.add() for _ in range(MANY)]

    waiting.wake()

    assert [future.done() for future in futures] == [True] * TURNS_PER_STEP + [False] * (MANY - TURNS_PER_STEP)
    await asyncio.wait(futures, timeout=1.0)
    assert all(future.done() for future in futures)


async def test_late_waiter_gets_next_wake():
    """The first view wakes the requests, they retry and wait again, and then the handover completes."""
    waiting = WaitingRequests()
    first = [waiting.add() for _ in range(MANY)]
    waiting.wake()
    second = [waiting.add() for _ in range(MANY)]

    waiting.wake()

    _, left = await asyncio.wait([*first, *second], timeout=1.0)
    assert not left


async def test_returning_waiter_gets_next_wake():
    waiting = WaitingRequests()
    first = [waiting.add() for _ in range(MANY)]
    waiting.wake()
    second = waiting.add()

    await asyncio.wait(first, timeout=1.0)

    assert not second.done()
