"""Frees the key of a failed job for a later job, and keeps the failed one for an operator.

A key has one entry, so the failed job moves to another, as a job without a key. That happens only when a later job
needs the key, and so also for the jobs that an earlier release has left.
"""

import asyncio
from typing import Final

from msgspec.structs import replace

from dbgrains.errors import StorageUnavailableError
from dbgrains.jobs.queue.calls import id_of
from dbgrains.jobs.queue.job_entries import apply_changes, find_job
from dbgrains.jobs.queue.stepped_jobs import shows_steps
from dbgrains.jobs.queue.store import ReminderChange
from dbgrains.jobs.reminders.schedule import NEVER_US
from dbgrains.model.identity import shard_of
lazy from dbgrains.jobs.queue.store import ReminderStore, StoredReminder

HANDLER_WAIT_S: Final = 5.0
HANDLER_POLL_S: Final = 0.1


def must_give_way(stored: StoredReminder) -> bool:
    """True for a failed job. One with steps keeps its key, because its journal is stored under its id."""
    plan, progress = stored.read()
    return progress.failed and not shows_steps(plan, progress)


async def free_key(store: ReminderStore, failed: StoredReminder) -> None:
    """Move a failed job out of its key's entry. Nothing changes if that entry has changed since it was read."""
    plan = failed.read()[0]
    assert plan.call is not None
    assert plan.call.options is not None
    if plan.on_failure is not None:
        await _wait_for_handler(store, failed)
    job = id_of(failed.grain, failed.name, plan.call)
    call = replace(plan.call, options=replace(plan.call.options, key="", number=""))
    without_key = replace(plan, call=call, successor=None).as_text()  # the later job takes the successor's place
    # The copy is never due, so that a crash before the next write does not run it.
    copy = await store.set(
        job.grain, job.moved_name, without_key, failed.progress, due_us=NEVER_US, delay_us=0, keep=False
    )
    await apply_changes(store, ReminderChange(copy, replace(copy, due_us=failed.due_us)), ReminderChange(failed, None))
    # If the job is still there and failed, another caller may be about to move it, and relies on the same copy.
    unmoved = await find_job(store, job)
    if unmoved is not None and not must_give_way(unmoved):  # an operator has just retried it
        await store.cancel(job.grain, job.moved_name)


async def _wait_for_handler(store: ReminderStore, failed: StoredReminder) -> None:
    """Wait until the queue has stored the job's `on_failure` handler. Only then is the job among the failed entries."""
    for _ in range(round(HANDLER_WAIT_S / HANDLER_POLL_S)):
        if await _is_out_of_queue(store, failed) or await store.get(failed.grain, failed.name) != failed:
            return
        await asyncio.sleep(HANDLER_POLL_S)
    raise StorageUnavailableError(
        "the job was not stored: an earlier job with its key has failed, and its on_failure handler is not stored yet"
    )


async def _is_out_of_queue(store: ReminderStore, failed: StoredReminder) -> bool:
    begin = 0
    while True:
        page = await store.page(shard_of(failed.grain, store.queues), begin, failed=True)
        if failed in page.reminders:
            return True
        if not (begin := page.next):
            return False
