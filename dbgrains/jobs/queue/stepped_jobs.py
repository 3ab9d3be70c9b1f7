"""Holds the jobs with steps, an older format: they are half-way through `outbox.step`, `wait` or `sleep`.

No code of this release can finish such a job. Running it would repeat its finished steps, and failing it would run its
`on_failure` handler. So when it is due, its entry is *held*: it keeps its attempts, gets the error `HAS_STEPS`, and
moves to the failed set, where alerts and bulk commands find it. But `Progress.failed` stays false. So no handler runs,
its sender's `forget` keeps it, and `--retry-failed` on 0.10.0 resumes it even if it has a handler.

The entry of a job that waits, or that is retried after a step, shows that it has steps. Of a job that was interrupted,
or has raised NonRetryableError, only its receiver's journal may. The receiver checks that before an attempt, and the
queue after a rejected call. A receiver without state loads no journal, and reads it only for a tracked attempt.
"""

from typing import Final

from msgspec.structs import replace

from dbgrains.jobs.queue.calls import id_of
from dbgrains.jobs.queue.rules import Plan, Progress
from dbgrains.jobs.queue.store import ReminderChange, StoredReminder
from dbgrains.logs.logger import get_logger

REMEDY: Final = (
    "Let it finish on dbgrains 0.10.0, where `dbgrains reminders --retry-failed` resumes it, or remove it with "
    "`dbgrains jobs --give-up ID`"
)

HAS_STEPS: Final = f"it is half-way through `outbox.step`, `wait` or `sleep`, so it is kept and not run. {REMEDY}"

WAKE_UP: Final = "dbgrains.wake"
"""The method of the entry that resumes a waiting job after a signal. It is held like that job."""

log = get_logger(__name__)


def shows_steps(plan: Plan, progress: Progress) -> bool:
    return progress.waiting is not None or progress.steps > 0 or plan.method == WAKE_UP


def is_stopped(plan: Plan, progress: Progress) -> bool:
    """True if only an operator can end an entry: it has failed, is held, or will be held when it is due."""
    return progress.failed or shows_steps(plan, progress)


def is_held(progress: Progress) -> bool:
    return progress.error == HAS_STEPS and not progress.running  # 0.10.0 keeps the error if a signal wakes the job


def held(entry: StoredReminder) -> ReminderChange:
    """The change that holds an entry, which is logged. From then on, it `shows_steps`."""
    plan, progress = entry.read()
    log.error("job with steps is not run", job=str(id_of(entry.grain, entry.name, plan.call)), error=HAS_STEPS)
    progress = replace(progress, error=HAS_STEPS, running=False, steps=max(progress.steps, 1))
    return ReminderChange(entry, replace(entry, progress=progress.as_text()))
