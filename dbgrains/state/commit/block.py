"""Block: the commit path of a `transaction`.

A block collects the changes of one grain (state, reminders and jobs) and commits them in one fenced write. The
running code finds its block in a context variable, so tasks that the block starts write to it too. Subclasses decide
what reads see, and what a nested block means. A block does not know who has called it: `exactly_once` gives it a
`Receipt`.

Start with `Block.__aexit__`. docs/design/transactions.md has the races that a commit prevents.
"""

from __future__ import annotations

import asyncio
from collections import ChainMap
from collections.abc import Callable, Collection, Iterator, Mapping
from contextvars import Token
from enum import Enum
from functools import cached_property
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self, TypeVar, cast

from dbgrains.config import described_type
from dbgrains.core.activation.turns.open_transaction import OPEN_TRANSACTION, OpenTransaction
from dbgrains.core.activation.turns.outage import mark_if_outage
from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.core.grains.context import GrainBase
from dbgrains.errors import ConfigError, ReminderOutdatedError, StateError, StateFencedError
from dbgrains.interfaces.state_store import ReminderWrite, StateTransaction
from dbgrains.reminders.calls import is_acknowledged, mark_acknowledged
from dbgrains.state.checks.call_record import record_of
from dbgrains.state.checks.mistakes import CALL_BEFORE_ROLLBACK, report_in_turn
from dbgrains.state.commit.changes import Changes
from dbgrains.state.commit.sql_transaction import SqlTransaction
from dbgrains.state.commit.value_in_memory import ValueInMemory
from dbgrains.state.commit.value_save import ValueSave
from dbgrains.state.receipts.receipt import Receipt
from dbgrains.state.session import session_of

if TYPE_CHECKING:
    from dbgrains.core.grains.host import HostCluster
    from dbgrains.state.commit.draft import Draft

T = TypeVar("T")

CHANGES_MAX: Final = 10_000
"""Largest number of changes in one block. Redis serves no other command while it applies them."""


class BlockState(Enum):
    """The life cycle of a block."""

    CLOSED = "closed"
    """Not entered yet, or exited normally. The saves of tasks that outlive the block are plain saves."""
    OPEN = "open"
    FAILED = "failed"
    """Exited with an exception. Tasks that outlive the block cannot save: they would apply half of it."""


