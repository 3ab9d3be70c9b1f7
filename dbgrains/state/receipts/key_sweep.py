"""KeySweep: deletes a grain's expired idempotency keys.

A sweep walks over the entries, a page for each write, and stores its `Progress` with that write. A reminder starts and
continues it. That is a `FORGET` reminder under another name, which reaches an inactive grain without running its code.

A record that has only keys is deleted with the last one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dbgrains.interfaces.state_store import KEYS, SCAN_MAX, MapWrite, ReminderWrite
from dbgrains.reminders.slot import REMINDERS
from dbgrains.state.commit.changes import Changes
from dbgrains.state.receipts.key_entries import bucket_in, entry_name, walk_names
from dbgrains.state.receipts.stored_keys import Progress
from dbgrains.util.full_database import freeing_memory

if TYPE_CHECKING:
    from dbgrains.state.session import StateSession

SWEEP_PAGE: Final = SCAN_MAX

SWEEP_WRITES: Final = 5
"""Pages in one call of the reminder. The grain serves other calls in the pause before the next one."""

SWEEP_PAUSE_MS: Final = 50

ACTIVE_PAUSE_MS: Final = 3_600_000
"""Time after which a sweep checks again whether a grain without data has been deactivated."""


class KeySweep:
    """The sweep of one grain's keys. Callers hold the write lock, and have settled any write in doubt."""

    def __init__(self, session: StateSession) -> None:
        self._session, self._keys = session, session.keys
        self._reminder_store = REMINDERS.for_system(session.context.system).store

    async def run(self, *, is_active: bool) -> None:
        """Sweep some pages, and schedule the next call. The reminder ends with the last key."""
        session, keys, now_ms = self._session, self._keys, self._keys.now_ms()
        if self._has_only_keys and not is_active and not keys.buckets_after(now_ms):
            deletion = Changes(maps={KEYS: MapWrite(clears=True)}, forgets=True)
            deletion.keeps_reminders = True  # `cluster.outbox` can add a job at any time, without the grain
            await self._finish(deletion, None)
            return

        for _ in range(SWEEP_WRITES):
            task = keys.progress or Progress(now_ms)
            changes, progress = await self._next_page(task)
            if progress is None:
                buckets = keys.buckets_after(task.started_ms)
                if len(buckets) < len(keys.buckets):
                    changes.add(keys.storing_buckets(buckets))
                await self._finish(changes, self._next_sweep_ms(buckets))
                return
            with freeing_memory():
                await session.write(changes, is_locked=True)
        await keys.schedule_sweep(keys.now_ms() + SWEEP_PAUSE_MS)

    @property
    def _has_only_keys(self) -> bool:
        return self._session.version > 0 and not self._session.has_data and self._keys.can_stand_alone

    async def _next_page(self, task: Progress) -> tuple[Changes, Progress | None]:
        """Return the changes that sweep the next page, and the progress that they store: None after the last page."""
        store, context, keys = self._session.store, self._session.context, self._keys
        # Another member's clock may have been ahead, so the last sweep also takes the buckets that it has unlisted.
        is_last = not keys.buckets_after(task.started_ms)
        until = None if is_last else entry_name(task.started_ms + 1)
        names, cursor = await walk_names(store, context, task.cursor, SWEEP_PAGE, until=until)

        entries: dict[bytes, bytes | None] = {
            one: None for one in names if is_last or bucket_in(one) <= task.started_ms
        }
        changes = Changes(maps={KEYS: MapWrite(entries)} if entries else None)
        progress = None if cursor is None else Progress(task.started_ms, cursor)
        if progress is not None or keys.progress is not None:
            changes.add(keys.storing_progress(progress))
        return changes, progress

    def _next_sweep_ms(self, buckets: list[int]) -> int | None:
        now_ms = self._keys.now_ms()
        if buckets:
            return max(min(buckets), now_ms + SWEEP_PAUSE_MS)
        if not self._has_only_keys:
            return None
        # Deleting the record would fence the activation, so that waits. A sweep is a turn, and resets the idle time.
        idle_timeout_s = self._session.context.hosted.kind.idle_timeout_s or 0
        return now_ms + ACTIVE_PAUSE_MS + round(2_000 * idle_timeout_s)

    async def _finish(self, changes: Changes, next_ms: int | None) -> None:
        """Write `changes`, if there are any. Schedule the next sweep, or with None cancel it."""
        keys = self._keys
        if changes.size:
            if self._session.keeps(self._reminder_store):  # one database has both, so the write changes the reminder
                cancellation = Changes(reminders={KEYS: ReminderWrite()})
                changes.add(cancellation if next_ms is None else keys.scheduling_sweep(next_ms))
            with freeing_memory():
                await self._session.write(changes, is_locked=True)
            if changes.reminders:
                return
        if next_ms is None:
            await self._reminder_store.cancel(keys.grain, KEYS)
        else:
            await keys.schedule_sweep(next_ms)
