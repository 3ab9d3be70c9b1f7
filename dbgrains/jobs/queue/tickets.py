"""What the scheduler knows of due work: its `Ticket`, its `Flow` and its `Limits`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Literal

import msgspec

from dbgrains.model.identity import ClusterIdentity

if TYPE_CHECKING:
    from dbgrains.jobs.queue.gates import Gate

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


class Ticket(msgspec.Struct, eq=False):
    """One version of a due entry, without its arguments."""

    key: Key
    version: int
    at_us: int
    flow: Flow
    limits: Limits
    start: Callable[[Sequence[Ticket]], asyncio.Future[None] | None]
    """Starts the tickets that the scheduler has chosen, in order. The result is done when their calls were sent."""
    gate: Gate | None = None
    """A further limit, whose permits come from outside the scheduler."""
    taken_at: float | None = None
    """None while it waits."""
    deadline: float | None = None
    """Of its request, if that must time out before the earlier ones in its mailbox: see `gates.Mailbox`."""
