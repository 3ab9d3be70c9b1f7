"""Tracks which code uses a state value outside a transaction, and hands the value from one user to the next.

A mutation shows only in a *snapshot*, the value's encoded form. So the value is compared with its last snapshot at each
*handover*: when other code than its last user gets it, and when a call ends. A grain that runs one call at a time pays
one encoding per call. A `@readonly` method only sets a flag, and leaves the comparison to the next code that can write.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any

from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import StateError
from dbgrains.state.tracking.change_authors import compare
from dbgrains.state.tracking.held_parts import parts_of
from dbgrains.state.tracking.object_graph import is_mutable
from dbgrains.state.tracking.stale_reads import check_may_replace
from dbgrains.state.tracking.tracked_value import watch_of
from dbgrains.state.tracking.turn_uses import running_call, running_turn, use_of, user_of, uses_of
from dbgrains.state.tracking.value_watch import NO_IDS, UNKNOWN, Handed, Other, Use, Watch
lazy from dbgrains.state.tracking.tracked_value import TrackedValue


def read(memory: TrackedValue[Any]) -> Any:
    """Return the object for code outside a transaction."""
    watch = memory.watch
    is_as_after_read = watch is not None and watch.is_read and watch.last is None
    if is_as_after_read and CURRENT_TURN.get() is None and memory.session.context.is_in_readonly_handler():
        pass  # a shortcut for the most frequent read
    elif (use := hand_out(memory)) is not None:
        use.changes_seen = memory.history.changes
    if memory.session.defaults and memory.has_generated_default:
        turn = running_turn(memory.session.context)
        if isinstance(turn, Turn):
            uses_of(turn).has_read_generated_default = True
    return memory.current


def hand_out(memory: TrackedValue[Any]) -> Use | None:
    """Record that the running code has the current object. Returns its use, if it is a call."""
    context = memory.session.context
    if memory.spec.may_be_mutable and is_mutable(memory.current):
        user = record_use(memory, turn := running_turn(context))
        if type(user) is Use:
            return user
        return use_of(memory, turn) if type(turn) is Turn else None
    if (call := running_call(context)) is None:
        return None
    use = use_of(memory, call)  # a write in doubt may make this read stale
    use.invalidations, use.last_started = memory.history.invalidations, memory.history.last_started
    return use


def assign(memory: TrackedValue[Any], value: object) -> None:
    """Assign outside a transaction."""
    turn, watch = running_turn(memory.session.context), watch_of(memory)
    if turn is Other.READER or (isinstance(turn, Turn) and turn.mode is TurnMode.SHARED):
        raise StateError(
            f"Cannot assign to {memory.name} of {memory.session.what} in a @readonly method. Remove that decorator, or "
            "assign inside `async with transaction(self):`"
        )
    reader = check_may_replace(memory)
    user = use_of(memory, turn) if isinstance(turn, Turn) else turn
    _hand_over(memory, watch, user)
    watch.add_author(user, watch.snapshot, memory.current)
    memory.current, memory.is_assigned = value, True
    watch.snapshot, watch.handed_to_task = UNKNOWN, None
    watch.last = user
    memory.history.record_change(reader)
    hand_out(memory)


def record_use(memory: TrackedValue[Any], turn: Turn | Other, *, is_saving: bool = False) -> Use | Other:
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
            follow(watch, user)
        elif watch.last is not user:
            _hand_over(memory, watch, user)
        elif watch.kept and isinstance(user, Use) and not user.is_uninterrupted and watch.snapshot is not UNKNOWN:
            compare(memory)
        if watch.kept and isinstance(user, Use) and not user.is_uninterrupted:
            _watch_until_it_waits(memory, watch, user)
    record_object(memory, turn)
    return user


def _watch_until_it_waits(memory: TrackedValue[Any], watch: Watch, use: Use) -> None:
    if (loop := asyncio._get_running_loop()) is not None:  # None in a thread
        use.is_uninterrupted, use.first_seen = True, use.first_seen or (watch.snapshot, memory.history.last_started)
        # If the turn waits, it resumes only after this callback.
        loop.call_soon(setattr, use, "is_uninterrupted", False, context=Context())


def record_object(memory: TrackedValue[Any], turn: Turn | Other) -> None:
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


def _hand_over(memory: TrackedValue[Any], watch: Watch, user: Use | Other) -> None:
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
    follow(watch, None if is_reader else user)
    watch.is_read |= is_reader


def follow(watch: Watch, user: Use | Other | None) -> None:
    """Make `user` the last one. The one before it may still hold a part."""
    if watch.last is not user:
        if isinstance(watch.last, Use):
            watch.holders = watch.holders or {}
            watch.holders.pop(watch.last, None)
            watch.holders[watch.last] = None
        watch.last = user


def find_holders(memory: TrackedValue[Any], watch: Watch) -> None:
    """Forget the earlier users if none of them can hold a part any more."""
    if watch.last is None and not (watch.holders or watch.kept):
        return
    held = parts_of(memory).held.keys()
    is_unchecked = watch.last is Other.TASK or (isinstance(watch.last, Use) and watch.last.turn.is_over)
    watch.kept = frozenset(held if is_unchecked else held & watch.kept) or NO_IDS
    if is_unchecked or not held:
        watch.last = None
    if not held:
        watch.holders = None


@contextmanager
def keeping_holders(memory: TrackedValue[Any]) -> Iterator[None]:
    """Keep the holders of a value while the application's own object replaces it, which may have the same parts."""
    watch = watch_of(memory)
    if watch.last is Other.TASK and is_mutable(memory.current):
        find_holders(memory, watch)
    follow(watch, None)
    earlier = watch.kept, watch.holders
    yield
    watch.kept, watch.holders = earlier
