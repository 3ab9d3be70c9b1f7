"""Savepoint: the values of a group, as its last successful call has left them."""

from __future__ import annotations

from typing import Any

from dbgrains.state.commit.draft import CheckedDraft, Draft


class Savepoint:
    """Only the values that a call uses are checked or restored, so its cost does not depend on the earlier calls."""

    def __init__(self) -> None:
        self._checked: dict[Draft[Any], CheckedDraft[Any]] = {}
        """The drafts that successful calls have changed."""
        self._used: dict[Draft[Any], None] = {}
        """An ordered set of the drafts that the running call has used."""

    def record_use(self, draft: Draft[Any]) -> None:
        self._used[draft] = None

    def advance(self) -> bool:
        """Keep the running call's values, and return whether it has changed any. Raises if one cannot be stored."""
        changed = {draft: checked for draft in self._used if (checked := draft.check(self._checked.get(draft)))}
        self._checked |= changed
        self._used.clear()
        return bool(changed)

    def roll_back(self) -> None:
        """Undo the running call's changes of values."""
        for draft in self._used:
            if (checked := self._checked.get(draft)) is not None:
                self._checked[draft] = draft.return_to(checked)
            else:
                draft.start_over()
        self._used.clear()
