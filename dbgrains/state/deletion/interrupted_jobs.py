"""Finds the jobs that the deletion of a grain interrupts. Other due jobs stay, like calls in a mailbox."""

from __future__ import annotations

from typing import NamedTuple

from dbgrains.core.activation.turns.queries import method_turns
from dbgrains.model.identity import key_form
from dbgrains.reminders.calls import CallId, calling_outbox, id_of, job_of
from dbgrains.reminders.slot import REMINDERS
from dbgrains.state.session import StateSession


class InterruptedJobs(NamedTuple):
    in_own_outbox: set[str]
    """The names of the entries that are stored with the grain itself."""
    in_other_outboxes: list[CallId]


async def find_interrupted_jobs(session: StateSession) -> InterruptedJobs:
    """Return the jobs that have partly run on a grain that is being deleted, so that the caller can remove them.

    A retry of such a job would find an empty grain, and repeat its steps or save the deleted data again. A job is a
    durable call that is stored in the outbox of its sender, `job.grain`. That is this grain or another one.
    """
    context = session.context
    this_grain = key_form(context.kind, context.identity)
    deleting_job = calling_outbox(context)  # None unless a job has called `forget`

    unfinished = _running_jobs(session)
    unfinished.update(filter(session.journal.has_steps, session.journal.records))  # or they would start over
    interrupted = [job for job in unfinished if job != deleting_job]  # the deleting job runs to its end
    sent_by_others = sorted(job for job in interrupted if job.grain != this_grain)

    sent_by_self = {job for job in interrupted if job.grain == this_grain}
    sent_by_self = await _still_in_outbox(session, this_grain, sent_by_self)

    _warn_of_dropped_jobs(session, [job for job in (*sent_by_self, *sent_by_others) if job != deleting_job])
    return InterruptedJobs(in_own_outbox={job.name for job in sent_by_self}, in_other_outboxes=sent_by_others)


async def _still_in_outbox(session: StateSession, sender: str, jobs: set[CallId]) -> set[CallId]:
    """Return the `jobs` that the outbox of the grain `sender` still contains.

    The records of a job's steps outlive the job. Removing an ended job by name could hit a new job with that name.
    """
    if not jobs:
        return set()
    stored: set[CallId] = set()
    for entry in await REMINDERS.for_system(session.context.system).store.of_grain(sender):
        plan, _progress = entry.read()
        stored.add(id_of(sender, entry.name, plan.call))
    return jobs & stored


def _warn_of_dropped_jobs(session: StateSession, jobs: list[CallId]) -> None:
    if jobs:
        context = session.context
        about = {"identity": context.identity, "calls": len(jobs)}
        context.system.summary.warning(
            "forget drops unfinished outbox calls",
            about,
            kind=context.kind,
            help="the grain was deleted while these jobs were running or waiting on it, so they are not retried",
        )


def _running_jobs(session: StateSession) -> set[CallId]:
    """The jobs whose methods the grain is executing right now."""
    jobs = (job_of(turn.headers) for turn in method_turns(session.context))
    return {job for job in jobs if job is not None}
