"""atomic: lets several states of a grain, its reminders and its calls be saved in one write.

async with atomic(self):
    await self.seats.put(seat, name)
    await self.sold.save(self.sold.value + 1)

@atomic
async def book(self, seat: str) -> None: ...
"""

from __future__ import annotations

import asyncio
import inspect
from collections import ChainMap
from collections.abc import Callable, Collection, Iterator, Mapping
from contextvars import Token
from functools import wraps
from types import TracebackType
from typing import Any, Final, Self, TypeVar, overload

from dbgrains.config import described
from dbgrains.errors import ReminderOutdatedError, StateError, StateFencedError
from dbgrains.grains.atomic_step import ATOMIC_STEP, AtomicStep
from dbgrains.grains.codec import PASSES_ARGUMENTS_ON
from dbgrains.grains.context import GrainBase
from dbgrains.grains.effects import Operation
from dbgrains.grains.interleaving import TurnMode
from dbgrains.grains.state_store import ReminderWrite, StateTransaction
from dbgrains.grains.turns import CURRENT_TURN, MessageTurn, Turn, mailbox_turn, responsible_turns
from dbgrains.pubsub.messages import TopicMessage
from dbgrains.reminders.calls import is_method, is_of_later_call, was_called_later
from dbgrains.state.changes import Changes
from dbgrains.state.message_notes import MessageCall
from dbgrains.state.session import session_of
from dbgrains.storage.value_in_memory import ValueSave

F = TypeVar("F", bound=Callable[..., Any])

CHANGES_MAX: Final = 10_000
"""Largest number of changes in one atomic step. The database does nothing else meanwhile."""


