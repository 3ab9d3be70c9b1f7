"""Finds the parts of a state value that the application holds, and whether the grain or one of its tasks does."""

import asyncio
from collections.abc import Collection, Iterable
from typing import Any

from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.activation.turns.task_marker import TASK_MARKER
from dbgrains.errors import StateError
from dbgrains.state.tracking.object_graph import (
    Parts,
    find_reachable,
    has_submessages,
    is_mutable,
    referenced_parts,
    referents_of,
    scheduled_with,
)
from dbgrains.state.tracking.tracked_value import watch_of
from dbgrains.state.tracking.turn_uses import Uses
from dbgrains.state.tracking.value_watch import SUBMESSAGES
lazy from dbgrains.state.tracking.tracked_value import TrackedValue


def parts_of(
    memory: TrackedValue[Any], references: list[object] | None = None, errors: Iterable[BaseException] = ()
) -> Parts:
    """Examine the current object, or the first of an open transaction's `references`."""
    watch = memory.watch or watch_of(memory)
    handed, to_task = watch.handed, watch.handed_to_task
    if references is None and to_task is None and handed is not None and handed.value is memory.current:
        references = [memory.current] * 2
    else:
        references = [*(references or ()), memory.current, *(record.value for record in {handed, to_task} if record)]
        references[:] = [held for held in references if held is references[0]]
    parts = referenced_parts(node := memory.spec.codec.node, references, errors)
    return parts._replace(held={**parts.held, SUBMESSAGES: None}) if has_submessages(node) else parts


def keep_parts_of_tasks(memory: TrackedValue[Any], uses: Uses, held: Collection[int] | None = None) -> None:
    """Record it if a task or a callback of a call holds a part. Once that call has ended, nothing could find them."""
    watch = watch_of(memory)
    held = parts_of(memory, None, uses.errors).held.keys() if held is None else held
    if held and (watch.kept.intersection(held) or _find(memory, held, tasks_of(uses)) != set()):
        watch.kept = frozenset(held)


def find_held_by_grain(
    memory: TrackedValue[Any], ids: Collection[int], tasks: Iterable[object] = ()
) -> set[int] | None:
    """Search the grain's attributes and callbacks, and `tasks`. None if that is inconclusive."""
    context = memory.session.context
    return _find(memory, ids, [*referents_of(grain_in(context)), *context.waiting_callbacks(), *tasks])


def restart_if_grain_holds_part(
    memory: TrackedValue[Any], dropped: list[object] | None = None, tasks: Iterable[object] = ()
) -> None:
    """Call this before a rollback drops the current object, or the first of the references in `dropped`.

    An attribute that holds a part of it would then lead nowhere, and each change through it would be lost. So the grain
    is recreated after this turn, and `on_started` reads the value again.
    """
    context = memory.session.context
    if context.transition is not None or not (dropped or is_mutable(memory.current)):
        return
    held = (referenced_parts(memory.spec.codec.node, dropped) if dropped else parts_of(memory)).held.keys()
    if held and find_held_by_grain(memory, held, tasks):
        context.restart(StateError(f"{memory.name} was rolled back, and the grain keeps a part of it"))


def _find(memory: TrackedValue[Any], ids: Collection[int], roots: Iterable[object]) -> set[int] | None:
    return find_reachable(roots, ids, or_protobuf=has_submessages(memory.spec.codec.node))


def tasks_of(uses: Uses) -> list[object]:
    """The unfinished tasks that a call has started, and its callbacks that the event loop has yet to run."""
    markers = [marker for reference in uses.markers if (marker := reference()) is not None]
    return (
        [work for work in scheduled_with(TASK_MARKER, markers) if work is not asyncio.current_task()] if markers else []
    )
