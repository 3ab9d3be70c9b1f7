"""Tracks which code uses a state value outside a transaction, and attributes each change to its *author*.

A mutation shows only in a *snapshot*, the value's encoded form. So the value is compared with its last snapshot at each
*handover*: when other code than its last user gets it, and when a call ends. A grain that runs one call at a time pays
one encoding per call. The author of a difference is the last user, unless an earlier one still holds a part:

    among those that could have made it    the author is            so that
    a background task or an attribute      unchecked                its next `save` finds the change
    methods, hooks and streams             the least likely waiter  a long poll does not fail for another's change
    only `@readonly` methods               none: it is undone       no write stores it

A `@readonly` method only sets a flag, and leaves the comparison to the next code that can write. `call_end` fails the
authors that have not saved.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from dbgrains.core.activation.turns.task_marker import TaskMarker, mark_tasks
from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn, method_turn
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import StateError
from dbgrains.state.commit.object_graph import Parts, find_reachable, has_submessages, is_mutable, referenced_parts

if TYPE_CHECKING:
    from dbgrains.state.commit.value_in_memory import ValueInMemory
    from dbgrains.state.commit.value_save import ValueSave
    from dbgrains.state.session import StateSession

UNKNOWN: Final[Any] = object()
"""No snapshot was taken. None cannot mean that, because it is the snapshot of an invalid value."""

NO_OBJECT: Final = object()

SUBMESSAGES: Final = 0
"""Stands among the ids of held parts for those inside a Protobuf message, which anything may hold unseen."""

_NO_IDS: Final = frozenset[int]()


class Other(Enum):
    """Code whose end is not checked."""

    READER = auto()
    TASK = auto()


class Handed(msgspec.Struct, eq=False):
    """An object that `.value` has returned. Its users share this record, so that they add only one reference to it."""

    value: object


class Before(NamedTuple):
    """A value before the first unsaved change of an author."""

    snapshot: bytes | None
    value: object = NO_OBJECT
    """The object, if the change was an assignment."""
    has_other_changes: bool = False
    overlaid: tuple[Use, ...] = ()
    """The authors whose changes were the latest until then."""


class Use(msgspec.Struct, eq=False):
    """One turn's use of one value."""

    turn: Turn
    handed: Handed | None = None
    """The mutable object that it got last. The next two fields are those of the `SaveHistory` at that time."""
    invalidations: int = -1
    last_started: int = 0
    before: Before | None = None
    """Set while it is an author."""
    rivals: tuple[Use, ...] = ()
    """The other users that may have made its change."""
    is_overlaid: bool = False
    """True if another author has changed the value since."""
    is_uninterrupted: bool = False
    """True if no other code has run since the snapshot. It is tracked only for a value with `kept` parts."""
    first_seen: tuple[bytes | None, int] | None = None
    """The first snapshot of such a value, and the last save at that time. A turn that returns to both has only reverted
    a change that was taken for a task's."""
    is_reading: bool = False
    """True if it counts among the `readers`."""
    is_in_transaction: bool = False
    """True if a transaction has seen all its changes, unless its code goes on after that."""
    loaded: tuple[bytes | None, object] | None = None
    """The snapshot that it has stored last, and the copy that the check of that write has decoded."""


class Uses(dict["ValueInMemory[Any]", Use]):
    """The `used_values` of a turn."""

    markers: tuple[weakref.ref[TaskMarker], ...] = ()
    errors: tuple[BaseException, ...] = ()
    """What its code has raised. A group has one for each failed call."""

    def watch_tasks(self) -> None:
        """Remember the marker of the running code's tasks, to which it may pass parts of a value."""
        self.markers = (*(one for one in self.markers if one() is not None), weakref.ref(mark_tasks()))


