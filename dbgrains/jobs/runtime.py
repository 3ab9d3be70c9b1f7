"""JobRuntime: connects the outboxes and the tracking of attempts to a cluster's reminders."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from dbgrains.jobs.attempts import record_attempt
from dbgrains.jobs.grain_outbox import GrainOutbox
from dbgrains.jobs.outbox import Outbox
from dbgrains.reminders.calls import parse_job_header
from dbgrains.reminders.job_entries import ended_jobs
from dbgrains.reminders.runtime import ReminderRuntime

if TYPE_CHECKING:
    from dbgrains.core.cluster.cluster import CoreCluster
    from dbgrains.core.grains.context import ActivationContext
    from dbgrains.reminders.store import ReminderStore


class JobRuntime(ReminderRuntime):
    """Adds the parts of jobs that use a grain's state, which is a higher layer than `reminders`."""

    def __init__(
        self, cluster: CoreCluster, store: ReminderStore | None, *, call_timeout_s: float, calls_max: int
    ) -> None:
        super().__init__(cluster, store, call_timeout_s=call_timeout_s, calls_max=calls_max)
        if store is not None:
            cluster._hooks.around_job = partial(record_attempt, store)
            cluster._hooks.ended_jobs = self._ended_jobs

    async def _ended_jobs(self, headers: Sequence[str]) -> set[str]:
        by_job = {parse_job_header(header): header for header in headers}
        return {by_job[job] for job in await ended_jobs(self.store, list(by_job))}

    @property
    def outbox(self) -> Outbox:
        """The outbox for code outside grains."""
        return Outbox(self)

    def outbox_of(self, context: ActivationContext) -> GrainOutbox:
        """The outbox of the grain with this context."""
        return GrainOutbox(self, context)
