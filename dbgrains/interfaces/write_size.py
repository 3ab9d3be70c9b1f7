"""Measures a `Write`, for the limits of a batch and of a commit."""

from dbgrains.interfaces.state_store import Write


def count_changes(write: Write) -> int:
    """The number of values, reminders and entries that a write names. An empty write counts as one."""
    count = len(write.values) + len(write.reminders)
    for change in write.maps.values():
        count += len(change.entries)
    if write.index is not None:
        count += len(write.index.values)
    return count or 1


def count_bytes(write: Write) -> int:
    """The approximate number of bytes in a write."""
    payloads: list[bytes | str | None] = [*write.values.values()]
    for change in write.maps.values():
        payloads += (*change.entries, *change.entries.values())
    for reminder in write.reminders.values():
        payloads.append(reminder.plan)
    return sum(map(len, filter(None, payloads)))
