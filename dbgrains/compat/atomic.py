"""atomic: batches several saves of a grain into one write. New code should use `transaction`.

Unlike a transaction, an atomic block does not read its own writes, roll back mutations or isolate concurrent calls.
Programs may rely on that, so the block only warns where it is likely to lose an update.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeVar, overload

from dbgrains.actor.cells.queries import is_in_turn
from dbgrains.core.activation.turns.queries import recorded_mailbox_turn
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

F = TypeVar("F", bound=Callable[..., object])


class AtomicBlock(Block):
    """Writes everything that the grain saves inside the block at once, when the block exits. If the block raises,
    nothing is written, and the values that it has saved are rolled back in memory before the grain's next call.

    Until it exits, reads return the stored state; only `get` of a map sees the block's writes. If a nested block
    raises, only its own saves are dropped.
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
        """Return the database transaction. A nested block gets a savepoint in it, so that it can fail alone.

        Savepoints cannot overlap, but concurrent tasks may each open a nested block. So a block holds the outer block's
        `_connecting` lock as long as its savepoint exists: from here until `_end_nested`.
        """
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
        """Pass the changes to the outer block, or drop them after an `error`."""
        assert self._outer is not None
        if self._sql is not None:  # `_sql_transaction` has started a savepoint, and acquired the lock for it
            try:
                await self._sql.database.end_part(self._savepoint, commits=error is None)
            finally:
                self._outer._connecting.release()
        if error is None and self._changes.size:
            # Usually, `save` only adds to the outer block. But a background task may finish this block after the outer
            # one has ended. `save` then writes immediately, so changes in other databases must come first, as in a
            # commit.
            has_outer_block_ended = self._session.block is None
            if has_outer_block_ended:
                await self._changes.apply_external()
            await self._session.save(self._changes)

    def _failed(self, error: BaseException, saves: list[ValueSave[Any]]) -> None:
        """Schedule the rollback of the block's `saves`, and warn of the mutations that it will not undo."""
        super()._failed(error, saves)
        # If the write of a timer has an unknown outcome, its mutations usually stay in memory for the next save. A
        # topic message is redelivered instead. Its handler would then append the same item twice, for example, so its
        # mutations are always rolled back.
        is_topic_message = self._handles_topic_message()
        self._session.roll_back_after(error, saves, even_outside_methods=is_topic_message and bool(saves))
        if self._outer is not None:  # leave the warnings to the outermost block, which may still succeed
            *_, outermost = self._blocks()
            outermost._failed_saves += saves
            return
        is_outdated_reminder = isinstance(error, ReminderOutdatedError)  # a duplicate, or rescheduled or cancelled
        if not is_outdated_reminder:
            is_reminder_or_job = self._turn is not None and is_queue_call(self._turn)
            self._warn_of_mutations(
                [*saves, *self._failed_saves], will_be_retried=is_topic_message or is_reminder_or_job
            )
        if is_topic_message:
            # The scheduled rollback runs between turns. But this turn may handle more messages, which would save these
            # changes, so roll back now.
            self._session.roll_back_values()

    def _handles_topic_message(self) -> bool:
        """True if this block, or one around or inside it, has the deduplication receipt of a topic message."""
        blocks = (self, *self._open_blocks())
        receipts = (one for block in blocks for one in (block._receipt, *block._nested_receipts))
        return any(isinstance(receipt, MessageReceipt) for receipt in receipts)

    def _warn_of_mutations(self, saves: list[ValueSave[Any]], *, will_be_retried: bool) -> None:
        """Warn of mutations, such as `self.items.value.append(x)`, that survive the failure of this block.

        A mutation survives in three cases:

        1. The block has not saved the value, so it is not rolled back. That is deliberate: plain attributes are not
           either, so a block that has moved items from an attribute into a state would lose them.
        2. The rollback waits for another running call, but the retry of this `@reentrant` method does not.
        3. A later save of the same object, outside this block, has already stored the mutation.
        """
        context = self._session.context
        is_reentrant = self._turn is not None and self._turn.mode is TurnMode.FREE
        other_turn_is_running = is_in_turn(context) and recorded_mailbox_turn(context) is not self._turn
        retry_may_precede_rollback = will_be_retried and is_reentrant and other_turn_is_running  # case 2
        not_rolled_back: list[ValueInMemory[Any]] = [
            value
            for value in values_used(self._session)
            if (retry_may_precede_rollback or not value.needs_rollback) and value.has_unsaved_changes
        ]
        stored_by_later_save = [save.of for save in saves if save.is_overtaken]  # case 3
        for value in not_rolled_back + stored_by_later_save:
            self._warn_once(
                "mutations of a failed atomic step may be applied twice"
                if will_be_retried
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

    New code should use a `transactional=True` class, or a `transaction` block. Inside `atomic`, reads do not see
    earlier saves, and a failure does not undo mutations.

    The decorator deduplicates reminders, outbox calls and topic messages, as `@transaction` does.
    """
    return in_block(what, AtomicBlock) if inspect.iscoroutinefunction(what) else AtomicBlock(what)
