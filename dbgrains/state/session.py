"""StateSession: saves the states of one activation, one write after the other, and decides what a failure means.

    no answer    The write may have taken effect, or may do so later. So before the next save an empty write raises the
                 version, and the unanswered one can't take effect any more. If it has, the states show it from then on,
                 as after any save. A save that repeats the unanswered write needs no empty write: the store knows it by
                 its id. One that would undo a half of it is refused, and so are all saves of a later turn that has read
                 the values from before it.
    conflict     The record has another version than this activation knows, because the database lost data or another
                 program wrote it. The call fails, and the grain starts again with what is stored. Calls that wait go on
                 with the new object.
    fenced       Another activation owns the identity. The call fails, and this activation ends. Calls that wait follow
                 the owner.

`dbgrains/state/value_in_memory` says what a value shows after each of them. Before the next turn after a failure the
session finds out what is stored.

Limits of plain saves after a write with an unknown outcome (a transaction settles that write before it starts):

* Until the write is settled, values and lists show the state before it, while a map may already show it.
* A later turn that read the old state gets StorageUnavailableError, then StateConflictError. `on_stopping` may still
  save other values. An interleaved method is not rejected if the write is settled while it awaits something else.
* Equal appends of concurrent calls look like a retry of one write. Items with an id avoid that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, cast
from urllib.parse import unquote

from dbgrains.activation.atomic_step import step_of
from dbgrains.activation.effects import Operation, record_effect
from dbgrains.activation.turn import Turn, mailbox_turn, method_turn, responsible_turns, running_turn
from dbgrains.actor.messages import Stopping
from dbgrains.actor.propagation import around_step
from dbgrains.config.durability import is_replicated
from dbgrains.errors import (
    ConfigError,
    Outcome,
    ReminderOutdatedError,
    StateConflictError,
    StateError,
    StateFencedError,
    StateLostError,
    StoppedError,
    StorageUnavailableError,
)
from dbgrains.grains.reentrancy import TurnMode
from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import (
    KeepsReminders,
    ReadableStore,
    SaveCode,
    SaveReply,
    StateStore,
    StateTransaction,
    StoredValues,
    TransactionalStore,
    Write,
)
from dbgrains.logger import get_logger
from dbgrains.model.identity import encoded
from dbgrains.state.changes import Changes, is_repeated, leaves_a_half
from dbgrains.state.message_notes import MessageNotes
from dbgrains.state.pending_commit import PendingCommit
from dbgrains.state.value_in_memory import ValueSave
from dbgrains.state.workflows.journal import Journal
from dbgrains.state.workflows.signal_inbox import SignalInbox
from dbgrains.state.write_lock import WriteLock

if TYPE_CHECKING:
    from dbgrains.state.block import Block
    from dbgrains.state.saved_value import SavedValue
    from dbgrains.state.transaction import Transaction

WAIT_S: Final = 2.0
"""Time for which the next turn waits after a failed write, until the store says what it has."""

PAUSE_S: Final = 0.25

ATTEMPTS: Final = 60
"""Number of times that the store is asked afterwards, between other turns. Then the next write finds out."""

IMPORTED: Final = "@import"
"""Name of a note beside the values of a grain that was imported in part: the version that it had then."""

SUBSCRIBED: Final = "@subscribed "
"""Begins the names of notes about subscriptions. No state has a name with a space."""

_NO_CALLS: Final = nullcontext()

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class UnansweredWrite:
    write: Write
    changes: Changes
    turn: Turn | None
    """None if the grain keeps the changes, to save them again in any later turn."""
    replacements: list[int]
    """Number of times that each saved value had been replaced when the write failed."""
    has_own_data: bool
    """True if the application has written in the same transaction. A later write can't be a repeat of that."""

    @property
    def may_be_missed(self) -> bool:
        """True if later turns may have read what was stored before it."""
        if self.write.maps and self.turn is not None and self.turn.is_over:
            return True
        if any(save.is_rolled_back for save in self.changes.saves):
            return True
        return self.replacements != [save.replacements for save in self.changes.saves]


