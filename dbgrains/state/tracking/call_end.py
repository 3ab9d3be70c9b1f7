"""What happens to the values that a call has used, once its code has ended.

`check_saved` undoes its unsaved changes, and fails it. Storing them instead would need no error, but it would also
store a draft, or a field that was only blanked for a reply. `release` runs when the call holds no object any more.
"""

import asyncio
from typing import Any, Final

from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.activation.turns.queries import has_other_turns, has_suspended
from dbgrains.core.activation.turns.task_marker import TASK_MARKER
from dbgrains.core.activation.turns.turn import Turn
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import StateError
from dbgrains.state.tracking.change_authors import compare, differs
from dbgrains.state.tracking.held_parts import keep_parts_of_tasks, parts_of, restart_if_grain_holds_part, tasks_of
from dbgrains.state.tracking.object_graph import find_reachable, is_mutable
from dbgrains.state.tracking.separation import separate
from dbgrains.state.tracking.tracked_value import TrackedValue
from dbgrains.state.tracking.turn_uses import Uses
from dbgrains.state.tracking.value_watch import NO_OBJECT, UNKNOWN, Before, Other, Use, Watch

_NOT_UNDONE: Final = "A concurrent change of the same value decides whether it is stored"

_ADVICE: Final = (
    "Make the change inside `async with transaction(self):`, or call the field's `save` or `save_later`. Keep data "
    "that must not be stored in an ordinary attribute"
)


def check_saved(turn: Turn, result: object, error: BaseException | None, may_wait: bool) -> bool:
    """Undo the turn's unsaved changes. Raises StateError for them, unless its code has already raised `error`.

    If `may_wait`, it instead returns False while a change may be that of a running call, which could still save it.
    """
    uses: Uses = turn.used_values
    if error is None and uses.copies is not None:
        try:
            check_copies(turn, result)
        except StateError as lost:
            check_saved(turn, None, lost, may_wait=False)
            raise
    if error is not None:
        uses.errors = (error,)
    changed = [
        (memory, memory.watch, use)
        for memory, use in list(uses.items())
        if memory.watch is not None and _has_unsaved_change(memory, memory.watch, use, uses)
    ]
    if not changed:
        return True
    if may_wait and any(not rival.turn.is_over for _, _, use in changed for rival in use.rivals):
        return False
    unsaved = [(memory, _undo(memory, watch, use, uses)) for memory, watch, use in changed]
    names = ", ".join(memory.name for memory, _ in unsaved)
    summary, about = turn.cell.system.summary, {"identity": turn.cell.identity}
    if error is not None:
        summary.warning(
            "a call failed or was cancelled, so its unsaved change is undone", about, method=turn.method, state=names
        )
        return True
    summary.error("a call did not save its change", about, method=turn.method, state=names)  # a tick has no caller
    outcome = "That change is undone" if all(is_undone for _, is_undone in unsaved) else _NOT_UNDONE
    what = unsaved[0][0].session.what
    raise StateError(f"{turn.method} changed {names} of {what}, but did not save it. {outcome}. {_ADVICE}")


def check_copies(turn: Turn, result: object) -> None:
    """Raise StateError if the turn has mutated a map entry or a list item that it neither stores nor returns."""
    uses: Uses = turn.used_values
    copies, uses.copies = uses.copies, None
    if copies is not None:
        copies.check(turn, result)


