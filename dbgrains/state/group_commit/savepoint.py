"""Savepoint: the values of a group, as its last successful call has left them."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from dbgrains.state.commit.draft import Draft, unshare


class Savepoint:
    """Only the values that a call uses are checked or restored, so its cost does not depend on the earlier calls."""

    def __init__(self) -> None:
        self._used: dict[Draft[Any], None] = {}
        """An ordered set of the drafts that the running call has used."""

    def record_use(self, draft: Draft[Any]) -> None:
        self._used[draft] = None

    def advance(self, list_items: Collection[object]) -> bool:
        """Keep the running call's values, and return whether it has changed any. Raises if one cannot be stored."""
        changed = {draft: checked for draft in self._used if (checked := draft.check())}
        for draft, checked in changed.items():
            draft.set_savepoint(checked)
        self._end_call(list_items)
        return bool(changed)

    def roll_back(self, list_items: Collection[object]) -> None:
        """Undo the running call's changes of values."""
        for draft in self._used:
            draft.return_to_savepoint()
        self._end_call(list_items)

    def _end_call(self, list_items: Collection[object]) -> None:
        unshare(self._used, list_items)
        self._used.clear()
