"""Finds the jobs that the deletion of a grain interrupts. Other due jobs stay, like calls in a mailbox."""

from __future__ import annotations

from typing import NamedTuple

from dbgrains.model.identity import key_form
from dbgrains.reminders.calls import CallId, calling_outbox, id_of, job_of
from dbgrains.reminders.slot import REMINDERS
from dbgrains.state.session import StateSession


class InterruptedJobs(NamedTuple):
    in_own_outbox: set[str]
    """The names of the entries that are stored with the grain itself."""
    in_other_outboxes: list[CallId]


async def find_interrupted_jobs(session: StateSession) -> InterruptedJobs:
    """Return the jobs that have partly run on a grain that is being deleted, and warn that they are dropped.

    A retry of such a job would find an empty grain, and repeat its steps or save the deleted data again.
    """
    context = session.context
    this_grain = key_form(context.kind, context.identity)
    deleting_job = calling_outbox(context)  # None unless a job has called `forget`; that job runs to its end
    jobs = (_running_jobs(session) | await session.job_steps.waiting_jobs()) - {deleting_job}
    # The grain's own jobs are also dropped once they have started a step, whose result is deleted with the state.
    jobs |= {job for job in session.job_steps.started_jobs() if job.grain == this_grain}

    own = {job for job in jobs if job.grain == this_grain}
    others = sorted(jobs - own)
    if own:
        # Step records outlive their job. Skip the jobs that have ended: a new job may have reused the entry's name.
        entries = await REMINDERS.for_system(context.system).store.of_grain(this_grain)
        own &= {id_of(this_grain, entry.name, entry.read()[0].call) for entry in entries}

    if dropped_count := len(others) + len(own - {deleting_job}):
        about = {"identity": context.identity, "calls": dropped_count}
        context.system.summary.warning("forget drops unfinished outbox calls", about, kind=context.kind)
    return InterruptedJobs(in_own_outbox={job.name for job in own}, in_other_outboxes=others)


def _running_jobs(session: StateSession) -> set[CallId]:
    turns = session.context.running_turns
    jobs = (job_of(turn.headers) for turn in (turns.mailbox_turn, *turns.interleaved) if turn is not None)
    return {job for job in jobs if job is not None}