class Watch(msgspec.Struct, eq=False):
    """What is known about the object of a value. It exists once that is mutable and was used, or was assigned."""

    snapshot: bytes | None = UNKNOWN
    """The object's snapshot at the last handover or write."""
    handed: Handed | None = None
    handed_to_task: Handed | None = None
    """The object that a hook or a background task used last, until the application replaces the value."""
    last: Use | Other | None = None
    """The last user that can write, if it came after the snapshot."""
    holders: dict[Use, None] | None = None
    """The earlier users that may still hold a part, oldest first."""
    authors: tuple[Use | Other, ...] = ()
    kept: frozenset[int] = _NO_IDS
    """The ids of the parts that an attribute, a task or other unchecked code holds."""
    is_read: bool = False
    """True if a `@readonly` method may have had the object since the snapshot."""
    readers: int = 0
    """The running `@readonly` methods that have got it."""
    is_deferred: bool = False
    """True if the write of a `save_later` has yet to encode the value, and so takes any change."""
    has_left_transactions: bool = False
    """True once other code than a transaction or a `@readonly` method has had it."""
    may_be_shared: bool = False
    """True if a write or a transaction has used it since its last `separation`."""

    def record_taken(self, snapshot: bytes | None) -> None:
        """Record that a save, `save_later` or commit has taken all changes until now."""
        for author in self.authors:
            if isinstance(author, Use):
                author.before, author.is_overlaid = None, False
        self.snapshot, self.authors, self.is_read, self.may_be_shared = snapshot, (), self.readers > 0, True

    def record_stored(self, save: ValueSave[Any]) -> None:
        """Record that the object of an applied commit or `save(value)` is now the value."""
        for author in (*save.authors, save.user):
            if isinstance(author, Use):
                author.before, author.is_overlaid = None, False
        if save.snapshot is not None:
            self.snapshot, self.may_be_shared = save.snapshot, True
            self.last, self.is_read = (None, True) if save.user is Other.READER else (save.user, self.readers > 0)

    def record_discarded(self) -> None:
        """Record that the changes in memory are gone. Their authors still fail, but have nothing to undo."""
        for author in self.authors:
            if isinstance(author, Use):
                author.is_overlaid = True
        self.authors = ()

    def record_replaced(self) -> None:
        """Record that the value has a new object, which no code holds."""
        self.snapshot, self.kept, self.is_read = UNKNOWN, _NO_IDS, False
        self.handed = self.last = self.holders = None

    def add_author(self, author: Use | Other, snapshot: bytes | None, assigned_over: object = NO_OBJECT) -> None:
        others = [one for one in self.authors if one is not author]
        overlaid = tuple(one for one in others if isinstance(one, Use) and not one.is_overlaid)
        for other in overlaid:
            other.is_overlaid = True
        if isinstance(author, Use) and author.before is None:
            author.before = Before(snapshot, assigned_over, bool(others), overlaid)
        self.authors = (*others, author)

    def remove_author(self, use: Use) -> None:
        use.before, use.is_overlaid = None, False
        self.authors = tuple(one for one in self.authors if one is not use)

    def remove(self, use: Use) -> None:
        """Record that the code of `use` has ended."""
        if self.last is use:
            self.last = None
        if self.holders is not None:
            self.holders.pop(use, None)
            self.holders = self.holders or None


def watch_of(memory: ValueInMemory[Any]) -> Watch:
    if memory.watch is None:
        memory.watch = Watch()
    return memory.watch


# --- who is running ---------------------------------------------------------------------------------------


def running_turn(memory: ValueInMemory[Any]) -> Turn | Other:
    """The turn of the running code. A `@readonly` method that cannot suspend has none, and nor has a task."""
    turn, context = CURRENT_TURN.get(), memory.session.context
    if turn is not None and (turn.is_over or turn.cell is not context):
        turn = None
    if turn is not None and turn.mode is not None:
        return turn
    if asyncio._get_running_loop() is None:  # a thread
        return turn or Other.TASK
    if context._is_in_readonly_handler():
        return Other.READER
    return turn or (context._record_mailbox_turn() if context._is_in_handler() else Other.TASK)


def use_of(memory: ValueInMemory[Any], turn: Turn) -> Use:
    uses: Uses | None = turn.used_values
    if uses is None:
        uses = turn.used_values = Uses()
    use = uses.get(memory)
    if use is None:
        use = uses[memory] = Use(turn)
    return use


def user_of(memory: ValueInMemory[Any], turn: Turn | Other) -> Use | Other:
    """The code of `turn`, as a user of a mutable object."""
    if not isinstance(turn, Turn):
        return turn
    if turn.mode is TurnMode.SHARED:
        return Other.READER
    use = use_of(memory, turn)
    if not turn.used_values.markers:
        turn.used_values.watch_tasks()
    return use


# --- reading and assigning --------------------------------------------------------------------------------