class StateSession:
    """The states of one activation."""

    after_conflict = "the grain starts again with what is stored"
    """Advice at the end of an error."""

    defaults: Mapping[str, bytes] = MappingProxyType({})
    """Values from a `default_factory` that are not stored yet. They go with the next write."""

    _pending_commit: PendingCommit | None = None

    def __init__(self, context: Any, store: StateStore) -> None:
        self.context = context
        self.store = store
        self.values: list[SavedValue[Any]] = []
        self.open_changes: dict[Changes, None] = {}
        """The changes of open blocks, and of plain saves that wait behind a transaction."""
        self.lock = WriteLock(context)
        self.version = 0
        self._unanswered: UnansweredWrite | None = None
        """The last write, if its outcome is unknown."""
        self._barrier: Write | None = None
        """The empty write that settles `_unanswered`, once it was sent."""
        self._doubts: tuple[Turn, ...] = ()
        """Running methods whose last write may have taken effect."""
        self._added: tuple[tuple[Turn, object], ...] = ()
        """Items and calls that running methods have stored by writes without an answer. They may not know that."""
        self.corrections = 0
        """Number of times that the values were corrected, because a write that turns had missed was found."""
        self._corrected: Write | None = None
        """The last of these writes."""
        self._outdated_turns: tuple[Turn, ...] = ()
        """Turns that began before such a correction."""
        self._ended: StateError | None = None
        """The reason why nothing can be saved any more."""
        self._is_asking = False
        """True while the store is asked between other turns what it has."""
        self.journal = Journal(self, {})
        self.signals = SignalInbox(self, {})
        self.messages = MessageNotes(self, {})
        """Notes about messages of topics."""
        self.topics_of_steps: frozenset[str] = frozenset()
        """Topics to which the grain has subscribed within atomic steps. That counts also if a step is not saved."""
        self.topics: frozenset[str] = frozenset()
        """Topics to which the grain has subscribed itself."""
        self.on_first_save: Callable[[], Awaitable[None]] | None = None
        """Called once something is stored of a grain that was new."""
        self.keeps_unnamed = False
        """True if one of the states is the value that `RedisGrainState` would read."""
        self.index: IndexWrite | None = None
        """Values that the indexes lack of this grain. They go with the next write. None if its class has no index."""
        self.maintained_indexes = ""
        """Versions of the indexes that stay complete when this activation writes."""

    @property
    def what(self) -> str:
        """Name of the grain, for errors."""
        return str(self.context.cluster_identity)

    def keeps(self, reminders: Any) -> bool:
        """True if the reminders in this ReminderStore can be written with the states."""
        return isinstance(self.store, KeepsReminders) and self.store.keeps(reminders)

    def end(self, reason: StateError) -> None:
        """Let nothing be saved any more."""
        self._ended = reason

    async def open(self) -> StoredValues:
        """Read the stored values, and go on from their version."""
        with around_step(self.context, "load state"):
            if (keep_indexes := getattr(self.store, "keep_indexes", None)) is not None:
                await keep_indexes(self.context, self.maintained_indexes)
            stored = await self.store.open(self.context)
        check_whole(self.what, stored)
        self.version = stored.version
        self.journal = Journal(self, stored.values)
        self.signals = SignalInbox(self, stored.values)
        self.messages = MessageNotes(self, stored.values)
        self.topics = frozenset(
            unquote(name.removeprefix(SUBSCRIBED)) for name in stored.values if name.startswith(SUBSCRIBED)
        )
        return stored

    async def note_topic(self, topic: str, *, is_subscribed: bool) -> None:
        def saved() -> None:
            self.topics = self.topics | {topic} if is_subscribed else self.topics - {topic}

        if is_subscribed and self.step is not None:
            self.topics_of_steps |= {topic}
        elif not is_subscribed:
            self.topics_of_steps -= {topic}
        await self.save(Changes(values={SUBSCRIBED + encoded(topic): b"" if is_subscribed else None}, saved=saved))

    async def load(self) -> StoredValues:
        """Read the stored values again. Before that, settle a write without an answer, which might follow later."""
        async with self.lock:
            with suppress(StateError):
                await self._settle()
            stored = await self.open()
            self._outdated_turns = tuple(
                turn for turn in self._outdated_turns if turn is not running_turn(self.context)
            )
            return stored

    async def save(self, changes: Changes) -> None:
        """Write changes now, or add them to the block that the running code is in."""
        saves = changes.saves  # the write replaces this list, and omits those that another write has stored
        try:
            if (step := self.step) is not None:
                step.add(changes)
            elif not self.lock.transactions:
                await self.write(changes)
            else:
                self.open_changes[changes] = None
                try:
                    await self.write(changes)
                finally:
                    del self.open_changes[changes]
        except BaseException as error:
            self.restore_after(error, saves)
            raise

    @property
    def step(self) -> Block | None:
        """The block of this activation that the running code is in."""
        return cast("Block | None", step_of(self.context))

    @property
    def transaction(self) -> Transaction | None:
        """The transaction of this activation that the running code is in."""
        step = step_of(self.context)
        return cast("Transaction", step) if step is not None and step.is_isolated else None

    @property
    def is_unsettled(self) -> bool:
        """True if the outcome of the last write is unknown."""
        return self._unanswered is not None

    @property
    def has_no_record(self) -> bool:
        """True if nothing is stored for the grain, and no write can still arrive."""
        return not self.version and not self.is_unsettled

    async def begin_transaction(self) -> None:
        """Take the write lock, and let all values show what is stored. `lock.release_transaction` ends it."""
        await self.lock.acquire_for_transaction()
        try:
            self._check_may_write()
            if (lost := self._unanswered) is not None:
                corrections, turn = self.corrections, method_turn(self.context)
                with self._keeping_doubt():
                    await self._settle()
                # The turn whose commit failed knows that the outcome is open. A later turn trusts what it has read.
                has_read = turn is not None and any(value in (turn.extensions or ()) for value in self.values)
                if corrections != self.corrections and has_read and turn is not lost.turn:
                    raise self._refuse_outdated()
            self.restore_values()
        except BaseException:
            self.lock.release_transaction()
            raise

    def warn_of_unsaved_changes(self) -> None:
        """Log the values that differ from what is stored, unless a failed write explains it."""
        if self._ended is not None or self.is_unsettled or self.lock.locked():
            return
        context = self.context
        for value in self.values:
            if not value.goes_back and value.has_unsaved_changes:
                context.system.summary.warning_once(
                    "grain deactivated with unsaved state, which is lost",
                    {"identity": context.identity},
                    kind=context.kind,
                    state=value.name,
                    advice="change it in a `@transaction` method, or await its `save()`",
                )

    @property
    def unanswered_reminders(self) -> Collection[str]:
        return () if self._unanswered is None else self._unanswered.write.reminders.keys()

    async def settle_reminder(self, name: str) -> None:
        """Settle a write that may change this reminder, so that it undoes nothing that follows by another way."""
        if name in self.unanswered_reminders:
            corrections = self.corrections
            async with self.lock:
                await self._settle()
            if corrections != self.corrections:
                self._note_outdated_turns()

    async def settle_note(self, name: str, *, has_begun: bool = False) -> None:
        """Settle a write that may change this note, before the note is read.

        `has_begun`: the running step may have read states already. It is refused if they change now.
        """
        if self._unanswered is not None and name in self._unanswered.write.values:
            async with self.lock:
                self._check_may_write()
                await (self._settle_before(None) if has_begun else self._settle())

    @property
    def unanswered_values(self) -> Collection[str]:
        return () if self._unanswered is None else self._unanswered.write.values.keys()

    async def write(self, changes: Changes, corrections: int | None = None, *, is_locked: bool = False) -> None:
        """`corrections`: their number when `changes` were computed. `is_locked`: the caller holds the write lock."""
        corrections = self.corrections if corrections is None else corrections
        with Operation(responsible_turns(self.context)), self._keeping_doubt():
            if not is_locked:
                await self.lock.acquire()
            try:
                if corrections != self.corrections and not self._is_safe_while_stopping(changes):
                    raise self._refuse_outdated()
                with around_step(self.context, "save state"):
                    await self._write(changes)
                self._end_doubt()
                changes.saved()
                await self._note_first_save()
            finally:
                if not is_locked:
                    self.lock.release()

    async def check_stored(self, name: str) -> None:
        """Raise StateConflictError, and begin again with what is stored, when that has no value of this name."""
        look = self.store.look if isinstance(self.store, ReadableStore) else self.store.open
        stored = await look(self.context)
        if name not in stored.values:
            raise self._end(SaveReply(SaveCode.CONFLICT, version=stored.version))
        if is_replicated(self.store):
            # The caller acknowledges a duplicate without writing. An earlier activation may have left it unconfirmed.
            await cast("Any", self.store).wait_for_replica(self.context)

    async def begin(self, corrections: int | None, *, is_locked: bool) -> StateTransaction:
        """Begin a transaction for the application's own data and for states. Until `finish` nothing else is saved."""
        if not isinstance(self.store, TransactionalStore):
            raise ConfigError(
                f"states of {self.what}: {self.store!r} has no connection for other data; expected PostgresStateStore"
            )
        corrections = self.corrections if corrections is None else corrections
        if not is_locked:
            await self.lock.acquire()
        try:
            if corrections != self.corrections:
                raise self._refuse_outdated()
            self._check_may_write()
            with self._keeping_doubt():
                await self._settle_before(None)
                transaction = await self.store.begin(self.context)
            try:
                reply = await transaction.check(self.version)
                if reply.code is not SaveCode.OK:
                    raise self._end(reply)
            except BaseException:
                await transaction.end(commits=False)
                raise
        except BaseException:
            if not is_locked:
                self.lock.release()
            raise
        return transaction

    async def finish(self, transaction: StateTransaction, changes: Changes | None, *, is_locked: bool) -> None:
        """Save `changes` in the transaction and commit it, or undo it when they are None."""
        try:
            if changes is None:
                await transaction.end(commits=False)
                return
            try:
                write = self._write_of(changes)
                self._check_may_write()
                self._refuse_second_time(changes)
                reply = await transaction.write(self.version, write)
                if reply.code is not SaveCode.OK:
                    raise self._refused(reply)
            except BaseException:
                await transaction.end(commits=False)
                raise
            try:
                with self._sending(write), around_step(self.context, "save state"):
                    await transaction.end(commits=True)
            except BaseException as error:
                self._note_unanswered(write, changes, error, has_own_data=True)
                raise
            self._written(reply)
            self._end_doubt()
            changes.saved()
            await self._note_first_save()
        finally:
            if not is_locked:
                self.lock.release()

    async def _note_first_save(self) -> None:
        """Not in a later turn: the grain may be ending, and this may be its last save."""
        if self.version and self.on_first_save is not None:
            on_first_save, self.on_first_save = self.on_first_save, None
            await on_first_save()

    def restore_after(self, error: BaseException, saves: Iterable[ValueSave[Any]], *, always: bool = False) -> None:
        """Before the next turn, show what is stored: `saves` have failed with `error`.

        Outside of methods they keep their changes if the write had no answer. A timer may save what several calls have
        changed. It must find all of that again when it tries the next time. `always` overrides that, for a transaction
        and for a topic message, which makes its changes again when it is redelivered.
        """
        method = method_turn(self.context)
        if method is None and not always and isinstance(error, StorageUnavailableError | asyncio.CancelledError):
            if any(save.is_in_place for save in saves):  # the next save stores the change
                record_effect(responsible_turns(self.context))
            return
        others_run = method is not None and (method.mode is TurnMode.FREE or bool(method.owner.interleaved))
        for save in saves:
            save.failed()
            if (others_run and save.is_in_place) or save.is_overtaken:  # others may save this change with theirs
                record_effect(responsible_turns(self.context))
                if isinstance(error, StorageUnavailableError):
                    error.outcome = Outcome.MAY_HAVE_RUN
        with suppress(StoppedError):
            self.context.run_next(self._restore)

    def restore_values(self) -> None:
        for value in self.values:
            value.restore(save for changes in self.open_changes for save in changes.saves)

    # --- writing ------------------------------------------------------------------------------------------

    async def _write(self, changes: Changes) -> None:
        self._check_may_write(changes)
        self._refuse_second_time(changes)
        write = self._write_of(changes)
        lost = self._unanswered
        repeated = lost if lost is not None and not lost.has_own_data and is_repeated(lost.write, write) else None
        if repeated is not None and self._barrier is None:
            write = replace(write, id=repeated.write.id)  # if the first has arrived meanwhile, it isn't done twice
        elif await self._settle_before(changes, repeats=repeated is not None):
            if repeated is not None:
                changes.lists.clear()  # they show it already
                return
            self._refuse_second_time(changes)
            write = self._write_of(changes)
        try:
            with self._sending(write):
                reply = await self.store.write(self.context, self.version, write)
        except BaseException as error:  # also when we are cancelled
            self._note_unanswered(write, changes, error)
            raise
        self._unanswered = None
        if reply.code is not SaveCode.OK:
            raise self._refused(reply)
        self._written(reply)

    def _write_of(self, changes: Changes) -> Write:
        for save in changes.saves:
            if save.is_conflicting:
                raise StateError(
                    f"Cannot save {save.of.name} of {self.what}: a concurrent transaction changed it. Nothing was "
                    "written. Make this change in a `transaction` too"
                )
        write = changes.write(self.index)
        return replace(write, values={**self.defaults, **write.values}) if self.defaults else write

    def _sending(self, write: Write) -> AbstractContextManager[None]:
        """The context in which `write` is in flight."""
        if not write.reminders:
            return _NO_CALLS
        self._pending_commit = PendingCommit(self.context.running_turns, self._settle_calls)
        return self._pending_commit

    async def _settle_calls(self) -> None:
        if self.unanswered_reminders and self._ended is None:
            async with self.lock:
                await self._settle()

    def _written(self, reply: SaveReply) -> None:
        self.version = reply.version
        if self._pending_commit is not None:
            self._pending_commit.end()
            self._pending_commit = None
        if self.defaults:
            del self.defaults
        if self.index is not None and self.index.values:
            self.index = IndexWrite(self.index.versions)

    def _note_unanswered(
        self, write: Write, changes: Changes, error: BaseException, *, has_own_data: bool = False
    ) -> None:
        turn = running_turn(self.context) if changes.handled else method_turn(self.context)
        replacements = [save.replacements for save in changes.saves]
        self._unanswered = UnansweredWrite(write, changes, turn, replacements, has_own_data)
        if isinstance(error, StorageUnavailableError):
            error.mark_as_write()
            if not error.was_sent:
                return
        record_effect(responsible_turns(self.context))  # it may have been written
        if turn is not None and turn.is_method:
            self._end_doubt()
            self._doubts += (turn,)

    @contextmanager
    def _keeping_doubt(self) -> Iterator[None]:
        """Let the error of another attempt say that an earlier one of this method may have been written."""
        try:
            yield
        except StorageUnavailableError as error:
            if method_turn(self.context) in self._doubts:
                error.outcome = Outcome.MAY_HAVE_RUN
            raise

    def _end_doubt(self) -> None:
        if not self._doubts:
            return
        running = method_turn(self.context)
        self._doubts = tuple(turn for turn in self._doubts if not (turn is running or turn.is_over))

    def _refuse_second_time(self, changes: Changes) -> None:
        """Raise StateError if an unanswered write of this method has already added the same items or calls.

        The session does not know whether the method repeats that write or adds equal items, so it refuses once
        for each of them.
        """
        if not self._added:
            return
        running = method_turn(self.context)
        same = {(running, part) for part in changes.additions()}.intersection(self._added)
        self._added = tuple((turn, part) for turn, part in self._added if not (turn.is_over or (turn, part) in same))
        if same:
            raise StateError(
                f"states of {self.what}: this method has appended or stored the same before, and that write has taken "
                "effect although it had no answer. Nothing written now; save once more only if it is to count twice"
            )

    def _check_may_write(self, changes: Changes | None = None) -> None:
        if self._ended is not None:
            raise self._ended.again()
        gate = self.context.gate
        if gate is not None and not gate.is_open:
            raise StateFencedError(f"states of {self.what}: this activation's lease is not running; nothing written")
        is_outdated = any(not turn.is_over and turn is running_turn(self.context) for turn in self._outdated_turns)
        if is_outdated and not self._is_safe_while_stopping(changes):
            raise StateConflictError(
                f"states of {self.what}: this turn has read them before an earlier write, which had no answer, was "
                "found to have taken effect. Nothing written; the next turn sees what is stored, and can save"
            )

    async def _settle_before(self, changes: Changes | None, *, repeats: bool = False) -> bool:
        """Settle the last write, and return whether it has taken effect. Refuse `changes` if they might undo it.

        `changes` is None for a step whose changes are not known yet. `repeats`: they equal those of the last write.
        """
        lost = self._unanswered
        if lost is None:
            return False
        may_be_missed = lost.may_be_missed
        if not await self._settle(is_repeat=repeats):
            return False
        if repeats:
            return True
        if may_be_missed:
            if not self._is_safe_while_stopping(changes):
                raise self._refuse_outdated()
            self._note_outdated_turns()
        if changes is None or leaves_a_half(lost.write, self._write_of(changes)):
            raise self._would_undo("look whether this step is done already, and else begin it again")
        return True

    def _is_safe_while_stopping(self, changes: Changes | None) -> bool:
        """True if the grain is stopping, so that no turn can repeat `changes`, and they change no corrected value."""
        if changes is None or self._corrected is None:
            return False
        shared = changes.values.keys() & self._corrected.values.keys()
        shared |= changes.lists.keys() & self._corrected.maps.keys()
        return isinstance(self.context.message, Stopping) and all(name.startswith("@") for name in shared)

    def _would_undo(self, advice: str) -> StorageUnavailableError:
        return StorageUnavailableError(
            f"states of {self.what}: an earlier write, which had no answer, has taken effect, and this one might "
            f"undo a part of it. Nothing of this one was written. The states show what is stored now: {advice}"
        )

    def _refuse_outdated(self) -> StorageUnavailableError:
        self._note_outdated_turns()
        return self._would_undo("repeat the call")

    def _note_outdated_turns(self) -> None:
        """Let the running turn and that of the mailbox save no more: they have read values that were not stored."""
        self._outdated_turns += tuple(filter(None, (running_turn(self.context), mailbox_turn(self.context))))
        with suppress(StoppedError):
            self.context.run_next(self._forget_ended_turns)

    async def _forget_ended_turns(self) -> None:
        """Otherwise callbacks of `reenter_after`, which go on with the turn of their message, could never save."""
        self._outdated_turns = tuple(turn for turn in self._outdated_turns if not turn.is_over)

    async def _settle(self, *, is_repeat: bool = False) -> bool:
        """Find out whether the last write has taken effect, and make sure that it doesn't any more if not."""
        lost = self._unanswered
        if lost is None:
            return False
        if self._barrier is None:
            self._barrier = Write(self.defaults, index=self.index)  # it may create the record, which needs both
        barrier = self._barrier
        reply = await self.store.write(self.context, self.version, barrier)
        has_arrived = False
        if reply.code is SaveCode.CONFLICT and reply.version == self.version + 1:
            stored = await self.store.open(self.context)
            if stored.write_id == lost.write.id:
                has_arrived = True
                reply = SaveReply(SaveCode.OK, version=stored.version)
        self._unanswered = self._barrier = None
        if reply.code is not SaveCode.OK:
            raise self._end(reply)
        self._written(reply)
        if has_arrived:
            if lost.may_be_missed and not is_repeat:
                self.corrections += 1
                self._corrected = lost.write
            lost.changes.saved()
            if not is_repeat and lost.turn is not None and lost.turn.is_method and not lost.turn.is_over:
                self._added += tuple((lost.turn, part) for part in lost.changes.additions())
        await self._note_first_save()
        return has_arrived

    def _refused(self, reply: SaveReply) -> StateError | ReminderOutdatedError:
        """The error for a write that was refused. Only after an outdated reminder the grain can go on saving."""
        if reply.code is SaveCode.OUTDATED:
            return ReminderOutdatedError(
                f"states of {self.what}: the reminder whose call this is was acknowledged, set again or cancelled "
                "meanwhile; nothing written"
            )
        return self._end(reply)

    def _end(self, reply: SaveReply) -> StateError:
        """Let nothing be saved any more, and begin again with what is stored. Returns the error for the caller."""
        error = self._ended = self.refusal(reply)
        if reply.code is SaveCode.FENCED:
            self.context.deactivate()
            return error
        log.warning(
            "a grain starts again, because its state is not the one that it knows",
            kind=self.context.kind,
            identity=self.context.identity,
            found=reply.version,
            known=self.version,
        )
        self.context.restart(error)
        return error

    def refusal(self, reply: SaveReply) -> StateError:
        """The error for a write that was refused because of the token or the version."""
        known, found = self.version, reply.version
        if reply.code is SaveCode.FENCED:
            owner = f"{reply.owner!r} owns it" if reply.owner else "no member owns it"
            return StateFencedError(
                f"states of {self.what}: token {self.context.token} is not the record's any more ({owner}); nothing "
                "written"
            )
        if found < known:
            return StateLostError(
                f"states of {self.what}: version {found} is stored, but {known} was acknowledged: the database has "
                f"lost it. Nothing written; {self.after_conflict}",
                found=found,
                known=known,
            )
        return StateConflictError(
            f"states of {self.what}: version {found} is stored, this activation knows {known}. Nothing written; "
            f"{self.after_conflict}"
        )

    # --- after a failure ----------------------------------------------------------------------------------

    async def _restore(self) -> None:
        """Let all states show what is stored. Runs in a turn of its own, after one in which a write failed."""
        is_known = await self._show_stored(0.0 if self._is_asking else WAIT_S)
        if not is_known and not self._is_asking:
            self._is_asking = True
            self._ask_later(ATTEMPTS)

    def _ask_later(self, attempts: int) -> None:
        async def ask(_: object) -> None:
            if await self._show_stored(0.0) or attempts == 1:
                self._is_asking = False
            else:
                self._ask_later(attempts - 1)

        with suppress(StoppedError):
            self.context.reenter_after(asyncio.sleep(PAUSE_S), ask)

    async def _show_stored(self, wait_s: float) -> bool:
        """Let the states show what is stored, as far as that is known. False if the last write is not settled."""
        if self.lock.is_in_transaction:  # this runs in a mailbox turn, and the transaction may be waiting for one
            return False
        with suppress(StateError):  # timed out behind a transaction
            async with self.lock:
                is_known = await self._find_out(wait_s)
                self.restore_values()
            return is_known
        return False

    async def _find_out(self, wait_s: float) -> bool:
        """Settle the last write. False if the store does not answer in time."""
        until = asyncio.get_running_loop().time() + wait_s
        while self._ended is None:
            try:
                await self._settle()
            except StorageUnavailableError:
                if asyncio.get_running_loop().time() >= until:
                    return False
                await asyncio.sleep(PAUSE_S)
            except StateError:
                break
            else:
                break
        return True

    def __repr__(self) -> str:
        return f"StateSession({self.what}, version={self.version})"


SESSION: Final = "_dbgrains_states"


def session_of(grain: Any) -> StateSession | None:
    """The session of a grain's object; None if it declares no states, or hasn't loaded them yet."""
    return getattr(grain, "__dict__", {}).get(SESSION)


def is_partial(stored: StoredValues) -> bool:
    """True if an import has written some parts of the grain, and not the last one.

    The note may be newer than the version: a store can read the two in separate statements, while the import goes on.
    """
    return IMPORTED in stored.values and int(stored.values[IMPORTED]) >= stored.version


def check_whole(grain: str, stored: StoredValues) -> None:
    if is_partial(stored):
        raise StateError(
            f"the states of {grain} can't be read: `dbgrains import` has written only a part of them. Let it end, or "
            "repeat it"
        )
