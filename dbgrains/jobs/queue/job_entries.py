"""Operations on a stored job: create, find, update and remove its queue entry.

A job stays with the grain that stored it for its whole life. So its id, its key and a cancellation refer to one entry,
and every change is a compare-and-set on that entry's version. Only a failed job moves: see `failed_keys`.
"""

import asyncio
from collections.abc import Sequence
from itertools import chain, starmap
from typing import Final

from msgspec.structs import replace

from dbgrains.errors import ConfigError
from dbgrains.jobs.queue.calls import CallId, id_of
from dbgrains.jobs.queue.rules import ATTEMPTS, JobStatus, Plan, Progress, StoredCall, Successor
from dbgrains.jobs.queue.store import FullReminderStore, ReminderChange
from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.model.headers import FAILURE_HEADER
from dbgrains.model.identity import shard_of
lazy from dbgrains.jobs.queue.store import ReminderStore, StoredReminder

HANDLER_DELAY_US: Final = 3600 * SECOND_US
"""Delay after which a failure handler runs even if `store_failure_handler` was interrupted and never retried."""


def new_job(holder: str, call: StoredCall, number: str, key_entry: str = "") -> tuple[CallId, Plan]:
    """The id and plan of a job that `holder` stores. A job with a key needs the name from `KeyEntries.choose`."""
    options = call.options
    if options is not None and key_entry:
        call = replace(call, options=replace(options, number=number))
        number = f"{key_entry}.{number}"
    attempts = ATTEMPTS if options is None else options.attempts
    return CallId(holder, number), Plan(f"{call.grain}.{call.method}", attempts=attempts, call=call)


def parse_job_id(text: object) -> CallId:
    """The inverse of `str(CallId)`."""
    parts = text.split("/") if isinstance(text, str) and text.isascii() and text.isprintable() else []
    if len(parts) != 3 or not all(parts) or not {" ", "{", "}"}.isdisjoint(str(text)):
        raise ConfigError(f"outbox: got {text!r:.80}; expected a job id, as `outbox.options().call(...)` returns it")
    return CallId(f"{parts[0]}/{parts[1]}", parts[2])


async def find_job(store: ReminderStore, job: CallId) -> StoredReminder | None:
    """The entry of a job. None if it is gone, even if a later job has reused its key."""
    stored = await store.get(job.grain, job.name)
    return stored if _is_entry_of(job, stored) else None


async def ended_jobs(store: FullReminderStore, jobs: Sequence[CallId]) -> list[CallId]:
    """The jobs that `find_job` would not find. The built-in databases read those of one sender together."""
    names: dict[str, list[str]] = {}
    for job in jobs:
        names.setdefault(job.grain, []).append(job.name)
    found = await asyncio.gather(*starmap(store._get_many, names.items()))
    entries = {(stored.grain, stored.name): stored for stored in chain(*found)}
    return [job for job in jobs if not _is_entry_of(job, entries.get((job.grain, job.name)))]


def _is_entry_of(job: CallId, stored: StoredReminder | None) -> bool:
    if stored is None or not job.has_key:
        return stored is not None
    plan = stored.read()[0]
    return not plan.method or id_of(stored.grain, stored.name, plan.call) == job


async def _find_shared(store: ReminderStore, job: CallId, *, or_rerun: bool) -> StoredReminder | None:
    """Like `find_job`, but a successor finds the entry that it shares, and a failed job its new entry."""
    stored = await store.get(job.grain, job.name)
    if not job.has_key:
        return stored
    if stored is not None:
        plan = stored.read()[0]
        first = id_of(job.grain, job.name, plan.call)
        if not plan.method or job in (first, latest_id(job, plan)) or (or_rerun and job.original == first.original):
            return stored
    return await store.get(job.grain, job.moved_name)


def latest_id(job: CallId, plan: Plan) -> CallId:
    """The id of the newest job with the key of `job`, whose entry has this plan."""
    return id_of(job.grain, job.name, plan.call if plan.successor is None else plan.successor.plan.call)


async def status_of(store: ReminderStore, job: CallId) -> JobStatus | None:
    if (stored := await _find_shared(store, job, or_rerun=True)) is None:
        return None
    plan, progress = stored.read()
    if plan.method and plan.call is None:
        return None
    return "failed" if progress.failed else "pending"


async def cancel_job(store: ReminderStore, job: CallId) -> bool:
    """Remove a job whose id comes from the application, and so might name a reminder."""
    return await status_of(store, job) is not None and await remove_job(store, job, or_rerun=True)


