"""UndoLog: takes back the changes in place of an atomic step that raises, if its call comes again by itself.

A topic, a reminder and an outbox repeat a call that has failed. Without this the next attempt would find the change in
memory, and make it a second time. The stored value is no help: earlier turns may have changes that are not saved yet.
So the log takes a snapshot of a value when the step first uses it.

Methods and tasks that run beside the step use the same object. If one of them changes or saves it, only the later
changes of the step are taken back, and a warning says so.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from dbgrains.state.snapshot import Snapshot

if TYPE_CHECKING:
    from dbgrains.state.value import SavedValue

UNDO_LOG: Final[ContextVar[UndoLog | None]] = ContextVar("dbgrains_undo_log", default=None)


class UndoLog:
    """Follows the code that makes it, and its tasks, until `end`."""

    def __init__(self, context: Any) -> None:
        self.is_open = True
        self._context = context
        self._entries: dict[SavedValue[Any], UndoEntry] = {}
        self._token = UNDO_LOG.set(self)

    def entry_of(self, value: SavedValue[Any]) -> UndoEntry | None:
        if self.is_open and value not in self._entries:
            self._entries[value] = UndoEntry(value)
        return self._entries.get(value)

    def end(self, *, has_failed: bool) -> None:
        self.is_open = False
        UNDO_LOG.reset(self._token)
        entries, self._entries = self._entries, {}
        for value, entry in entries.items():
            if has_failed:
                value.hand_to(entry)
                entry.undo()
            if value.last_user is entry:
                value.last_user = None
        if has_failed and not all(entry.is_complete for entry in entries.values()):
            self._context.system.summary.warning(
                "changes in place of a failed atomic step may count twice",
                {"identity": self._context.identity},
                kind=self._context.kind,
            )


class UndoEntry:
    """The way back for one value."""

    def __init__(self, value: SavedValue[Any]) -> None:
        self.is_complete = True
        """False if the snapshot had to be taken again, so that it may have changes of the step."""
        self._of = value
        self._paused: tuple[Snapshot, int] | None = None
        """Snapshot and number of saves from the time when other code began to use the value."""
        self._take_snapshot()

    def pause(self) -> None:
        """Call it before other code uses the value."""
        self._paused = Snapshot(self._of._value), self._of._begun

    def resume(self) -> None:
        """Call it before the step uses the value."""
        if self._of.replacements != self._replacements or self._was_changed_in_pause():
            self.is_complete = False
            self._take_snapshot()
        self._paused = None

    def undo(self) -> None:
        try:
            self._before.restore()
        except Exception:  # noqa: BLE001 - a class of the application refuses it; the step has an error of its own
            self.is_complete = False
        self._of._value = self._before.value

    def _take_snapshot(self) -> None:
        self._before, self._replacements = Snapshot(self._of._value), self._of.replacements

    def _was_changed_in_pause(self) -> bool:
        if self._paused is None:
            return False
        snapshot, saves = self._paused
        return saves != self._of._begun or snapshot.value is not self._of._value or snapshot.has_changed
