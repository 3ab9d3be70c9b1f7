"""Savepoint: the values of a group, as its last successful call has left them."""

from typing import Any

from dbgrains.core.activation.turns.task_marker import TASK_MARKER
from dbgrains.core.activation.turns.turn import Turn
from dbgrains.state.commit.draft import Draft
from dbgrains.state.tracking.separation import separate_draft, unshare


class Savepoint:
    """Only the values that a call uses are checked or restored, so its cost does not depend on the earlier calls."""

    def __init__(self, group: Turn) -> None:
        self._group = group
        self._used: dict[Draft[Any], None] = {}
        """An ordered set of the drafts that the running call has used."""
        self._unseparated: set[Draft[Any]] = set()
        """The drafts of earlier calls. Each is separated at its next use, when the earlier call no longer holds it."""

    def record_use(self, draft: Draft[Any]) -> None:
        if draft in self._used:
            return
        self._used[draft] = None
        if (uses := self._group.used_values) is not None:
            if draft in self._unseparated:
                separate_draft(draft, uses)
            uses.watch_tasks()

    def advance(self) -> bool:
        """Keep the running call's values, and return whether it has changed any. Raises if one cannot be stored."""
        unshare(self._used)
        changed = {draft: checked for draft in self._used if (checked := draft.check())}
        for draft, checked in changed.items():
            draft.set_savepoint(checked)
        self._end_call()
        return bool(changed)

    def roll_back(self, error: BaseException) -> None:
        """Undo the running call's changes of values."""
        for draft in self._used:
            draft.return_to_savepoint()
        unshare(self._used)
        if self._group.used_values is not None:
            self._group.used_values.errors += (error,)
        self._end_call()

    def _end_call(self) -> None:
        TASK_MARKER.set(None)
        if self._group.used_values is not None:
            self._unseparated.update(self._used)
        self._used.clear()
