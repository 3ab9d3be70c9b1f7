"""WriteLock: serializes the writes of one activation in FIFO order.

A plain save holds the lock for one round trip, which the store's timeout bounds. A transaction holds it while the
application's code runs. So a wait behind a transaction has a deadline, and fails immediately if it would deadlock.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, Literal

from dbgrains.activation.call_chain import calls_in
from dbgrains.activation.open_transaction import transaction_of
from dbgrains.activation.turn import Turn
from dbgrains.errors import StateError

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell

WAIT_S: Final = 30.0
"""Timeout of a wait behind a transaction. It is extended to the caller's deadline if that is later."""


class WriteLock(asyncio.Lock):
    """The write lock of one activation."""

    transactions = 0
    """Number of transactions that hold the lock or wait for it."""
    is_in_transaction = False
    _holder: Turn | None = None

    def __init__(self, context: GrainCell) -> None:
        super().__init__()
        self._context = context

    async def acquire(self) -> Literal[True]:
        return await (self._acquire_behind_transaction() if self.transactions else super().acquire())

    async def acquire_for_transaction(self) -> None:
        # Choose before counting this transaction, or it would always seem to wait behind another one.
        acquiring = self._acquire_behind_transaction() if self.transactions else super().acquire()
        self.transactions += 1
        try:
            await acquiring
        except BaseException:
            self.transactions -= 1
            raise
        self.is_in_transaction, self._holder = True, self._context.current_turn()

    def release_transaction(self) -> None:
        self.transactions -= 1
        self.is_in_transaction, self._holder = False, None
        self.release()

    async def _acquire_behind_transaction(self) -> Literal[True]:
        context = self._context
        turn = context.current_turn()
        self._check_no_deadlock(turn)
        deadline = None if turn is None else turn.waits_until
        wait_s = WAIT_S if deadline is None else max(WAIT_S, deadline - context.system.now())
        try:
            async with asyncio.timeout(wait_s):
                return await super().acquire()
        except TimeoutError:
            raise StateError(
                f"Cannot write the state of {context.cluster_identity}: timed out after {wait_s:.0f} s waiting for "
                "another transaction of this grain. Nothing was written. Move slow work out of the transaction"
            ) from None

    def _check_no_deadlock(self, turn: Turn | None) -> None:
        holder, grain = self._holder, self._context.cluster_identity
        if self.is_in_transaction and (block := transaction_of(self._context)) is not None and block.is_isolated:
            raise StateError(f"Cannot reload the state of {grain} inside a transaction. Call `load()` before it")
        if holder is None or turn is None:
            return
        if holder.waits_for(turn.headers):
            raise StateError(
                f"Cannot write the state of {grain}: its open transaction waits for this call "
                f"({' -> '.join(calls_in(turn.headers))}), so both would deadlock. Nothing was written. Make the call "
                "after the transaction, or with `self.outbox.call`"
            )
