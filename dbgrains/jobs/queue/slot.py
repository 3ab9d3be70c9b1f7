"""The slots through which state, jobs and workflows reach a cluster's reminders, and reminders reach workflows."""

from typing import Final, Protocol

from dbgrains.core.cluster.extensions import Slot
from dbgrains.core.cluster.slots import RUN_STARTER
from dbgrains.jobs.queue.pacer import Pacer
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.grains.context import ActivationContext
lazy from dbgrains.core.grains.method import GrainMethod
lazy from dbgrains.jobs.queue.job_slots import JobSlots
lazy from dbgrains.jobs.queue.messages import CallReminded
lazy from dbgrains.jobs.queue.rules import Expiry
lazy from dbgrains.jobs.queue.store import FullReminderStore
lazy from dbgrains.jobs.queue.waker import QueueWaker
lazy from dbgrains.jobs.reminders.grain_reminders import GrainReminders
lazy from dbgrains.model.identity import ClusterIdentity


class WorkflowLoad(Protocol):
    """The runs of one workflow on this member. To its queue, a run whose step waits for a slot seems busy."""

    runs_max: int

    def longest_wait_s(self) -> float: ...


class ReminderAccess(Protocol):
    """Part of `ReminderRuntime`, which documents it. Modules that the runtime imports use it too."""

    cluster: "CoreCluster"
    call_timeout_s: float
    pacer: Pacer
    waker: "QueueWaker"
    workflows: dict[str, WorkflowLoad]
    job_slots: "JobSlots"

    @property
    def store(self) -> FullReminderStore: ...
    def of(self, context: ActivationContext) -> GrainReminders: ...
    def new_number(self) -> str: ...


class RunJobs(Protocol):
    async def start_run_of_job(self, request: CallReminded, workflow: GrainMethod) -> None:
        """Start a run for a job whose method has become a workflow."""

    async def delete_expired_run(self, run: ClusterIdentity, expiry: Expiry) -> bool:
        """Return False if nothing was deleted, so that the run's job must be called."""
        ...


RUN_JOBS: Final[Slot[RunJobs]] = Slot(RUN_STARTER.name, RUN_STARTER.missing)
REMINDERS: Final[Slot[ReminderAccess]] = Slot("reminders", "add them on each member: Cluster(extensions=[Reminders()])")