class Block:
    """An `async with transaction(grain)` block. It collects the grain's saves, and commits them in
    one write when the outermost block exits normally. That write includes a *receipt* for the call or message that is
    being handled, by which a duplicate is recognized.
    """

    _deadlock: str | None = None
    """Set in a callback, which runs without the write lock and can only read. It is the error message for a write."""

    _has_group_commit: ClassVar[bool] = False
    """True for the block of a `@group_commit` method, which may have no direct effect."""
    _new_keys: Collection[str] = ()
    """Idempotency keys that the block's group has found not to be stored."""
    _stored_jobs: Collection[object] = ()
    """Jobs that the block's group has found to be stored."""

    # Set on entry:
    _direct_call: str
    """The block's first call or publish, which a rollback cannot undo. Empty if it has made none."""
    _changes: Changes
    _receipt: Receipt | None
    """None unless the block wraps a method whose call may be a duplicate."""
    _nested_receipts: list[Receipt]
    """The receipts of the blocks in this one, which take effect only if it commits."""
    _must_write: bool
    _has_shield: bool
    _reset_token: Token[OpenTransaction | None]

    def __init__(self, grain: GrainBase) -> None:
        session = session_of(grain)
        if session is None:
            if getattr(type(grain), "__dbgrains_states__", None) is not None:
                name = type(grain).__name__
                raise TypeError(
                    f"transaction: the state of this {name} is not loaded. It is not available in __init__, nor on "
                    f"an object that you constructed yourself. Call the grain through cluster.grain({name}, identity)"
                )
            raise TypeError(
                f"transaction: got {described_type(grain)}; expected a grain that declares states, as in "
                f"transaction(self). Its class needs a State, StateMap or StateList attribute"
            )
        self._session = session
        self._cluster: HostCluster = session.context._system.cluster
        self._state = BlockState.CLOSED
        self._outer: Self | None = None
        """The block in which this one is nested."""
        self._turn: Turn | None = None
        """The call or message during which the block was entered."""
        self._sql: SqlTransaction | None = None
        """The database transaction, once `connection()` has started it."""
        self._corrections_at_save: int | None = None
        """`StateWriter.corrections` at the first save of a value. If it rises, that save used a stale read."""
        self.acknowledges = False
        """True if the commit records that the running reminder or job is done."""

    # --- collecting changes -------------------------------------------------------------------------------

    def add(self, changes: Changes) -> None:
        """Add the changes of one save to the commit. Raises if the block cannot take any more."""
        self._check_not_failed()
        if self._deadlock is not None:
            raise StateError(self._deadlock)
        blocks = self._open_blocks()
        size = changes.size  # nested blocks end up in one write, so the limit applies to their sum
        for block in blocks:
            size += block._changes.size
            if block._changes.forgets:
                raise StateFencedError(
                    f"Cannot save {self._session.what}: this transaction deletes the grain. Make `await self.forget()` "
                    "its last change"
                )
        if size > CHANGES_MAX:
            raise self._too_many_changes()
        blocks[-1]._changes.add(changes)  # nested transactions fail together, so the outermost one collects
        if changes.forgets:
            self._forgetting()
        # An earlier write without a reply may yet turn out to be applied, so that these values came from stale state.
        # `corrections` counts such discoveries, and the commit is rejected if it has risen since the first save.
        for block in blocks:
            if changes.saves and block._corrections_at_save is None:
                block._corrections_at_save = self._session.corrections

    def _forgetting(self) -> None:
        """Called when the block's body deletes the grain."""

    def _too_many_changes(self) -> ValueError:
        return ValueError(f"Cannot save {self._session.what}: more than {CHANGES_MAX:,} changes in one transaction")

    def _record_call(self, name: str) -> None:
        if self._is_of_running_code:
            for block in self._open_blocks():
                block._direct_call = block._direct_call or name

    def _count_effect(self) -> None:
        if self._turn is not None and self._is_of_running_code:
            self._turn.direct_effects += 1

    def _uncount_effect(self) -> None:
        if self._turn is not None and self._is_of_running_code:
            self._turn.direct_effects -= 1

    @property
    def _is_of_running_code(self) -> bool:
        """False in another grain's turn that has inherited the context variable."""
        return (turn := CURRENT_TURN.get()) is None or turn.cell is self._session.context

    @property
    def _is_in_group_commit(self) -> bool:
        return any(block._has_group_commit for block in self._open_blocks())

    def _check_direct_effect(self, effect: str) -> None:
        if self._is_of_running_code and self._is_in_group_commit:
            raise ConfigError(
                f"{self._session.what}: a @group_commit method cannot {effect}, because the state that it sees may not "
                "be stored yet. That was not done. Use the outbox, as in `self.outbox.call` or `self.outbox.publish`, "
                "or do it in a method without the decorator"
            )

    def _method_started(self) -> None:
        """Called before the body of a `@group_commit` method."""

    def _method_returned(self, result: object) -> None:
        """Called with the result of a `@group_commit` method."""

    @property
    def forgets(self) -> bool:
        """True if the commit will delete the grain."""
        return any(block._changes.forgets for block in self._open_blocks())

    def draft_of(self, value: ValueInMemory[T]) -> Draft[T]:
        """Record that the block uses `value`. Returns the block's uncommitted version."""
        raise NotImplementedError

    def pending(self, name: str, key: bytes, stored: bytes | None) -> bytes | None:
        """The value that a map entry will have after the commit. `stored` is its committed value."""
        for block in self._open_blocks():
            if (map_change := block._changes.maps.get(name)) is not None:
                if key in map_change.entries:
                    return map_change.entries[key]
                if map_change.clears:
                    return None
        return stored

    def _blocks(self) -> Iterator[Self]:
        """This block and those around it."""
        block: Self | None = self
        while block is not None:
            yield block
            block = block._outer

    def _open_blocks(self) -> list[Self]:
        """The `_blocks` that have not exited, innermost first. A task may outlive its block."""
        outer = [] if self._outer is None else self._outer._open_blocks()
        return [self, *outer] if self._state is BlockState.OPEN else outer

    def _check_not_failed(self) -> None:
        """Raise if this block or one around it has failed. A task that outlives it must not store half of its work."""
        if self._outer is not None:
            self._outer._check_not_failed()
        if self._state is BlockState.FAILED:
            self._warn(  # usually no caller awaits the task any more, so the error alone would go unnoticed
                "save of a failed transaction refused",
                help="a task tried to save after the block that started it had failed. Await the task in the block",
            )
            raise StateError(
                f"Cannot save {self._session.what}: the transaction that started this task has failed. Nothing was "
                "written. If the task must outlive the block, start it before or after the block"
            )

    def _warn(self, event: str, **details: str) -> None:
        context = self._session.context
        context.system.summary.warning(event, {"identity": context.identity, **details}, kind=context.kind)

    # --- deduplication ------------------------------------------------------------------------------------

    def _attach(self, receipt: Receipt) -> None:
        """Commit `receipt` with this open block."""
        self._receipt = receipt
        if self._outer is not None:
            for block in self._outer._open_blocks():
                block._nested_receipts.append(receipt)

    @property
    def _has_acknowledged(self) -> bool:
        """True if this block, or one around it, records that the running reminder or job is done."""
        return any(block.acknowledges for block in self._open_blocks())

    # --- for reminders ------------------------------------------------------------------------------------

    @property
    def reminders(self) -> Mapping[str, ReminderWrite]:
        return ChainMap(*(block._changes.reminders for block in self._open_blocks()))

    @property
    def reminders_in_doubt(self) -> Collection[str]:
        return self._session.reminders_in_doubt

    @property
    def transaction(self) -> StateTransaction | None:
        """The database transaction of the outermost block, once it has started."""
        return next((block._sql.database for block in self._open_blocks() if block._sql is not None), None)

    def belongs_to(self, context: object) -> bool:
        """True if the block takes the writes of the activation with this context, or rejects them."""
        if self._state is BlockState.CLOSED:
            return self._outer is not None and self._outer.belongs_to(context)
        return self._session.context is context

    def keeps(self, reminders: object) -> bool:
        """True if one write can change both the state and this ReminderStore."""
        return self._session.keeps(reminders)

    def change_reminder(self, name: str, change: ReminderWrite, saved: Callable[[], None]) -> None:
        self.add(Changes(reminders={name: change}, saved=saved))

    def _require_write(self) -> None:
        """Make the commit write to the database, even if the block changes nothing."""
        for block in self._open_blocks():
            block._must_write = block._deadlock is None

    # --- the application's own tables ---------------------------------------------------------------------

    async def connection(self) -> Any:
        """Return a database connection whose statements commit or roll back with this block.

        It is an `asyncpg.Connection` with PostgresStateStore; other stores raise ConfigError. The database transaction
        starts here, and only if this activation may write. Other writes of this grain wait until the block exits.

        The default statement timeout, a lost connection, a deadlock and a serialization failure count as outages. Your
        code gets asyncpg's exception. If that escapes, the caller's `GrainError` is `retryable`, unless the method had
        other side effects. Constraint violations and timeouts that you set are ordinary errors. By default, a statement
        may take five seconds: see `postgres_options` of `Cluster`.

        If you catch a statement's error, wrap the statement in a savepoint with `async with connection.transaction():`.
        The state is written on the same connection, so undo a `SET LOCAL ROLE` or `SET LOCAL search_path` before the
        block ends.

        Statements run at the database's default isolation level. With `serializable`, even different grains often
        conflict: retry the call, or add `?default_transaction_isolation=read%20committed` to the URL.
        """
        return (await self._sql_transaction()).database.connection

    @cached_property
    def _connecting(self) -> asyncio.Lock:
        """Serializes `connection()` calls."""
        return asyncio.Lock()

    async def _sql_transaction(self) -> SqlTransaction:
        """The database transaction that all nested blocks share. The first call starts it."""
        if self._state is not BlockState.OPEN:
            raise RuntimeError(f"state of {self._session.what}: the transaction is not open")
        if self._deadlock is not None:
            raise StateError(self._deadlock)
        self._check_direct_effect("run its own SQL")
        if self._outer is not None:
            return await self._outer._sql_transaction()
        async with self._connecting:  # or two tasks of the block could each start one
            if self._sql is None:
                sql = SqlTransaction(self._session)
                await sql.begin(self._corrections_at_save)
                self._sql = sql
        return self._sql

    # --- entry and exit -----------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        """Start to collect the saves of the running code, and of the tasks that it starts."""
        session = self._session
        if self._state is BlockState.OPEN:
            raise RuntimeError(
                f"state of {session.what}: this transaction is open already; write transaction(self) for each block"
            )
        outer = session.transaction
        if outer is not None:
            outer._check_not_failed()
        self._outer = cast("Self | None", outer)
        await self._begin()  # this may wait for the write lock and fail, so nothing is registered before it

        # The same object may be entered again after it has exited, so each entry resets it.
        self._changes, self._receipt, self._nested_receipts = Changes(is_commit=True), None, []
        self._sql = self._corrections_at_save = None
        self.acknowledges = self._must_write = False
        self._direct_call = ""
        self._state = BlockState.OPEN
        # `__aexit__` undoes these registrations, whatever the outcome.
        self._cluster._open_transactions += 1
        session.add_open(self._changes)  # a rollback after another call's failure must preserve these saves
        self._reset_token = OPEN_TRANSACTION.set(self)
        self._turn = CURRENT_TURN.get()
        self._has_shield = outer is None or not session.is_transactional  # there, every helper is a nested block
        if self._turn is not None and self._has_shield:
            self._turn.cancel_shields += 1  # a caller that gives up must not cancel the method inside the block
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Commit if the body has succeeded, and otherwise roll back. A nested block leaves the write to the outer one.

        A failed commit is handled like an error in the body, and then raised.
        """
        # Close before the first `await`, or a task could add a save to a write that is already sent.
        self._state = BlockState.CLOSED if error is None else BlockState.FAILED
        OPEN_TRANSACTION.reset(self._reset_token)
        saves = list(self._changes.saves)  # a failure concerns all of them, but the commit may drop some from the list
        try:
            if self._outer is not None:
                await self._end_nested(error)
            elif error is None:
                await self._commit()
            elif self._sql is not None:  # without SQL, nothing has reached the database
                mark_if_outage(error, self._sql.database)  # first, because the rollback releases the connection
                await self._sql.roll_back()
        except BaseException as exit_error:
            error = exit_error
            raise
        finally:
            self._unregister()
            if error is not None:
                self._failed(error, saves)
            elif self.acknowledges:  # the receipt marks the calling reminder or job as done
                self._pass_on_acknowledgement()

    def _unregister(self) -> None:
        """Release what the block has held since its entry."""
        self._cluster._open_transactions -= 1
        self._session.remove_open(self._changes)
        if self._turn is not None and self._has_shield:
            self._turn.cancel_shields -= 1

    def _pass_on_acknowledgement(self) -> None:
        """Record that the reminder or job is done, so that the turn's next block does not take it for a duplicate."""
        if self._outer is not None:  # it is not committed yet
            self._outer.acknowledges = True
        elif self._turn is not None and self._turn.is_method:
            mark_acknowledged(self._turn)

    async def _begin(self) -> None:
        """Prepare the block, before it is open. `_outer` is set."""
        raise NotImplementedError

    async def _end_nested(self, error: BaseException | None) -> None:
        """Exit a block that is inside another one."""
        raise NotImplementedError

    async def _commit(self) -> None:
        """Store the collected changes and the receipt in one write, unless there is nothing to store."""
        session, changes, receipt = self._session, self._changes, self._receipt
        if receipt is not None:
            receipt.add_to(changes)
        if len(changes.handled) > 1:  # each call of `on_receive` has recorded only itself, so merge their records
            session.messages.complete(changes)
        await self._prepare_commit()

        # Both sizes count changes, so they are equal if the application has made none. `_must_write` forces a write.
        has_only_receipt = receipt is not None and changes.size == receipt.size and not self._must_write
        if self._sql is not None:  # the application's statements need a commit even if the state is unchanged
            await self._sql.commit(changes)
        elif has_only_receipt and session.has_no_record:
            # A late call to a deleted grain must not recreate it. The call changed nothing, so a duplicate is harmless.
            self.acknowledges = False  # a calling job or reminder is then done when its method returns
            return
        elif changes.size or self._must_write:
            await session.write(changes, self._corrections_at_save, is_locked=True)
        else:  # the block has only read
            return
        if receipt is not None:
            receipt.committed()
        if session.context.hosted.checks.running and (record := record_of(session.context)) is not None:
            record.has_written = True

    async def _prepare_commit(self) -> None:
        """Do what must succeed before the write. An error fails the block, as if its body had raised."""
        try:
            if self._changes.external:  # changes in other databases, which cannot be part of the write
                await self._changes.apply_external()
        except BaseException:
            self._state = BlockState.FAILED
            if self._sql is not None:
                await self._sql.roll_back()
            raise

    def _failed(self, error: BaseException, saves: list[ValueSave[object]]) -> None:
        """Handle a failure of the block's body or of its commit."""
        for receipt in self._nested_receipts:
            receipt.failed(error)
        if (record := record_of(self._session.context)) is not None:
            record.reads.discard_entries()
        if self._direct_call:
            report_in_turn(CALL_BEFORE_ROLLBACK, self._session.context, self._turn, call=self._direct_call)
        # A reminder or job can be acknowledged only once. If an earlier block of the same call has done that, this one
        # was rejected like a duplicate. One block around the whole method avoids that.
        if self._outer is None and is_acknowledged(self._turn) and isinstance(error, ReminderOutdatedError):
            self._warn(
                "transaction not saved, because another one has acknowledged its call",
                advice="mark the called method @transaction",
            )
