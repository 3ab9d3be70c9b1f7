"""JobRuntime: connects the outboxes and the tracking of attempts to a cluster's reminders."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from dbgrains.core.cluster.extensions import Slot
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.slots import JOB_TRACKER
from dbgrains.jobs.queue.calls import job_of, parse_job_header
from dbgrains.jobs.queue.health import JobHealth
from dbgrains.jobs.queue.job_entries import ended_jobs
from dbgrains.jobs.queue.runtime import ReminderRuntime
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.queue.store import FullReminderStore, database_time_us
from dbgrains.model.headers import PERMIT_HEADER
from dbgrains.outbox.attempts import check_reminder, record_attempt
from dbgrains.outbox.grain_outbox import GrainOutbox
from dbgrains.outbox.outbox import Outbox
from dbgrains.state.receipts.job_journal import has_stored_steps
lazy from dbgrains.core.activation.turns.turn import Turn
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.grains.context import ActivationContext, GrainBase
lazy from dbgrains.jobs.queue.group_permits import GroupPermits
lazy from dbgrains.jobs.queue.store import ReminderStore
lazy from dbgrains.model.identity import ClusterIdentity


class JobRuntime(ReminderRuntime):
    """Adds what lies above the queue: the parts of jobs that use a grain's state, and the report on all queues."""

    def __init__(
        self, cluster: CoreCluster, store: ReminderStore | None, *, call_timeout_s: float, calls_max: int
    ) -> None:
        super().__init__(cluster, store, call_timeout_s=call_timeout_s, calls_max=calls_max)
        self.health = JobHealth(self)
        if store is not None:
            tracker, hooks = _JobTracker(cluster, self.store, self.permits), internals(cluster).hooks
            JOB_TRACKER.fill(cluster, tracker)
            hooks.around_job, hooks.before_reminder = tracker.run_attempt, tracker.check_reminder

    @property
    def outbox(self) -> Outbox:
        """The outbox for code outside grains."""
        return Outbox(self)

    def outbox_of(self, context: ActivationContext) -> GrainOutbox:
        """The outbox of the grain with this context."""
        return GrainOutbox(self, context)


REMINDERS_RUNTIME: Final[Slot[JobRuntime]] = Slot(REMINDERS.name, REMINDERS.missing)
"""The object in `REMINDERS` with its full type, which includes the outboxes."""


class _JobTracker:
    def __init__(self, cluster: CoreCluster, store: FullReminderStore, permits: GroupPermits) -> None:
        self._cluster, self._store, self._permits = cluster, store, permits

    def run_attempt(self, grain: GrainBase, turn: Turn, attempt: Callable[[], Awaitable[object]]) -> Awaitable[object]:
        kind = turn.cell.hosted.kind
        if turn.headers is not None and PERMIT_HEADER in turn.headers:
            attempt = self._permits.counted(turn.headers, attempt)
        if kind.jobs_max is None or (job := job_of(turn.headers)) is None:
            return record_attempt(self._store, grain, turn, attempt)
        recorded = partial(record_attempt, self._store, grain, turn, attempt)
        return REMINDERS.require(self._cluster).job_slots.run_here(job, kind.name, recorded, kind.jobs_max)

    def check_reminder(self, turn: Turn) -> Awaitable[None]:
        return check_reminder(self._store, turn)

    def database_time_ms(self) -> int:
        return database_time_us(self._store) // 1000

    async def ended_jobs(self, headers: Sequence[str]) -> set[str]:
        by_job = {parse_job_header(header): header for header in headers}
        return {by_job[job] for job in await ended_jobs(self._store, list(by_job))}

    async def has_steps(self, job: tuple[str, str], receiver: ClusterIdentity) -> bool:
        return await has_stored_steps(self._cluster, job, receiver)
