"""The numbers that order the saves of one state value, and the reads between them."""

from collections.abc import Mapping

import msgspec

from dbgrains.state.tracking.value_watch import Use


class SaveHistory(msgspec.Struct, gc=False):
    """The progress of one value's saves. They are numbered from 1 as they start, and can end in any order."""

    last_started: int = 0
    last_applied: int = 0
    last_requested: int = 0
    """The number of the latest `save_later`. It is pending until a save that started after it is applied."""
    last_failed: int = 0
    """The latest failed save whose mutations may still be in memory; otherwise 0."""
    last_in_memory: int = 0
    """The latest save that has started, or the unfinished one that a rollback has preserved since."""
    last_undone: int = 0
    """The latest save that had started when a `save(value)` or `clear()` was applied, which lacks its mutation."""
    restored_from: int = 0
    """The save to which the value was last rolled back. 0 after a transaction."""
    replacements: int = 0
    """Counts how often a save, load or rollback has replaced the value's object."""
    invalidations: int = 0
    """Counts the rollbacks and transactions after which an object that was read earlier is outdated."""
    changes: int = 0
    """Counts the assignments, saves and commits that have changed the value: see `stale_reads`."""
    last_replaced: int = 0
    """The number of the last change that was a `save(value)`, a `clear()`, a commit or a repair."""

    def record_change(self, reader: Use | None) -> None:
        """Record a change in memory. `reader` has made it, and so has seen it."""
        self.changes += 1
        if reader is not None and reader.changes_seen == self.changes - 1:
            reader.changes_seen = self.changes

    def record_replacement(self, reader: Use | None) -> None:
        """Record a stored value that has nothing of the earlier one. `reader` has saved it."""
        self.last_replaced = self.changes = self.changes + 1
        if reader is not None:
            reader.changes_seen = self.changes


class ValidForm(msgspec.Struct, gc=False):
    """A value as the save with this `number` has validated and encoded it."""

    number: int
    payload: bytes | None
    index_keys: Mapping[str, bytes | None]