def read(memory: ValueInMemory[Any]) -> Any:
    """Return the object for code outside a transaction."""
    watch = memory.watch
    is_as_after_read = watch is not None and watch.is_read and watch.last is None
    if is_as_after_read and CURRENT_TURN.get() is None and memory.session.context._is_in_readonly_handler():
        pass  # a shortcut for the most frequent read
    elif memory.spec.may_be_mutable and is_mutable(memory.current):
        record_use(memory, running_turn(memory))
    elif (turn := method_turn(memory.session.context)) is not None:  # a write in doubt may make this read stale
        use = use_of(memory, turn)
        use.invalidations, use.last_started = memory.history.invalidations, memory.history.last_started
    return memory.current


def assign(memory: ValueInMemory[Any], value: object) -> None:
    """Assign outside a transaction."""
    turn, watch = running_turn(memory), watch_of(memory)
    if turn is Other.READER or (isinstance(turn, Turn) and turn.mode is TurnMode.SHARED):
        raise StateError(
            f"Cannot assign to {memory.name} of {memory.session.what} in a @readonly method. Remove that decorator, or "
            "assign inside `async with transaction(self):`"
        )
    user = use_of(memory, turn) if isinstance(turn, Turn) else turn
    _hand_over(memory, watch, user)
    watch.add_author(user, watch.snapshot, memory.current)
    memory.current, memory.is_assigned = value, True
    watch.snapshot, watch.handed_to_task = UNKNOWN, None
    watch.last = user
    read(memory)


def record_use(memory: ValueInMemory[Any], turn: Turn | Other, *, is_saving: bool = False) -> Use | Other:
    """Hand `memory.current` to code outside a transaction, which may mutate it. Returns that user."""
    watch = memory.watch or watch_of(memory)
    user = user_of(memory, turn)
    if user is Other.READER:
        if watch.last is not None or not watch.is_read:
            _hand_over(memory, watch, user)
        if turn is Other.READER:
            return user
    else:
        watch.has_left_transactions = True
        if is_saving and not watch.is_read and watch.last is not Other.TASK:  # it takes the changes, whoever's they are
            _follow(watch, user)
        elif watch.last is not user:
            _hand_over(memory, watch, user)
        elif watch.kept and isinstance(user, Use) and not user.is_uninterrupted and watch.snapshot is not UNKNOWN:
            compare(memory)
        if watch.kept and isinstance(user, Use) and not user.is_uninterrupted:
            _watch_until_it_waits(memory, watch, user)
    record_object(memory, turn)
    return user


def _watch_until_it_waits(memory: ValueInMemory[Any], watch: Watch, use: Use) -> None:
    if (loop := asyncio._get_running_loop()) is not None:  # None in a thread
        use.is_uninterrupted, use.first_seen = True, use.first_seen or (watch.snapshot, memory.history.last_started)
        # If the turn waits, it resumes only after this callback.
        loop.call_soon(setattr, use, "is_uninterrupted", False, context=Context())


def record_object(memory: ValueInMemory[Any], turn: Turn | Other) -> None:
    """Remember which object the running code has, because a transaction must track its later mutations."""
    watch = memory.watch or watch_of(memory)
    if watch.handed is None or watch.handed.value is not memory.current:
        watch.handed = Handed(memory.current)
    if turn is Other.TASK or (isinstance(turn, Turn) and turn.mode is None):
        watch.handed_to_task = watch.handed
    if isinstance(turn, Turn):
        use = use_of(memory, turn)
        if turn.mode is TurnMode.SHARED and not use.is_reading:
            watch.readers, use.is_reading = watch.readers + 1, True
        use.handed, use.is_in_transaction = watch.handed, False
        use.invalidations, use.last_started = memory.history.invalidations, memory.history.last_started


def _hand_over(memory: ValueInMemory[Any], watch: Watch, user: Use | Other) -> None:
    """Attribute the changes until now, and make `user` the last one."""
    if watch.last is user:
        return
    is_reader = user is Other.READER
    if watch.is_deferred and watch.snapshot is UNKNOWN and memory.is_large:
        if watch.last is Other.TASK:
            find_holders(memory, watch)
    elif is_mutable(memory.current):
        if watch.last is not None or watch.snapshot is UNKNOWN or not is_reader:
            compare(memory)
        if watch.last is not None or not is_reader:
            find_holders(memory, watch)
    _follow(watch, None if is_reader else user)
    watch.is_read |= is_reader