class AtomicBlock:
    """Lets everything that the states of a grain save within the block take effect in one step, when the block ends.

    When the block raises, nothing is saved. Within it the states show what was stored before, except that `get` of a
    map knows the entries that the block has changed. A block within a block is a part of the outer one: when it raises,
    only its own changes are left out. Reminders that the block sets, cancels or acknowledges are part of the step, too.
    """

    def __init__(self, grain: GrainBase) -> None:
        session = session_of(grain)
        if session is None:
            raise TypeError(
                f"atomic: got {described(grain)}; expected a grain that declares states, as in atomic(self)"
            )
        self._session = session
        self._changes = Changes()
        self._is_open = self._has_raised = False
        self._corrections: int | None = None
        """`StateSession.corrections` when the block saved its first value."""
        self._before: Token[AtomicStep | None] | None = None
        self._turn: Turn | MessageTurn | None = None
        self._outer: AtomicBlock | None = None
        self._transaction: StateTransaction | None = None
        self._savepoint: Any = None
        """The part of the outer block's transaction that belongs to this one."""
        self._connecting = asyncio.Lock()
        """Held by the part that uses the connection: parts of a transaction can't overlap."""
        self._notes_message = self._has_lock = False
        self._message_calls: list[MessageCall] = []
        """The calls of `on_receive` that take effect with this block."""
        self.acknowledges = False
        self._failed_saves: list[ValueSave[Any]] = []
        """The saves of the blocks within this one that have raised."""

    def add(self, changes: Changes) -> None:
        self._check_not_failed()
        step = next(self._open_steps())
        if any(one._changes.forgets for one in step._open_steps()):
            raise StateFencedError(
                f"states of {self._session.what}: this atomic step forgets the grain, so nothing can be saved after "
                "that. Let `await self.forget()` be its last change"
            )
        if sum(one._changes.size for one in step._open_steps()) + changes.size > CHANGES_MAX:
            raise ValueError(f"states of {self._session.what}: more than {CHANGES_MAX:,} changes in one atomic step")
        step._changes.add(changes)
        for one in step._open_steps():
            if changes.saves and one._corrections is None:
                one._corrections = self._session.corrections

    def pending(self, name: str, key: bytes, stored: bytes | None) -> bytes | None:
        """The value that an entry of a map will have after this step. `stored` is the one that it has now."""
        for step in self._open_steps():
            if (of_map := step._changes.maps.get(name)) is not None:
                if key in of_map.entries:
                    return of_map.entries[key]
                if of_map.clears:
                    return None
        return stored

    def _open_steps(self) -> Iterator[AtomicBlock]:
        """The `_steps` that have not ended: a task may outlast its block."""
        return (step for step in self._steps() if step._is_open)

    def _steps(self) -> Iterator[AtomicBlock]:
        """This block and those around it."""
        step: AtomicBlock | None = self
        while step is not None:
            yield step
            step = step._outer

    def _check_not_failed(self) -> None:
        """Refuse a task of a block that has raised, such as one of a `gather`: it would save a half of the step."""
        if any(step._has_raised for step in self._steps()):
            self._warn("save of a failed atomic step refused")  # usually nobody awaits the task any more
            raise StateError(
                f"states of {self._session.what}: this task was started in an atomic step that has failed; nothing "
                "written. Start a task that is to outlast the step before or after it"
            )

    @property
    def handles_message(self) -> bool:
        """True if this block, or one around it, notes that a message of a topic is handled."""
        return any(step._notes_message for step in self._open_steps())

    async def note_message(self, message: TopicMessage, arguments: object) -> bool:
        """Note that this block handles a message of a topic, unless an outer one does. False: it was handled before."""
        if self.handles_message:
            return True
        self._notes_message = True
        call = self._session.messages.count_call(arguments)
        for step in self._open_steps():
            step._message_calls.append(call)
        if self._outer is None:
            await self._session.messages.one_at_a_time.acquire()
            self._has_lock = True
        return await self._session.messages.begin(message, call.number, is_inner=self._outer is not None)

    # --- for reminders ------------------------------------------------------------------------------------

    @property
    def reminders(self) -> Mapping[str, ReminderWrite]:
        return ChainMap(*(step._changes.reminders for step in self._open_steps()))

    @property
    def unanswered_reminders(self) -> Collection[str]:
        return self._session.unanswered_reminders

    @property
    def transaction(self) -> StateTransaction | None:
        """The transaction of the outermost block, once it has begun."""
        return next((step._transaction for step in self._open_steps() if step._transaction is not None), None)

    def belongs_to(self, context: Any) -> bool:
        """True if the block takes the writes of the activation with this context, or refuses them."""
        return self._session.context is context and any(one._is_open or one._has_raised for one in self._steps())

    def keeps(self, reminders: Any) -> bool:
        """True if the reminders in this ReminderStore can be written with the states."""
        return self._session.keeps(reminders)

    def change_reminder(self, name: str, change: ReminderWrite, saved: Callable[[], None]) -> None:
        self.add(Changes(reminders={name: change}, saved=saved))

    # ------------------------------------------------------------------------------------------------------

    async def connection(self) -> Any:
        """The connection of the database, for data of your own that takes effect in the same transaction.

        An `asyncpg.Connection` with PostgresStateStore; ConfigError with other stores. The transaction begins here, and
        begins only if this activation may write. Until the block ends, nothing else of this grain is saved. What a
        block within a block has written is undone when that one raises.
        """
        return (await self._begun()).connection

    async def _begun(self) -> StateTransaction:
        """The transaction of the outermost block, with a savepoint for this one if it is a part."""
        if not self._is_open:
            raise RuntimeError(f"states of {self._session.what}: the atomic step is not open")
        if self._outer is None:
            async with self._connecting:
                if self._transaction is None:
                    self._transaction = await self._session.begin(self._corrections)
        elif self._transaction is None:
            transaction = await self._outer._begun()
            await self._outer._connecting.acquire()
            try:
                self._savepoint = await transaction.begin_part()
            except BaseException:
                self._outer._connecting.release()
                raise
            self._transaction = transaction
        return self._transaction

    async def __aenter__(self) -> Self:
        if self._is_open:
            raise RuntimeError(
                f"states of {self._session.what}: this atomic step is open already; write atomic(self) for each block"
            )
        if (outer := self._session.step) is not None:
            outer._check_not_failed()
        self._outer = outer
        self._changes = Changes()
        self._session.open_changes[self._changes] = None
        self._message_calls, self._failed_saves, self.acknowledges = [], [], False
        self._transaction = self._corrections = None
        self._is_open, self._has_raised = True, False
        self._before = ATOMIC_STEP.set(self)
        self._turn = CURRENT_TURN.get()
        if isinstance(self._turn, Turn):
            self._turn.open_steps += 1
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._is_open, self._has_raised = False, error is not None
        assert self._before is not None
        ATOMIC_STEP.reset(self._before)
        if self._outer is None and len(self._changes.handled) > 1:
            self._session.messages.complete(self._changes)
        saves = list(self._changes.saves)  # the write drops those that another has stored
        try:
            if self._outer is None and error is None and self._changes.elsewhere:
                await self._change_elsewhere()
            if self._outer is not None:
                await self._end_part(commits=error is None)
            elif self._transaction is not None:
                with Operation(responsible_turns(self._session.context), is_repeatable=error is not None):
                    await self._session.finish(self._transaction, None if error is not None else self._changes)
            elif error is None and self._changes.size:
                await self._session.write(self._changes, self._corrections)
        except BaseException as failed:
            error = failed
            raise
        finally:
            self._session.open_changes.pop(self._changes, None)
            if self._has_lock:
                self._session.messages.one_at_a_time.release()
            if isinstance(self._turn, Turn):
                self._turn.open_steps -= 1
            if error is not None:
                self._failed(error, saves)
            elif self.acknowledges and self._outer is not None:
                self._outer.acknowledges = True
            elif self.acknowledges and isinstance(self._turn, Turn):
                self._turn.is_acknowledged = True

    async def _change_elsewhere(self) -> None:
        try:
            await self._changes.change_elsewhere()
        except BaseException:
            self._has_raised = True
            if self._transaction is not None:
                await self._session.finish(self._transaction, None)
            raise

    def _failed(self, error: BaseException, saves: list[ValueSave[Any]]) -> None:
        self._session.messages.note_failed(self._message_calls)
        comes_again = any(step._message_calls for step in (self, *self._open_steps()))
        self._session.restore_after(error, saves, comes_again=comes_again and bool(saves))
        is_later_call = isinstance(self._turn, Turn) and is_of_later_call(self._turn)
        if self._outer is not None:
            *_, outermost = self._steps()
            outermost._failed_saves += saves
        elif isinstance(error, ReminderOutdatedError):
            if isinstance(self._turn, Turn) and self._turn.is_acknowledged:  # so this step was no repeat
                self._warn(
                    "atomic step not saved, because another one has acknowledged its call",
                    advice="mark the called method @atomic",
                )
        elif comes_again or is_later_call:
            self._warn_of_changes_that_stay([*saves, *self._failed_saves])
        if comes_again and self._outer is None:  # now, or the next call in this turn would save these changes
            self._session.restore_values()

    def _warn(self, event: str, **details: str) -> None:
        context = self._session.context
        context.system.summary.warning(event, {"identity": context.identity, **details}, kind=context.kind)

    def _warn_of_changes_that_stay(self, saves: list[ValueSave[Any]]) -> None:
        """Warn if the next attempt may find changes in place of this one, and make them a second time.

        They are not taken back: the grain's other attributes would not go back with them. A step that has moved items
        from a buffer into a state would lose these.
        """
        context, values = self._session.context, self._session.values
        # Values go back in a turn of the mailbox. Another attempt of a `@reentrant` method doesn't wait for that.
        is_reentrant = isinstance(self._turn, Turn) and self._turn.mode is TurnMode.FREE
        is_late = is_reentrant and mailbox_turn(context) not in (None, self._turn)
        may_stay = any(value.keeps_unsaved_changes(goes_back_late=is_late) for value in values)
        if may_stay or any(save.is_overtaken for save in saves):
            self._warn(
                "changes in place of a failed atomic step may count twice", advice="change a state just before its save"
            )

    async def _end_part(self, *, commits: bool) -> None:
        """Hand the changes to the outer block, or drop them."""
        assert self._outer is not None
        if self._transaction is not None:
            try:
                await self._transaction.end_part(self._savepoint, commits=commits)
            finally:
                self._outer._connecting.release()
        if commits and self._changes.size:
            if self._session.step is None:  # this block has outlasted the outer one
                await self._changes.change_elsewhere()
            await self._session.save(self._changes)


@overload
def atomic(what: GrainBase) -> AtomicBlock: ...


@overload
def atomic(what: F) -> F: ...


def atomic(what: Any) -> Any:
    """Save in one step: what an `async with atomic(self):` block saves, or all that an `@atomic` method does.

    When a reminder or an outbox calls an `@atomic` method, the step also notes that this call is done. So all that the
    method saves counts once, however often the call comes: then ReminderOutdatedError is raised before the method runs.

    An `@atomic` `on_receive` notes in the same way which messages of a topic it has handled. One that comes again does
    nothing. If a subclass calls it several times for one message, each of these calls counts once. A call with the
    arguments of one that has failed in this turn is another attempt of that one.
    """
    if not inspect.iscoroutinefunction(what):
        return AtomicBlock(what)

    @wraps(what)
    async def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        async with AtomicBlock(self) as block:
            context = self.context
            if (message := TopicMessage.of(context)) is not None and is_method(type(self), "on_receive", what):
                if not await block.note_message(message, (args, kwargs)):
                    return None
            elif was_called_later(self, what):
                await context.system.cluster.reminders.of(context).acknowledge()
            return await what(self, *args, **kwargs)

    setattr(method, PASSES_ARGUMENTS_ON, method)
    return method
