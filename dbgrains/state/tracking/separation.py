"""Separates the objects of a value from all others, as a restart would, so that stored data does not depend on one.

After `order.shipping = order.billing`, or `plan.value = STANDARD`, a mutation would change two things in memory, but
only one after a restart. So when a call ends, `separate` replaces each value that it has stored by its decoded bytes.
It leaves a value alone if the application still holds a part, whose later mutations would then be lost.

`unshare` is for those, and for a block whose method continues: it copies only what two values of one grain share.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any, Protocol

from dbgrains.state.tracking.change_authors import compare
from dbgrains.state.tracking.held_parts import find_held_by_grain, keep_parts_of_tasks, parts_of
from dbgrains.state.tracking.object_graph import (
    has_messages,
    is_mutable,
    is_opaque,
    messages_in,
    referenced_parts,
)
from dbgrains.state.tracking.part_copies import replace_parts
from dbgrains.state.tracking.tracked_value import watch_of
from dbgrains.state.tracking.turn_uses import Uses
from dbgrains.state.tracking.value_watch import NO_OBJECT, SUBMESSAGES, Other
lazy from dbgrains.state.tracking.tracked_value import TrackedValue


class SeparableDraft(Protocol):
    """What separation needs of a transaction's `Draft`."""

    @property
    def value(self) -> object: ...

    @property
    def memory(self) -> TrackedValue[Any]: ...

    @property
    def references(self) -> list[object]: ...

    @property
    def is_changed(self) -> bool: ...

    @property
    def has_original_root(self) -> bool: ...

    def replace_by_equal(self, value: Any) -> None: ...


def separate(memory: TrackedValue[Any], uses: Uses, loaded: tuple[bytes | None, object] | None) -> None:
    """Separate a value after a call has used it. `loaded` is a snapshot and its decoded copy, if the call has those."""
    watch = watch_of(memory)
    if watch.last is Other.TASK or memory.draft is not None or memory.needs_rollback:
        return
    parts = parts_of(memory, None, uses.errors)
    if not parts.held:
        watch.kept, watch.holders = frozenset(), None
    elif watch.last is not None or watch.holders or watch.readers:
        return  # the last of those calls separates it
    elif _is_kept(memory, parts.held.keys(), uses):
        watch.may_be_shared = False
        return
    watch.may_be_shared = False
    # A value that shares nothing is replaced only if that is free. It then also loses what is not in its fields.
    if parts.held or parts.has_repeats or (loaded is not None and not is_opaque(memory.spec.codec.node)):
        compare(memory)
        copy = loaded[1] if loaded is not None and loaded[0] == watch.snapshot else NO_OBJECT
        if (stable := _stable_copy(memory, memory.current, watch.snapshot, copy)) is not None:
            memory.set_current(stable[0])
            watch.snapshot, watch.handed_to_task = memory.deduplicated(stable[1]), None


def separate_draft(draft: SeparableDraft, uses: Uses) -> None:
    """Separate a value between two calls of a group."""
    if not is_mutable(draft.value):
        return
    memory = draft.memory
    watch, parts = watch_of(memory), parts_of(memory, draft.references, uses.errors)
    keep_parts_of_tasks(memory, uses, parts.held.keys())
    if parts.held and (watch.holders or watch.readers or _is_kept(memory, parts.held.keys(), uses)):
        return
    is_shared = parts.held or parts.has_repeats
    if is_shared and (stable := _stable_copy(memory, draft.value, memory.snapshot(draft.value), NO_OBJECT)):
        draft.replace_by_equal(stable[0])


def _is_kept(memory: TrackedValue[Any], held: Collection[int], uses: Uses) -> bool:
    """True if the grain holds one of these parts. Otherwise a constant, a message or another grain does.

    All of them then count as kept: the grain may hold the others too, and pass them to a task that no search finds.
    """
    watch = watch_of(memory)
    has_only_read = not (watch.may_be_shared or uses.errors or memory.draft is not None)
    is_given_away = has_only_read and SUBMESSAGES not in held
    is_kept = is_given_away or not watch.kept.isdisjoint(held) or find_held_by_grain(memory, held) != set()
    watch.kept = frozenset(held if is_kept else ())
    return is_kept


def _stable_copy(
    memory: TrackedValue[Any], value: object, snapshot: bytes | None, copy: object
) -> tuple[object, bytes | None] | None:
    """The loaded form of `value`, and its snapshot. None if it is invalid, or if each load would change it further."""
    with suppress(Exception):  # the application's validators and `==` may raise anything
        if snapshot is not None:
            copy = memory.decode(snapshot) if copy is NO_OBJECT else copy
            of_copy = memory.snapshot(copy)
            if of_copy == snapshot or copy == value:
                return copy, of_copy
            again = memory.decode(of_copy)
            if of_copy is not None and (memory.snapshot(again) == of_copy or again == copy):
                return copy, of_copy
    return None


def unshare(drafts: Iterable[SeparableDraft]) -> None:
    """Replace each mutable object that two values of a transaction share by a copy, in one of the two."""
    mutable = [draft for draft in drafts if is_mutable(draft.value)]
    if len(mutable) < 2 or not _may_share(mutable):
        return
    parts = {draft: _shareable_parts(draft) for draft in mutable}
    if sum(map(len, parts.values())) == len(set[int]().union(*parts.values())):
        return
    # A method may still hold the values that it has read, and the parts that it has assigned from. So those stay.
    targets = [draft for draft in reversed(mutable) if draft.is_changed]
    in_order = [draft for draft in mutable if draft not in targets] + targets
    roots = {id(draft.value): draft for draft in reversed(in_order) if draft.has_original_root}
    taken: set[int] = set()
    for draft in in_order:
        shared = {key for key in parts[draft] if key in taken or roots.get(key, draft) is not draft}
        if shared:
            with suppress(Exception):  # the commit rejects an invalid value
                copy = draft.memory.decode(draft.memory.encode(draft.value).payload)
                draft.replace_by_equal(replace_parts(draft.value, shared, copy))
        taken |= parts[draft].keys() - shared


def _may_share(drafts: list[SeparableDraft]) -> bool:
    """A shared part is held from outside each of its two values. So the largest value need not be searched."""
    if any(has_messages(draft.memory.spec.codec.node) for draft in drafts):
        return True
    smaller = sorted(drafts, key=lambda draft: draft.memory.stored_size)[:-1]
    return any(parts_of(draft.memory, draft.references).held for draft in smaller)


def _shareable_parts(draft: SeparableDraft) -> dict[int, object]:
    """The parts by id that another value may have too."""
    node = draft.memory.spec.codec.node
    parts = referenced_parts(node, [draft.value]).held
    return parts | messages_in(draft.value) if has_messages(node) else parts