def _follow(watch: Watch, user: Use | Other | None) -> None:
    if watch.last is not user:
        if isinstance(watch.last, Use):
            watch.holders = watch.holders or {}
            watch.holders.pop(watch.last, None)
            watch.holders[watch.last] = None
        watch.last = user


def find_holders(memory: ValueInMemory[Any], watch: Watch) -> None:
    """Forget the earlier users if none of them can hold a part any more."""
    if watch.last is None and not (watch.holders or watch.kept):
        return
    held = parts_of(memory).held.keys()
    is_unchecked = watch.last is Other.TASK or (isinstance(watch.last, Use) and watch.last.turn.is_over)
    watch.kept = frozenset(held if is_unchecked else held & watch.kept) or _NO_IDS
    if is_unchecked or not held:
        watch.last = None
    if not held:
        watch.holders = None


@contextmanager
def keeping_holders(memory: ValueInMemory[Any]) -> Iterator[None]:
    """Keep the holders of a value while the application's own object replaces it, which may have the same parts."""
    watch = watch_of(memory)
    if watch.last is Other.TASK and is_mutable(memory.current):
        find_holders(memory, watch)
    _follow(watch, None)
    earlier = watch.kept, watch.holders
    yield
    watch.kept, watch.holders = earlier


def parts_of(
    memory: ValueInMemory[Any], references: list[object] | None = None, errors: Iterable[BaseException] = ()
) -> Parts:
    """Examine the current object, or the first of an open transaction's `references`."""
    watch = memory.watch or watch_of(memory)
    handed, to_task = watch.handed, watch.handed_to_task
    if references is None and to_task is None and handed is not None and handed.value is memory.current:
        references = [memory.current] * 2
    else:
        references = [*(references or ()), memory.current, *(one.value for one in {handed, to_task} if one)]
        references[:] = [one for one in references if one is references[0]]
    parts = referenced_parts(node := memory.spec.codec.node, references, errors)
    return parts._replace(held={**parts.held, SUBMESSAGES: None}) if has_submessages(node) else parts


# --- transactions -----------------------------------------------------------------------------------------


def begin_draft(memory: ValueInMemory[Any], turn: Turn | None) -> bytes | None:
    """Hand a mutable value to a transaction, which tracks its own changes. Returns its snapshot."""
    watch = memory.watch or watch_of(memory)
    is_exposed = watch.last is not None or watch.is_read or watch.holders or watch.has_left_transactions
    # Otherwise a mutation through an attribute is that of a transaction: this one, or one that has not used the value.
    if is_exposed or watch.snapshot is UNKNOWN or not memory.session.is_transactional:
        compare(memory)
    user = user_of(memory, running := turn or running_turn(memory))
    if watch.last is not user and (watch.last or watch.holders or watch.kept):
        find_holders(memory, watch)
        _follow(watch, None)
    record_object(memory, running)
    watch.last, watch.may_be_shared = None, True
    return watch.snapshot


def end_draft(memory: ValueInMemory[Any], turn: Turn | None, snapshot: bytes | None, copy: object) -> None:
    """Return a mutable value to the code of a transaction that has ended, which may go on to mutate it."""
    watch = memory.watch or watch_of(memory)
    if watch.snapshot is UNKNOWN:
        watch.snapshot = memory.deduplicated(snapshot)
    watch.may_be_shared = True
    user = user_of(memory, running := turn or running_turn(memory))
    if user is Other.READER:
        watch.is_read = True
    else:
        _follow(watch, user)
    record_object(memory, running)
    if isinstance(user, Use):
        user.is_in_transaction, user.loaded = True, None if copy is None else (snapshot, copy)


# --- changes and their authors ----------------------------------------------------------------------------


