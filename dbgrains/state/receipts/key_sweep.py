"""KeySweep: deletes a grain's expired idempotency keys, and erases the records of those that outlive its deletion.

A sweep walks over the entries, a page for each write, and stores its `Progress` with that write. A reminder starts and
continues it. That is a `FORGET` reminder under another name, which reaches an inactive grain without running its code.

A deletion starts a sweep too, and its own write has the first page. For most grains that is the only one. No single
write could erase the keys of a busy grain without blocking the database.

A record that has only keys is deleted with the last one.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from dbgrains.errors.full_database import freeing_memory
from dbgrains.interfaces.state_store import KEYS, SCAN_MAX, MapWrite, ReminderWrite
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.state.commit.changes import Changes
from dbgrains.state.receipts.key_entries import (
    ERASED,
    bucket_in,
    entry_name,
    erased_unless_marked,
    new_mark,
    read_entries,
    record_in,
    walk_names,
)
from dbgrains.state.receipts.stored_keys import Progress, StoredKeys
lazy from dbgrains.state.commit.writer import StateWriter

SWEEP_PAGE: Final = SCAN_MAX

SWEEP_WRITES: Final = 5
"""Pages in one call of the reminder. The grain serves other calls in the pause before the next one."""

SWEEP_PAUSE_MS: Final = 50

ACTIVE_PAUSE_MS: Final = 3_600_000
"""Time after which a sweep checks again whether a grain without data has been deactivated."""


ERASURE_PAUSE_MS: Final = 60_000
"""Time by which a repeated deletion delays its sweep. A lock may be deleted each second, and have a week's keys."""


class _Page(NamedTuple):
    changes: Changes
    progress: Progress | None
    """What `changes` store. None after the last page."""
    was_erased: bool = False
    """True if an earlier deletion has erased one of its records."""


class KeySweep:
    """The sweep of one grain's keys. Callers hold the write lock, and have settled any write in doubt."""

    def __init__(self, writer: StateWriter, keys: StoredKeys) -> None:
        self._writer, self._keys = writer, keys
        self._reminder_store = REMINDERS.for_system(writer.context.system).store

    async def erasing(self) -> Changes:
        """Return the changes with which the grain's deletion keeps its unexpired keys, but not their records."""
        keys, now_ms = self._keys, self._keys.now_ms()
        if not (buckets := keys.buckets_after(now_ms)):
            return Changes()
        if (pending := keys.progress) is not None and pending.mark:  # a restart could keep it from ever ending
            continued = replace(pending, mark=new_mark(), repeats=bool(pending.cursor))
            page = _Page(keys.storing_progress(continued), continued, was_erased=True)
        else:
            page = await self._next_page(Progress(now_ms, mark=new_mark()))
        due_ms = min(buckets)
        if page.progress is not None:
            due_ms = page.progress.started_ms + (ERASURE_PAUSE_MS if page.was_erased else 0)
        page.changes.add(keys.storing_buckets(buckets))
        page.changes.add(keys.scheduling_sweep(due_ms))
        page.changes.size = 0  # they do not count against the limit of a transaction
        return page.changes

    async def run(self, *, is_active: bool) -> None:
        """Sweep some pages, and schedule the next call. The reminder ends with the last key."""
        writer, keys, now_ms = self._writer, self._keys, self._keys.now_ms()
        if self._has_only_keys and not is_active and not keys.buckets_after(now_ms):
            deletion = Changes(maps={KEYS: MapWrite(clears=True)}, forgets=True)
            deletion.keeps_reminders = True  # `cluster.outbox` can add a job at any time, without the grain
            await self._finish(deletion, None)
            return

        for _ in range(SWEEP_WRITES):
            task = keys.progress or Progress(now_ms)
            changes, progress, _ = await self._next_page(task)
            if progress is None:
                buckets = keys.buckets_after(task.started_ms)
                if len(buckets) < len(keys.buckets):
                    changes.add(keys.storing_buckets(buckets))
                next_ms = self._next_sweep_ms(buckets)
                if task.repeats and buckets:
                    changes.add(keys.storing_progress(Progress(now_ms, mark=task.mark)))
                    next_ms = now_ms + ERASURE_PAUSE_MS
                await self._finish(changes, next_ms)
                return
            with freeing_memory():
                await writer.write(changes, is_locked=True)
        await keys.schedule_sweep(keys.now_ms() + SWEEP_PAUSE_MS)

    @property
    def _has_only_keys(self) -> bool:
        return self._writer.version > 0 and not self._writer.has_data and self._keys.can_stand_alone

    async def _next_page(self, task: Progress) -> _Page:
        store, context, keys = self._writer.store, self._writer.context, self._keys
        # Another member's clock may have been ahead, so the last sweep also takes the buckets that it has unlisted.
        is_last = not keys.buckets_after(task.started_ms)
        until = None if is_last or task.mark else entry_name(task.started_ms + 1)
        names, cursor = await walk_names(store, context, task.cursor, SWEEP_PAGE, until=until)

        entries: dict[bytes, bytes | None] = {
            name: None for name in names if is_last or bucket_in(name) <= task.started_ms
        }
        kept = await read_entries(store, context, [name for name in names if name not in entries]) if task.mark else {}
        for name, entry in kept.items():
            if (erased := erased_unless_marked(entry, task.mark)) != entry:
                entries[name] = erased

        changes = Changes(maps={KEYS: MapWrite(entries)} if entries else None)
        progress = None if cursor is None else replace(task, cursor=cursor)
        if progress is not None or keys.progress is not None:
            changes.add(keys.storing_progress(progress))
        return _Page(changes, progress, was_erased=ERASED in map(record_in, kept.values()))

    def _next_sweep_ms(self, buckets: list[int]) -> int | None:
        now_ms = self._keys.now_ms()
        if buckets:
            return max(min(buckets), now_ms + SWEEP_PAUSE_MS)
        if not self._has_only_keys:
            return None
        # Deleting the record would fence the activation, so that waits. A sweep is a turn, and resets the idle time.
        idle_timeout_s = self._writer.context.hosted.kind.idle_timeout_s or 0
        return now_ms + ACTIVE_PAUSE_MS + round(2_000 * idle_timeout_s)

    async def _finish(self, changes: Changes, next_ms: int | None) -> None:
        """Write `changes`, if there are any. Schedule the next sweep, or with None cancel it."""
        keys = self._keys
        if changes.size:
            if self._writer.keeps(self._reminder_store):  # one database has both, so the write changes the reminder
                cancellation = Changes(reminders={KEYS: ReminderWrite()})
                changes.add(cancellation if next_ms is None else keys.scheduling_sweep(next_ms))
            with freeing_memory():
                await self._writer.write(changes, is_locked=True)
            if changes.reminders:
                return
        if next_ms is None:
            await self._reminder_store.cancel(keys.grain, KEYS)
        else:
            await keys.schedule_sweep(next_ms)
