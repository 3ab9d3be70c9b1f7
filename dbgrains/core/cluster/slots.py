"""What jobs, topics and workflows offer to the layers that cannot import them."""

from collections.abc import Sequence
from typing import Final, Protocol

from dbgrains.core.cluster.extensions import Slot
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.core.grains.method import CallMessage
lazy from dbgrains.model.identity import ClusterIdentity


class JobTracker(Protocol):
    def database_time_ms(self) -> int:
        """The Unix timestamp on the clock of the database that stores jobs. All members agree on it."""
        ...

    async def ended_jobs(self, headers: Sequence[str]) -> set[str]:
        """Take values of `PUBLISHER_HEADER`, and return those whose jobs are no longer stored."""
        ...

    async def has_steps(self, job: tuple[str, str], receiver: ClusterIdentity) -> bool:
        """True if the receiver's stored journal has steps of the job: see `jobs/queue/stepped_jobs`."""
        ...


class JobPublisher(Protocol):
    """Runs the jobs that `outbox.publish` has stored."""

    async def publish(
        self, topic: str, stored: bytes, *, headers: Headers, timeout_s: float, search_s: float | None
    ) -> None:
        """Publish a stored message, unless an attempt in the last `search_s` has done so. None in the first attempt."""

    def is_persistent(self, topic: str) -> bool:
        """Such a topic deduplicates the attempts of a job."""
        ...


class RunStarter(Protocol):
    """For reminders and JSON calls, which have no grain reference."""

    async def start_run(
        self, identity: str, message: CallMessage, *, key: str, timeout_s: float, headers: Headers | None
    ) -> str:
        """Start the run with this key unless it exists, and return its id. `message` calls a workflow's method."""
        ...


JOB_TRACKER: Final[Slot[JobTracker]] = Slot("reminders")
JOB_PUBLISHER: Final[Slot[JobPublisher]] = Slot("topics")
RUN_STARTER: Final[Slot[RunStarter]] = Slot("workflows", "add a class with a @workflow method to its kinds")
