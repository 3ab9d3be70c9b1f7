"""Check for jobs and reminders that have failed, refer to a missing method or are overdue."""

from typing import Final

from dbgrains.cli.doctor.finding import Finding
from dbgrains.jobs.queue.messages import JobProblem, ReminderRow
from dbgrains.jobs.queue.stepped_jobs import HAS_STEPS, REMEDY
from dbgrains.management.client.reminders import read_job_problems
lazy from dbgrains.cluster.cluster import Cluster

NAMED_MAX: Final = 3

_TEXTS: Final = {
    JobProblem.FAILED: ("failed permanently", "fix the cause, then run `dbgrains reminders --retry-failed`"),
    JobProblem.NO_METHOD: (
        "waiting for a method that no member has",
        "deploy the method or workflow. Remove jobs that no workflow run needs with `dbgrains reminders --give-up`",
    ),
    JobProblem.OVERDUE: ("overdue", "`dbgrains reminders` shows their errors, and `dbgrains top` the busy grains"),
}


async def examine_jobs(cluster: Cluster) -> list[Finding]:
    problems, silent = await read_job_problems(cluster)
    findings, at_least = [], "at least " if problems.is_partial else ""
    for problem, (state, advice) in _TEXTS.items():
        if count := problems.counts.get(problem):
            named = ", ".join(map(_name_of, problems.examples[problem][:NAMED_MAX]))
            more = ", ..." if count > NAMED_MAX else ""
            findings.append(Finding("jobs", "warning", f"{at_least}{count:,} {state}: {named}{more}", advice))
    if held := [row for row in problems.examples.get(JobProblem.FAILED, ()) if row.error == HAS_STEPS]:
        findings.append(Finding("jobs", "warning", f"{_name_of(held[0])} is held half-way through its steps", REMEDY))
    if problems.counts and not findings:
        unchecked = f" (not checked: the queues of {', '.join(silent)})" if silent else ""
        findings.append(Finding("jobs", "ok", f"none has failed or is overdue{unchecked}"))
    return findings


def _name_of(row: ReminderRow) -> str:
    """Format the receiver and the method. A job's method already includes its receiver."""
    return row.method if "/" in row.method else f"{row.kind}/{row.identity}.{row.method}"