def compare(memory: ValueInMemory[Any], known_author: Use | Other | None = None) -> None:
    """Renew the snapshot, and attribute any difference. Undo it if only a `@readonly` method can have made it."""
    watch = watch_of(memory)
    before = watch.snapshot
    is_untouched = watch.last is None and not (watch.is_read or watch.holders or watch.kept)
    if (is_untouched and before is not UNKNOWN) or memory.is_in_draft or not is_mutable(memory.current):
        return
    watch.snapshot = memory.deduplicated(memory.snapshot(memory.current))
    was_read, watch.is_read = watch.is_read, watch.readers > 0
    if before is UNKNOWN or not differs(memory, before, watch.snapshot):
        return
    author = known_author or _likely_author(watch, was_read=was_read)
    if author is not Other.READER:
        if known_author is None and isinstance(author, Use):
            author.rivals = tuple(one for one in _users(watch) if one is not author)
        watch.add_author(author, before)
        return
    memory.roll_back_to(before)
    watch.snapshot = memory.deduplicated(memory.snapshot(memory.current))
    context = memory.session.context
    context.hosted.checks.start_again()  # so that its next mutations are undone before other readers see them
    context.system.summary.error(
        "a @readonly method mutated a value, which is undone",
        {"identity": context.identity},
        state=memory.name,
        help="mutate a copy, or remove @readonly",
    )


def differs(memory: ValueInMemory[Any], before: bytes | None, now: bytes | None) -> bool:
    """True if `current`, whose snapshot is `now`, has changed.

    Bytes also differ for an equal set in another order. But `==` alone is not enough, because it may ignore fields.
    """
    if before == now:
        return False
    with suppress(Exception):  # the application's validators and `==` may raise anything
        if before is not None and now is not None and (copy := memory.decode(before)) == memory.current:
            # Loading normalizes a value, such as 1 in a float field.
            forms = (memory.snapshot(one) or b"" for one in (copy, memory.decode(now)))
            if sorted(next(forms)) == sorted(next(forms)):
                return False
    return memory.snapshot(memory.current) == now  # otherwise a serializer is not deterministic


def _likely_author(watch: Watch, *, was_read: bool) -> Use | Other:
    if watch.kept or watch.last is Other.TASK:
        return Other.TASK
    users = _users(watch)
    if running := [one for one in users if not one.turn.is_over]:
        return max(running, key=_rank)
    return Other.READER if was_read and not users else Other.TASK


def _users(watch: Watch) -> list[Use]:
    """The methods, hooks and streams that may hold a part, latest first."""
    return [one for one in (watch.last, *reversed(watch.holders or ())) if isinstance(one, Use)]


def _rank(use: Use) -> int:
    """A stream is the most likely to wait for another call's change, and a method that holds the mailbox the least."""
    if use.turn.mode is not TurnMode.FREE:
        return 2
    return 0 if (method := use.turn.grain_method) is not None and method.is_stream else 1


# --- objects that were read earlier -----------------------------------------------------------------------


def check_not_rolled_back(memory: ValueInMemory[Any]) -> None:
    """Reject a method's `save()` if the object that it has mutated is not `current` any more.

    That happens if a concurrent call causes a rollback between the method's read and its `save()`. The save would
    write the new object, and report success although the method's mutation is lost.
    """
    turn, history = method_turn(memory.session.context), memory.history
    use = None if turn is None or turn.used_values is None else turn.used_values.get(memory)
    if turn is None or use is None or use.invalidations in (-1, history.invalidations):
        return
    use.invalidations = -1  # only the first save is rejected
    # A save that started after the read has encoded the mutated object. A rollback to that save loses nothing.
    if history.restored_from <= use.last_started:
        raise StateError(
            f"Cannot save {memory.name} of {memory.session.what}: it was rolled back or replaced by a transaction "
            f"since {turn.method} read it. This save wrote nothing, but another write may have stored its "
            "mutations. Read `value` again before you repeat the change, or make the change in a `transaction`"
        )


def shares_parts_with_state(outdated: object, session: StateSession) -> bool:
    """True if an object that is no longer a value has a part of one, and so may change with it."""
    ids = {key for value in session.values if is_mutable(value.current) for key in parts_of(value).held} - {SUBMESSAGES}
    return bool(ids) and find_reachable([outdated], ids) != set()


def objects_used(session: StateSession) -> dict[ValueInMemory[object], object]:
    """The mutable values that the running code may have read or assigned, each with the object that it got last.

    A transaction needs these, because its body can mutate such an object without reading `.value` again.
    """
    if (turn := method_turn(session.context)) is not None:
        uses: Uses | None = turn.used_values
        return {value: use.handed.value for value, use in uses.items() if use.handed is not None} if uses else {}
    watches = ((value, value.watch) for value in session.values)
    return {value: one.handed_to_task.value for value, one in watches if one and one.handed_to_task is not None}