async def remove_job(store: ReminderStore, job: CallId, *, or_rerun: bool = False) -> bool:
    """Remove a job. Returns whether it was stored."""
    if not job.has_key:
        return await store.cancel(job.grain, job.name)
    was_stored = False
    while (stored := await _find_shared(store, job, or_rerun=or_rerun)) is not None:
        was_stored = True
        await apply_changes(store, ReminderChange(stored, None))  # by version, to spare a new job with its key
    return was_stored


async def finish_job(store: ReminderStore, job: CallId) -> None:
    """Remove a job that has succeeded."""
    if not job.has_key:
        await store.cancel(job.grain, job.name)
        return
    while (stored := await find_job(store, job)) is not None:
        await apply_changes(store, end_of(stored, stored.read()[0]))


def end_of(stored: StoredReminder, plan: Plan) -> ReminderChange:
    """The change that removes a finished entry, or passes it to the job's successor."""
    if (successor := plan.successor) is None:
        return ReminderChange(stored, None)
    due_us = successor.due_us
    after = replace(stored, due_us=due_us, plan=successor.plan.as_text(), progress=successor.progress.as_text())
    return ReminderChange(stored, after, due_us)


def with_successor(stored: StoredReminder, successor: Successor) -> StoredReminder:
    """The entry of a running job that stores a job under its own key. Replacing it would end that job's retries."""
    plan, progress = stored.read()
    plan, progress = replace(plan, successor=successor), replace(progress, running=True)
    return replace(stored, plan=plan.as_text(), progress=progress.as_text())


def without_later_successor(stored: StoredReminder, now_us: int) -> StoredReminder | None:
    """The entry of a due job without its successor. None unless it has one that is due later."""
    plan = stored.read()[0]
    if plan.successor is None or plan.successor.due_us <= now_us or not stored.is_due_call(now_us):
        return None
    return replace(stored, plan=replace(plan, successor=None).as_text())


async def drop_later_successor(store: ReminderStore, grain: str, name: str) -> None:
    """Apply `without_later_successor` to an entry that its queue may be changing too."""
    while (stored := await store.get(grain, name)) and (alone := without_later_successor(stored, store.now_us)):
        await apply_changes(store, ReminderChange(stored, alone, alone.due_us))


async def store_successor(store: ReminderStore, running: CallId, successor: Successor) -> CallId:
    """Store the successor of a job, unless that job has one or was cancelled. Returns the successor's id."""
    while (stored := await find_job(store, running)) is not None:
        if (plan := stored.read()[0]).successor is not None:
            return latest_id(running, plan)
        await apply_changes(store, ReminderChange(stored, with_successor(stored, successor), store.now_us))
    return latest_id(running, successor.plan)


async def write_progress(store: ReminderStore, stored: StoredReminder, progress: Progress, at_us: int) -> None:
    """Replace the progress of an unchanged entry, and schedule it for `at_us`."""
    await apply_changes(store, ReminderChange(stored, replace(stored, progress=progress.as_text()), at_us))


async def store_failure_handler(store: ReminderStore, failed: StoredReminder, handler: StoredCall) -> None:
    """Store the `on_failure` job of a job that has no attempts left, and move that job to the failed entries.

    The handler is first stored for later, under a name that a retry after a crash uses too. One write then makes it due
    and takes the failed job out of the queue. So the handler is neither lost, nor stored again after it has run.
    """
    last = failed.read()[1]
    progress = Progress(headers={**last.headers, FAILURE_HEADER: last.error}).as_text()
    job, plan = new_job(failed.grain, handler, f"{failed.name}-{failed.due_us}")
    stored = await store.set(*job, plan.as_text(), progress, due_us=None, delay_us=HANDLER_DELAY_US, keep=True)
    due = replace(stored, due_us=store.now_us)
    await apply_changes(store, ReminderChange(stored, due, due.due_us), ReminderChange(failed, failed))


async def apply_changes(store: ReminderStore, *changes: ReminderChange) -> None:
    """Change entries of one queue. The store skips an entry whose version has changed since it was read."""
    await store.change(shard_of(changes[0].before.grain, store.queues), changes)


def dropped_call_fields(failed: StoredReminder) -> dict[str, str]:
    """The log fields for a call that is dropped because the job `failed`, which has steps, has its key."""
    return {
        "job": str(id_of(failed.grain, failed.name, failed.read()[0].call)),
        "help": "cancel that job. `dbgrains jobs --failed` lists it",
    }
