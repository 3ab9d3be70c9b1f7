"""Finds the changes of a state value since its last snapshot, and attributes each to its *author*.

That is the value's last user, unless an earlier one still holds a part:

    among those that could have made it    the author is            so that
    a background task or an attribute      unchecked                its next `save` finds the change
    methods, hooks and streams             the least likely waiter  a long poll does not fail for another's change
    only `@readonly` methods               none: it is undone       no write stores it

`call_end` fails the authors that have not saved.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import starmap
from typing import Any

from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.serialization.annotations import field_names
from dbgrains.state.tracking.held_parts import find_held_by_grain, parts_of
from dbgrains.state.tracking.object_graph import is_mutable
from dbgrains.state.tracking.tracked_value import watch_of
from dbgrains.state.tracking.value_watch import SUBMESSAGES, UNKNOWN, Other, Use, Watch
lazy from dbgrains.state.tracking.tracked_value import TrackedValue


def compare(memory: TrackedValue[Any], known_author: Use | Other | None = None) -> None:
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
    if author is Other.READER and known_author is None and (given := _parts_given_away(memory, watch)):
        author, watch.kept = Other.TASK, given
    if author is not Other.READER:
        if known_author is None and isinstance(author, Use):
            author.rivals = tuple(user for user in _users(watch) if user is not author)
        watch.add_author(author, before)
        return
    memory.roll_back_to(before)
    watch.snapshot = memory.deduplicated(memory.snapshot(memory.current))
    memory.session.context.hosted.checks.start_again()  # so that its next mutations are undone before others see them
    report_readers_mutation(memory)


def has_unsaved_changes(memory: TrackedValue[Any]) -> bool:
    """True if unchecked code has changed the value, and no write has taken that."""
    if (watch := memory.watch) is None:
        return False
    compare(memory)
    return Other.TASK in watch.authors and not (watch.is_deferred or memory.is_stored(memory.snapshot(memory.current)))


def report_readers_mutation(memory: TrackedValue[Any]) -> None:
    context = memory.session.context
    context.system.summary.error(
        "a @readonly method mutated a value, which is undone",
        {"identity": context.identity},
        state=memory.name,
        help="mutate a copy, or remove @readonly",
    )


def differs(memory: TrackedValue[Any], before: bytes | None, now: bytes | None) -> bool:
    """True if `current`, whose snapshot is `now`, has changed.

    Bytes also differ for an equal set in another order. But `==` alone is not enough, because it may ignore fields,
    and ignores the order of a dict.
    """
    if before == now:
        return False
    with suppress(Exception):  # the application's validators and `==` may raise anything
        if before is not None and now is not None and (copy := memory.decode(before)) == memory.current:
            # Loading normalizes a value, such as 1 in a float field.
            loaded = memory.decode(now)
            has_same_bytes = sorted(memory.snapshot(copy) or b"") == sorted(memory.snapshot(loaded) or b"")
            if has_same_bytes and _has_same_order(copy, loaded):
                return False
    return memory.snapshot(memory.current) == now  # otherwise a serializer is not deterministic


def _has_same_order(left: Any, right: Any) -> bool:
    """True if the dicts in two equal values have their keys in the same order."""
    pairs: Iterable[tuple[object, object]] = ()
    if isinstance(left, Mapping):
        if list(left) != list(right):
            return False
        pairs = zip(left.values(), right.values(), strict=True)
    elif isinstance(left, list | tuple | deque):
        pairs = zip(left, right, strict=True)
    elif (names := field_names(type(left))) is not None:
        pairs = ((getattr(left, name, None), getattr(right, name, None)) for name in (*names, "model_extra"))
    return all(starmap(_has_same_order, pairs))


def _likely_author(watch: Watch, *, was_read: bool) -> Use | Other:
    if watch.kept or watch.last is Other.TASK:
        return Other.TASK
    users = _users(watch)
    if running := [user for user in users if not user.turn.is_over]:
        return max(running, key=_rank)
    return Other.READER if was_read and not users else Other.TASK


def _parts_given_away(memory: TrackedValue[Any], watch: Watch) -> frozenset[int]:
    """The held parts, if a reader has put one into an attribute or a task. Their holder may be about to save."""
    held = frozenset(parts_of(memory).held)
    has_other_holders = watch.readers > 0 or memory.session.is_locked  # a write refers to its object
    is_given = (held - {SUBMESSAGES} and not has_other_holders) or (held and find_held_by_grain(memory, held) != set())
    return held if is_given else frozenset()


def _users(watch: Watch) -> list[Use]:
    """The methods, hooks and streams that may hold a part, latest first."""
    return [user for user in (watch.last, *reversed(watch.holders or ())) if isinstance(user, Use)]


def _rank(use: Use) -> int:
    """A stream is the most likely to wait for another call's change, and a method that holds the mailbox the least."""
    if use.turn.mode is not TurnMode.FREE:
        return 2
    return 0 if (method := use.turn.grain_method) is not None and method.is_stream else 1
