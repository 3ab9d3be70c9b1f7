"""atomic: batches several saves of a grain into one write. New code should use `transaction`.

Unlike a transaction, an atomic block does not read its own writes, roll back mutations or isolate concurrent calls.
Programs may rely on that, so the block only warns where it is likely to lose an update.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeVar, overload

from dbgrains.actor.cells.status import RUNNING
from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import ReminderOutdatedError
from dbgrains.reminders.calls import is_queue_call
from dbgrains.state.commit.block import Block, BlockState
from dbgrains.state.commit.changes import Changes
from dbgrains.state.commit.sql_transaction import SqlTransaction
from dbgrains.state.commit.value_in_memory import ValueInMemory, ValueSave, values_used
from dbgrains.state.receipts.exactly_once import in_block
from dbgrains.state.receipts.message_dedup import MessageReceipt

F = TypeVar("F", bound=Callable[..., Any])


class AtomicBlock(Block):
    """Writes everything that the grain saves inside the block at once, when the block exits.

    If the block raises, nothing is written. Until it exits, reads return the stored state; only `get` of a map sees the
    block's writes. If a nested block raises, only its own saves are dropped.
    """

    keyword, noun = "atomic", "atomic step"

    async def _begin(self) -> None:
        self._savepoint: Any = None
        self._failed_saves: list[ValueSave[Any]] = []
        """The saves of nested blocks that have raised."""
        self._replaced: set[ValueInMemory[Any]] = set()
        """Values with a pending `save(other)`, which reads do not see yet."""
        self._read_stale: set[ValueInMemory[Any]] = set()

    def add(self, changes: Changes) -> None:
        super().add(changes)
        block = self._open_blocks()[0]
        for save in changes.saves:
            if save.of in block._read_stale:
                self._warn_once(
                    "atomic step saves a value twice and read it in between, so the first save is lost", save.of
                )
            if not save.is_in_place:
                block._replaced.add(save.of)

    def draft_of(self, value: ValueInMemory[Any]) -> None:
        blocks = self._open_blocks()
        if any(value in block._replaced for block in blocks):
            blocks[0]._read_stale.add(value)

    async def _sql_transaction(self) -> SqlTransaction:
        """Give a nested block a savepoint, so that it can fail alone."""
        if self._sql is not None and self._state is BlockState.OPEN:
            return self._sql
        sql = await super()._sql_transaction()
        if self._outer is not None:
            await self._outer._connecting.acquire()
            try:
                self._savepoint = await sql.database.begin_part()
            except BaseException:
                self._outer._connecting.release()
                raise
            self._sql = sql
        return sql

    async def _end_nested(self, error: BaseException | None) -> None:
        """Pass the changes to the outer block, or drop them."""
        assert self._outer is not None
        if self._sql is not None:
            try:
                await self._sql.database.end_part(self._savepoint, commits=error is None)
            finally:
                self._outer._connecting.release()
        if error is None and self._changes.size:
            if self._session.block is None:  # this block has outlived the outer one
                await self._changes.apply_external()
            await self._session.save(self._changes)

    def _failed(self, error: BaseException, saves: list[ValueSave[Any]]) -> None:
        super()._failed(error, saves)
        receipts = (one for block in (self, *self._open_blocks()) for one in (block._receipt, *block._nested_receipts))
        is_message = any(isinstance(receipt, MessageReceipt) for receipt in receipts)
        self._session.roll_back_after(error, saves, even_outside_methods=is_message and bool(saves))
        if self._outer is not None:
            *_, outermost = self._blocks()
            outermost._failed_saves += saves
            return
        if not isinstance(error, ReminderOutdatedError):
            is_retried = is_message or (self._turn is not None and is_queue_call(self._turn))
            self._warn_of_mutations([*saves, *self._failed_saves], is_retried=is_retried)
        if is_message:  # now, or the next call in this turn would save these changes
            self._session.roll_back_values()

    def _warn_of_mutations(self, saves: list[ValueSave[Any]], *, is_retried: bool) -> None:
        """Warn of mutations that survive the failure.

        They are not rolled back, because plain attributes would not be: a block that has moved items from a buffer into
        a state would lose them.
        """
        context = self._session.context
        # The rollback of a failed save runs in a mailbox turn. A retry of a `@reentrant` method does not wait for it.
        is_reentrant = self._turn is not None and self._turn.mode is TurnMode.FREE
        is_in_other_turn = bool(context._status & RUNNING) and context._mailbox_turn is not self._turn
        is_late = is_retried and is_reentrant and is_in_other_turn
        mutated: list[ValueInMemory[Any]] = [
            value
            for value in values_used(self._session)
            if (is_late or not value.needs_rollback) and value.has_unsaved_changes
        ]
        for value in mutated + [save.of for save in saves if save.is_overtaken]:
            self._warn_once(
                "mutations of a failed atomic step may be applied twice"
                if is_retried
                else "failed atomic step left a mutation in memory, and the next save will persist it",
                value,
            )

    def _warn_once(self, event: str, value: ValueInMemory[Any]) -> None:
        context = self._session.context
        method = self._turn.method if self._turn is not None else context.name_of(context.message)
        context.system.summary.warning_once(
            event,
            {"identity": context.identity},
            kind=context.kind,
            method=method,
            state=value.name,
            advice="use `transaction`, which reads its own writes and rolls back",
        )


@overload
def atomic(what: GrainBase) -> AtomicBlock: ...


@overload
def atomic(what: F) -> F: ...


def atomic(what: Any) -> Any:
    """Batch the saves of an `@atomic` method or an `async with atomic(self):` block into one write.

    Prefer `transaction`. Inside `atomic`, reads do not see earlier saves, and a failure does not undo mutations.

    The decorator deduplicates reminders, outbox calls and topic messages, as `@transaction` does.
    """
    return in_block(what, AtomicBlock) if inspect.iscoroutinefunction(what) else AtomicBlock(what)
