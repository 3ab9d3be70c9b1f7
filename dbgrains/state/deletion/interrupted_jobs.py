"""Finds the jobs that the deletion of a grain interrupts. Other due jobs stay, like calls in a mailbox."""

from typing import NamedTuple

from dbgrains.jobs.queue.calls import CallId, calling_outbox, job_of
from dbgrains.jobs.queue.job_entries import ended_jobs
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.model.identity import key_form
from dbgrains.state.session import StateSession


class InterruptedJobs(NamedTuple):
    in_own_outbox: set[str]
    """The names of the entries that are stored with the grain itself."""
    in_other_outboxes: list[CallId]


async def find_interrupted_jobs(session: StateSession) -> InterruptedJobs:
    """Return the jobs that have partly run on a grain that is being deleted, so that the caller can remove them.

    A retry of such a job would find an empty grain, and repeat its effects or save the deleted data again. A job is a
    durable call that is stored in the outbox of its sender, `job.grain`. That is this grain or another one.
    """
    context = session.context
    this_grain = key_form(context.kind, context.identity)
    deleting_job = calling_outbox(context)  # None unless a job has called `forget`

    jobs = sorted({*_running_jobs(session), *session.journal.with_steps})
    if jobs := [job for job in jobs if job != deleting_job]:  # the deleting job runs to its end
        # Removing an ended job by name could hit a new job with its key.
        ended = await ended_jobs(REMINDERS.for_system(context.system).store, jobs)
        jobs = [job for job in jobs if job not in ended]
    _warn_of_dropped_jobs(session, jobs)
    return InterruptedJobs(
        in_own_outbox={job.name for job in jobs if job.grain == this_grain},
        in_other_outboxes=[job for job in jobs if job.grain != this_grain],
    )


def _warn_of_dropped_jobs(session: StateSession, jobs: list[CallId]) -> None:
    if jobs:
        context = session.context
        about = {"identity": context.identity, "calls": len(jobs)}
        context.system.summary.warning(
            "forget drops unfinished outbox calls",
            about,
            kind=context.kind,
            help="the grain was deleted while these jobs were unfinished, so they are not retried",
        )


def _running_jobs(session: StateSession) -> set[CallId]:
    """The jobs whose methods the grain is executing right now."""
    jobs = (job_of(turn.headers) for turn in session.context.method_turns())
    return {job for job in jobs if job is not None}
