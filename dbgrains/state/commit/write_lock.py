"""WriteLock: serializes the writes of one activation in FIFO order.

A plain save holds the lock for one round trip, which the store's timeout bounds. A transaction holds it while the
application's code runs. So a wait behind a transaction has a deadline, and fails immediately if it would deadlock.

The lock object exists only while it is held: `acquire` sets `StateWriter.lock`, and `release` either passes the lock to
the next waiter or resets that field to None.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, Protocol

import msgspec

from dbgrains.core.activation.turns.call_chain import calls_in
from dbgrains.core.activation.turns.turn import Turn, method_turn
from dbgrains.core.activation.view import ActivationView
from dbgrains.errors import StateError, StorageUnavailableError
from dbgrains.state.commit.changes import Changes
from dbgrains.state.commit.held_calls import Replacement

WAIT_S: Final = 30.0
"""Timeout of a wait behind a transaction. It is extended to the caller's deadline if that is later."""


class WriteLock(msgspec.Struct, eq=False):
    """The write lock of one activation, while a write or a transaction holds it."""

    transactions: int = 0
    """Number of transactions that hold the lock or wait for it."""
    is_in_transaction: bool = False
    holder: Turn | None = None
    """The turn of the transaction that holds the lock."""
    sending: Changes | None = None
    """The holder's changes, while their write is in flight."""
    replacement: Replacement | None = None
    """Holds the grain's new calls during that write, if they could conflict with it."""
    waiters: deque[tuple[asyncio.Future[None], Turn | None]] | None = None
    """Oldest first. Each future completes when the lock has passed to its waiter, which may be a method."""
    awaits_store: bool = False
    """True once the holder has had to wait for the end of an outage."""


class LockOwner(Protocol):
    """The part of a `StateWriter` that its lock uses."""

    context: ActivationView
    lock: WriteLock | None

    @property
    def what(self) -> str: ...


async def acquire(writer: LockOwner, *, for_transaction: bool = False) -> None:
    """Take the write lock of `writer`. Raises StateError if a wait behind a transaction times out or would deadlock.

    A transaction runs application code, which may never end. So the lock counts the transactions that hold it or wait
    for it, and a wait has a timeout only if one is ahead. `release` takes the holder out of that count.
    """
    lock = writer.lock
    if lock is None:  # the lock is free: to save memory, the object exists only while it is held
        lock = writer.lock = WriteLock(transactions=int(for_transaction))
    else:
        wait_s = _wait_limit_s(lock, writer.context) if lock.transactions else None
        lock.transactions += for_transaction
        try:
            await _wait(writer, lock, wait_s)
        except BaseException:
            lock.transactions -= for_transaction
            raise
    if for_transaction:
        lock.is_in_transaction, lock.holder = True, writer.context.current_turn()


def release(writer: LockOwner) -> None:
    """Pass the lock to the oldest waiter, or free it. It is never free in between, so no new write can overtake."""
    lock = writer.lock
    assert lock is not None
    lock.sending, lock.awaits_store = None, False
    if lock.replacement is not None:  # the write has failed
        lock.replacement.end()
        lock.replacement = None
    if lock.is_in_transaction:
        lock.transactions -= 1  # `acquire` has counted this holder
        lock.is_in_transaction, lock.holder = False, None
    while lock.waiters:
        waiter, _ = lock.waiters.popleft()
        if not waiter.cancelled():
            waiter.set_result(None)  # that waiter now holds the lock
            return
    writer.lock = None


def fail_waiters(writer: LockOwner, waiting: Turn, *, unless: Callable[[Turn], bool]) -> None:
    """If the turn that is `waiting` for the store holds the lock, fail the other methods that wait for the lock."""
    lock = writer.lock
    if lock is None or not (lock.holder is waiting if lock.is_in_transaction else lock.sending is not None):
        return
    lock.awaits_store = True
    for waiter, turn in lock.waiters or ():
        if turn is not None and not (waiter.done() or turn is waiting or unless(turn)):
            error = StorageUnavailableError(
                f"Cannot save {writer.what}: the database is unavailable. Nothing was written"
            )
            error.was_sent = False
            waiter.set_exception(error)
    lock.waiters = deque((waiter, turn) for waiter, turn in lock.waiters or () if not waiter.done())


@asynccontextmanager
async def holding(writer: LockOwner) -> AsyncIterator[None]:
    await acquire(writer)
    try:
        yield
    finally:
        release(writer)


async def _wait(writer: LockOwner, lock: WriteLock, wait_s: float | None) -> None:
    """Return once `release` has passed the lock to this task. If this raises, the task does not hold the lock."""
    if lock.waiters is None:
        lock.waiters = deque()
    waiter, turn = asyncio.get_running_loop().create_future(), method_turn(writer.context)
    lock.waiters.append((waiter, turn))
    if turn is not None:
        turn.is_held = True
    try:
        async with asyncio.timeout(wait_s):
            await waiter
    except BaseException as error:
        waiter.cancel()  # makes `release` skip this waiter, but has no effect if it has already passed the lock here
        if not waiter.cancelled() and waiter.exception() is None:
            release(writer)  # it has, so pass the lock on, or no write could ever get it again
        if isinstance(error, TimeoutError):
            raise StateError(
                f"Cannot write the state of {writer.what}: timed out after {wait_s:.0f} s waiting for "
                "another transaction of this grain. Nothing was written. Move slow work out of the transaction"
            ) from None
        raise
    finally:
        if turn is not None:
            turn.is_held = False


def deadlock_of(lock: WriteLock, context: ActivationView) -> str | None:
    """If the transaction that holds `lock` waits for the running call, return the error message for its writes."""
    turn = context.current_turn()
    if turn is None or lock.holder is None or not lock.holder.waits_for(turn.headers):
        return None
    return (
        f"Cannot write the state of {context.cluster_identity}: its open transaction waits for this call "
        f"({' -> '.join(calls_in(turn.headers))}), so both would deadlock. Nothing was written. Make the call "
        "after the transaction, or with `self.outbox.call`"
    )


def _wait_limit_s(lock: WriteLock, context: ActivationView) -> float:
    """How long the running code may wait behind a transaction. Raises StateError if that wait would deadlock."""
    turn = context.current_turn()
    if (deadlock := deadlock_of(lock, context)) is not None:
        raise StateError(deadlock)
    deadline = None if turn is None else turn.waits_until
    return WAIT_S if deadline is None else max(WAIT_S, deadline - context.system.now())
