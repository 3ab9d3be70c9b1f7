"""Holds the jobs that 0.10.0 or earlier has left half-way through `outbox.step`, `wait` or `sleep`.

No code of this release can finish such a job. Running it would repeat its finished steps, and failing it would run its
`on_failure` handler. So its entry is *held*: it keeps its attempts, gets the error `HAS_STEPS`, and is scheduled for
never. It does not go to the failed entries, which its sender's `forget` deletes. An operator's retry on 0.10.0 resumes
it.

The entry of a job that has waited, or has failed after a step, shows that it has steps. Of a job that was interrupted,
only its receiver's journal does. The receiver checks that before an attempt, and the queue after a rejected call.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from dbgrains.logger import get_logger
from dbgrains.reminders.calls import id_of
from dbgrains.reminders.rules import Plan, Progress
from dbgrains.reminders.schedule import NEVER_US
from dbgrains.reminders.store import ReminderChange, StoredReminder

REMEDY: Final = (
    "Let it finish on dbgrains 0.10.0, where `dbgrains jobs --retry ID` resumes it, or remove it with "
    "`dbgrains jobs --give-up ID`"
)

HAS_STEPS: Final = f"it is half-way through `outbox.step`, `wait` or `sleep`, so it is kept and not run. {REMEDY}"

WAKE_UP: Final = "dbgrains.wake"
"""The method of the entry that resumes a waiting job after a signal. It is held like that job."""

log = get_logger(__name__)


def shows_steps(plan: Plan, progress: Progress) -> bool:
    return progress.waiting is not None or progress.steps > 0 or plan.method == WAKE_UP


def held(entry: StoredReminder) -> ReminderChange:
    """The change that holds an entry, which is logged. From then on, it `shows_steps`."""
    plan, progress = entry.read()
    log.error("job with steps is not run", job=str(id_of(entry.grain, entry.name, plan.call)), error=HAS_STEPS)
    progress = replace(progress, error=HAS_STEPS, running=False, steps=max(progress.steps, 1))
    return ReminderChange(entry, replace(entry, progress=progress.as_text()), NEVER_US)