def _has_unsaved_change(memory: TrackedValue[Any], watch: Watch, use: Use, uses: Uses) -> bool:
    is_suspect = watch.last is use or use in (watch.holders or ())
    if (is_suspect or use.before is not None) and not (watch.is_deferred and watch.snapshot is UNKNOWN):
        compare(memory, use if is_suspect and (use.is_uninterrupted or not has_suspended(use.turn)) else None)
    watch.remove(use)
    if (before := use.before) is None:
        return False
    is_taken = watch.is_deferred and not uses.errors
    is_reverted = watch.snapshot is not UNKNOWN and use.first_seen == (watch.snapshot, memory.history.last_started)
    if is_taken or is_reverted or memory.session.has_ended or not _differs_from(memory, before):
        watch.remove_author(use)
        return False
    # A task that the call has started may have made the change, and be about to save it.
    started = [task for task in tasks_of(uses) if _has_started(task)]
    if started and find_reachable(started, {id(grain_in(memory.session.context))}) != set():
        watch.remove_author(use)
        watch.add_author(Other.TASK, None)
        return False
    return True


def _has_started(task: object) -> bool:
    return isinstance(task, asyncio.Task) and getattr(task.get_coro(), "cr_suspended", True)


def _differs_from(memory: TrackedValue[Any], before: Before) -> bool:
    if before.value is memory.current and not is_mutable(before.value):
        return False
    snapshot = memory.snapshot(before.value) if before.snapshot is UNKNOWN else before.snapshot
    return differs(memory, snapshot, memory.snapshot(memory.current))


def _undo(memory: TrackedValue[Any], watch: Watch, use: Use, uses: Uses) -> bool:
    """Return the value to its state before the change of `use`, unless that could lose a change about to be saved."""
    before, is_overlaid, is_author = use.before, use.is_overlaid, use in watch.authors
    assert before is not None
    watch.remove_author(use)
    is_intact = before.value is not NO_OBJECT and before.snapshot in (UNKNOWN, memory.snapshot(before.value))
    held = () if is_intact or not is_mutable(memory.current) else parts_of(memory).held.keys()
    has_other_holders = bool(held and (watch.holders or watch.last or watch.kept))
    if is_overlaid or memory.is_in_draft or (before.has_other_changes and watch.authors and has_other_holders):
        for author in watch.authors if is_author and is_overlaid else ():
            if isinstance(author, Use) and author.before is not None and author.before.has_other_changes:
                author.before = before  # if that one does not save either, both changes are undone
        return not is_author  # a rollback or a commit has replaced the object
    for author in before.overlaid:
        author.is_overlaid = False
    if is_intact:
        memory.set_current(before.value)
        watch.last = Other.TASK if before.has_other_holders and is_mutable(before.value) else None
        compare(memory)
        return True
    if held:
        restart_if_grain_holds_part(memory, tasks=tasks_of(uses))
    unaffected = [author for author in watch.authors if isinstance(author, Use)]
    memory.roll_back_to(before.snapshot)
    for author in unaffected:  # the copy has their changes, and they hold no old object
        author.invalidations = memory.history.invalidations
    return True


def release(turn: Turn) -> None:
    """Stop tracking a turn, and separate the mutable values that it has used."""
    uses: Uses = turn.used_values
    turn.used_values = uses.copies = None
    if uses.markers:
        TASK_MARKER.set(None)
    has_tasks = any(marker() is not None for marker in uses.markers)
    for memory, use in uses.items():
        if (watch := memory.watch) is None:
            continue
        watch.readers -= use.is_reading
        use.rivals = ()
        if use.before is not None:  # nothing has checked the turn, so it counts as a background task
            watch.remove_author(use)
            watch.add_author(Other.TASK, None)
        if watch.last is use and not use.is_in_transaction:
            watch.last = Other.TASK
        watch.remove(use)
        if not is_mutable(memory.current):
            if not (watch.authors or watch.readers or watch.is_deferred or watch.last or watch.holders):
                memory.watch = None
            continue
        if has_tasks:
            watch.handed_to_task = use.handed
            keep_parts_of_tasks(memory, uses)
        is_unencoded = watch.is_deferred and watch.snapshot is UNKNOWN
        if (watch.may_be_shared or turn.mode is not TurnMode.SHARED) and not is_unencoded:
            # A waiting call may use an attribute of the value that is no field, such as an event.
            separate(memory, uses, None if has_other_turns(turn) else use.loaded)
