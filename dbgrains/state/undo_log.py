"""UndoLog: takes back the changes in place of an atomic step that raises, if its call comes again by itself.

A topic, a reminder and an outbox repeat a call that has failed. Without this the next attempt would find the change in
memory, and make it a second time. The stored value is no help: earlier turns may have changes that are not saved yet.
So the log encodes a value when the step first uses it.

Methods and tasks that run beside the step use the same object. If one of them may have changed or saved it, the value
stays as it is, and a warning says so.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from dbgrains.state.session import StateSession
    from dbgrains.state.value import SavedValue

_CURRENT: Final[ContextVar[UndoLog | None]] = ContextVar("dbgrains_undo_log", default=None)


class Snapshot(NamedTuple):
    content: Any
    """The encoded value. Of a value that can't be changed in place, or can't be encoded: the value itself."""
    is_encoded: bool
    saves: int
    """Number of saves that had begun."""
    replacements: int
    """Number of times that a save or a failure had replaced the value."""


class UndoLog:
    """Follows the code that makes it, and its tasks, until `end`. An activation has at most one at a time."""

    def __init__(self, session: StateSession) -> None:
        self._session = session
        self._before: dict[SavedValue[Any], Snapshot] = {}
        self._when_shared: dict[SavedValue[Any], Snapshot] = {}
        """Snapshots from the first use by code outside of the step."""
        self._token = _CURRENT.set(self)
        session.undo_log = self

    def note_use(self, value: SavedValue[Any]) -> None:
        """Call it before the running code gets the value, or sets it."""
        before = self._before.get(value)
        if _CURRENT.get() is not self:
            if before is not None and value not in self._when_shared:
                self._when_shared[value] = value.snapshot()
        elif before is None or before.replacements != value.replacements:
            self._before[value] = value.snapshot()
            self._when_shared.pop(value, None)

    def end(self, *, has_failed: bool) -> None:
        self._session.undo_log = None
        _CURRENT.reset(self._token)
        if has_failed:
            for value, before in self._before.items():
                self._undo(value, before)
        self._before, self._when_shared = {}, {}  # a task of the step may keep the log for a long time

    def _undo(self, value: SavedValue[Any], before: Snapshot) -> None:
        now = value.snapshot()
        if now.content is before.content or now.content == before.content:
            return
        is_only_writer = now.replacements == before.replacements and self._when_shared.get(value, now) == now
        if not (is_only_writer and value.go_back_to(before)):
            context = self._session.context
            context.system.summary.warning(
                "changes in place of a failed atomic step may count twice",
                {"identity": context.identity},
                kind=context.kind,
            )
