"""Rerun: runs a keyed job once more if its attempt may have missed a transaction of its sender.

A job in the sender's own grain cannot miss one, because the two take turns. A job in another grain may have read the
sender's state before the commit. Such a job records the start of each attempt (`attempts`). If the commit finds that
record, it replaces the job's entry with the duplicate. The running attempt no longer finds its entry, so its outcome is
ignored, and its queue starts the duplicate when it has ended.

The replacement has no condition. The attempt may end at any time, and a failed condition would reject the commit.
"""

from contextlib import suppress
from dataclasses import dataclass, field

from msgspec.structs import replace

from dbgrains.core.activation.short_outage import resending
from dbgrains.errors import DbgrainsError
from dbgrains.interfaces.state_store import ReminderWrite
from dbgrains.jobs.queue.calls import CallId
from dbgrains.jobs.queue.failed_keys import free_key, must_give_way
from dbgrains.jobs.queue.job_entries import apply_changes, find_job
from dbgrains.jobs.queue.runtime import ReminderRuntime
from dbgrains.jobs.queue.store import ReminderChange, current_us
from dbgrains.state.commit.changes import Changes
from dbgrains.state.commit.transaction import Transaction


@dataclass(frozen=True, slots=True)
class Rerun:
    """A duplicate that a transaction has merged into the stored `job`. Only its commit can tell whether that holds."""

    job: CallId
    due_us: int
    """The due time of `job`."""
    write: ReminderWrite = field(compare=False)
    """Stores the duplicate in the entry of `job`."""
    block: Transaction = field(compare=False)
    reminders: ReminderRuntime = field(compare=False)

    def add_to_commit(self) -> None:
        if self not in (steps := self.block.changes.external):  # the first duplicate applies
            steps.append(self)

    async def __call__(self) -> None:
        """Decide, just before the write."""
        changes = self.block._changes
        if not self.block._changes_state or self.job.name in changes.reminders:  # or it has cancelled the job
            return
        if self._is_due and await resending(self.block._session.context, self._has_started):
            changes.add(Changes(reminders={self.job.name: self.write}, saved=self._notify_queue))
        else:
            changes.on_saved(self._check_again)

    @property
    def _is_due(self) -> bool:
        return self.due_us <= current_us(self.reminders.store, self.job.grain)

    async def _has_started(self) -> bool:
        """True if an attempt is running, or if the job has ended since the transaction found it."""
        store = self.reminders.store
        while (stored := await store.get(self.job.grain, self.job.name)) is not None and must_give_way(stored):
            await free_key(store, stored)
        return stored is None or stored.read()[1].running

    def _notify_queue(self) -> None:
        self.reminders.waker.wake_in_time(self.job.grain, self.write.due_us)

    def _check_again(self) -> None:
        """An attempt may have started during the write, and a `@reentrant` reader does not wait for that."""
        if self._is_due:
            self.reminders.run_in_background(self._replace_if_running, "dbgrains job rerun")

    async def _replace_if_running(self) -> None:
        store, write = self.reminders.store, self.write
        with suppress(DbgrainsError):
            if (stored := await find_job(store, self.job)) is not None and stored.read()[1].running:
                after = replace(stored, due_us=write.due_us, plan=write.plan, progress=write.progress)
                await apply_changes(store, ReminderChange(stored, after, write.due_us))
                self._notify_queue()
