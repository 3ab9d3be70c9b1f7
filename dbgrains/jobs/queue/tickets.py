"""What the scheduler knows of due work: its `Ticket`, its `Flow`, its `Limits`, and a `Gate` that it must pass."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Literal

import msgspec

from dbgrains.jobs.queue.rotation import Rotation
from dbgrains.model.identity import ClusterIdentity

type Key = tuple[str, str]
"""The grain and name of an entry."""

type Work = Literal["reminders", "jobs", "runs", "children"]
""""runs" are the jobs that resume the runs of a workflow, and "children" the starts of child runs."""


class Flow(msgspec.Struct, frozen=True, gc=False, cache_hash=True):
    """The work that starts in order: that of one sender for one receiver, with the same group and urgency."""

    work: Work
    receiver: ClusterIdentity
    sender: str = ""
    """In `key_form`. Empty for an entry that is stored with its receiver."""
    group: str = ""
    is_urgent: bool = False
    is_queued: bool = False
    """True if the calls are known to wait for their turn in the receiver's mailbox."""


class Limits(msgspec.Struct, frozen=True, gc=False):
    """The calls that a member may have in flight to another member, or to itself."""

    kind_max: int
    sender_max: int
    receiver_max: int
    adapts: bool = False
    """True if a slow receiver gets fewer calls than `receiver_max`."""
    line_max: int | None = None
    """For one flow. By default, `sender_max`."""


class Gate:
    """Lets a ticket start for one of its `permits`, which its owner adds with `Pacer.allow`, and may take back."""

    __slots__ = ("parked", "permits", "woken")

    def __init__(self, permits: int = 0) -> None:
        self.permits = permits
        self.parked: Rotation[Any] | None = None
        """The lines that wait here."""
        self.woken: object = None
        """The line that was parked here, and has a permit reserved until its turn."""

    def free_for(self, ticket: Ticket, now: float) -> int:
        """How many such tickets may start now."""
        return self.permits

    def on_empty(self) -> None:
        """Called, possibly repeatedly, while a ticket waits for a permit. It must not call the scheduler."""

    def on_release(self, ticket: Ticket) -> None:
        """Called for the `gate` of a ticket that has used a permit, when it ends. It must not call the scheduler."""


class Ticket(msgspec.Struct, eq=False):
    """One version of a due entry, without its arguments."""

    key: Key
    version: int
    at_us: int
    flow: Flow
    limits: Limits
    start: Callable[[Sequence[Ticket]], Awaitable[None] | None]
    """Starts the tickets that the scheduler has chosen, in order. The result is done when their calls were sent."""
    gate: Gate | None = None
    """A further limit, whose permits come from outside the scheduler."""
    taken_at: float | None = None
    """None while it waits."""
    deadline: float | None = None
    """Of its request, if that must time out before the earlier ones in its mailbox: see `gates.Mailbox`."""


def sender_of(stored_with: str, receiver: str) -> str:
    """The `Flow.sender` of a job, from two grains in `key_form`. A job that is stored with its receiver has none."""
    return "" if stored_with == receiver else stored_with
