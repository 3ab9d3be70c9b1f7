"""Messages about reminders: between members, and between the command line and a member."""

from collections.abc import Iterator
from enum import StrEnum
from typing import Final

import msgspec

from dbgrains.jobs.queue.rules import JobStatus, StoredCall
from dbgrains.jobs.queue.store import Place
from dbgrains.model.identity import from_key_form
from dbgrains.model.reach import Call

QUEUE_KIND: Final = "dbgrains.reminders"
"""The kind of the grains that process the queues. Its identities are the queue numbers."""

REMINDERS_ID: Final = "$reminders"


class TendQueue(msgspec.Struct, frozen=True):
    """A wake: see `waker`. The name of this class is on the wire."""

    member_id: str
    """The member that should host the queue. Empty in `WAKE_TO_READ`."""


WAKE_TO_READ: Final = TendQueue(member_id="")
"""The wake after an entry was stored. The queue reads now, and stays on its member."""


class QueueTended(msgspec.Struct, frozen=True):
    """The response to a wake. `moves`: the queue is deactivating, so that the sender can host it."""

    moves: bool


class Hold(msgspec.Struct, frozen=True):
    """An activation of a queue has stopped reading, but still calls `receivers`, for at most `for_s`.

    The response is a Called.
    """

    queue: int
    member_id: str
    number: int
    """Distinguishes the activations of one member."""
    receivers: list[tuple[str, str]]
    """The kind and identity of each grain."""
    for_s: float
    is_leaving: bool
    """True if its member leaves, so that another must activate the queue."""


class GetHolds(msgspec.Struct, frozen=True):
    """Sent by a member that has just joined, and by the `pacer`. The response is a Holds."""

    queue: int
    is_ping: bool = False
    """True to respond only after a round trip to the queue's store."""


class Holds(msgspec.Struct, frozen=True):
    holds: list[Hold]


class CallReminded(msgspec.Struct, frozen=True):
    """Execute a reminder call or job. Sent by a member that lacks the kind to one that hosts it."""

    kind: str
    identity: str
    method: str
    due_us: int
    timeout_s: float
    headers: dict[str, str] = {}
    call: StoredCall | None = None
    """Set for a job, and then executed instead of `method`."""
    is_placed: bool = False
    """True if the sender has found the grain on the receiving member, which then does not forward the request."""


class Called(msgspec.Struct, frozen=True):
    """The method has returned."""


class StoreCall(msgspec.Struct, frozen=True):
    """Store a job for a client. The response is a CallStored."""

    call: StoredCall
    due_us: int | None
    delay_us: int
    headers: dict[str, str] = {}

    def __dbgrains_reaches__(self) -> Iterator[Call]:
        """The job, its failure handler, the handler of that one, and so on."""
        call: StoredCall | None = self.call
        while call is not None:
            yield Call(from_key_form(call.grain), call.method, call.arguments)
            call = None if call.options is None else call.options.on_failure


class CallStored(msgspec.Struct, frozen=True):
    """The job is stored."""

    job: str = ""


class GetJobStatus(msgspec.Struct, frozen=True):
    """A client's `outbox.status`. The response is a JobFound."""

    job: str


class JobFound(msgspec.Struct, frozen=True):
    status: JobStatus | None


class CancelJob(msgspec.Struct, frozen=True):
    """A client's `outbox.cancel`. The response is a ReminderGivenUp."""

    job: str


class ListReminders(msgspec.Struct, frozen=True):
    """Request one page of a queue. The response is a ReminderRows."""

    queue: int
    begin: int = 0
    failed: bool = False
    after: Place | None = None
    """The cursor from the previous page. It takes precedence over `begin`."""


class ReminderRow(msgspec.Struct, frozen=True):
    """A reminder for the command line."""

    kind: str
    identity: str
    name: str
    method: str
    due_us: int
    every_us: int
    cron: str
    zone: str
    failures: int
    error: str
    failed: bool
    is_handled: bool = False
    """True for a failed job with an `on_failure` handler, which may have compensated for it."""
    retry_us: int = 0
    """The time of the next attempt after an error. 0 if there is none, or if it is unknown."""
    group: str = ""
    is_urgent: bool = False


class ReminderRows(msgspec.Struct, frozen=True):
    """One page of a queue. `next` is the `begin` of the next page, or 0 after the last page."""

    rows: list[ReminderRow]
    next: int
    queues: int
    after: Place | None = None


class JobProblem(StrEnum):
    """Reason why a job or reminder needs an operator."""

    FAILED = "failed"
    NO_METHOD = "no_method"
    OVERDUE = "overdue"


class ReportJobProblems(msgspec.Struct, frozen=True):
    """Ask a member for the JobProblems of its queues."""


class GroupBacklog(msgspec.Struct, frozen=True):
    """The due entries of one group that wait to start. Those without a group have the name ""."""

    group: str
    count: int
    age_s: int
    """The wait of the oldest entry."""


class BacklogReport(msgspec.Struct, frozen=True):
    """The number of due entries that wait to start, and their oldest and largest groups, oldest first."""

    count: int = 0
    groups: list[GroupBacklog] = []
    is_partial: bool = False
    """True if some entries may not be counted, so that all numbers are lower bounds."""

    @property
    def unlisted(self) -> int:
        """The entries of the other groups."""
        return self.count - sum(backlog.count for backlog in self.groups)


class JobProblems(msgspec.Struct):
    """The number of jobs and reminders that have each `JobProblem`, and the first of them."""

    counts: dict[str, int] = {}
    examples: dict[str, list[ReminderRow]] = {}
    backlog_age_s: float | None = None
    """The longest time that a due entry has been waiting to start. A backoff does not count."""
    is_partial: bool = False
    """True if a queue has more due entries than a report reads, so that the pending problems may be undercounted."""
    backlog: BacklogReport | None = None
    """None from a member of 0.11.0."""

    def include_backlog(self, age_s: float) -> None:
        self.backlog_age_s = max(self.backlog_age_s or 0.0, age_s)


class RetryReminder(msgspec.Struct, frozen=True):
    """Retry a failed call now, and reset its attempts. The response is a ReminderRetried."""

    kind: str
    identity: str
    name: str
    even_if_handled: bool = False
    """See `ReminderRow.is_handled`."""


class ReminderRetried(msgspec.Struct, frozen=True):
    """`found`: there is such a reminder with a failed call, and it will be called now."""

    found: bool


class GiveUpReminder(msgspec.Struct, frozen=True):
    """Remove a reminder or job. The response is a ReminderGivenUp."""

    kind: str
    identity: str
    name: str
    """The name of a reminder; or a job's method as it is listed, to remove all jobs of that method."""
    if_failed: bool = False
    """Remove it only if it has failed permanently."""


class ReminderGivenUp(msgspec.Struct, frozen=True):
    """`found`: the reminder or job existed."""

    found: bool
