"""Messages between the limit of a group of jobs and the members that start or run those jobs."""

from typing import Final

import msgspec

WAIT_S: Final = 5.0
"""A request for permits is answered without any after this time."""


class TakePermits(msgspec.Struct, frozen=True):
    """Wait for at least one permit. The response is a Permits. A duplicate gets the same ones."""

    member_id: str
    keys: list[str]
    """One for each permit that the member wants. The member names them, so that it knows those in flight to it."""
    concurrency: int | None
    per_second: float | None
    due_us: int
    """Of the newest job with these numbers."""
    since_us: int
    """The time at which the member began to wait."""


class Permits(msgspec.Struct, frozen=True):
    keys: list[str]


class ReportPermits(msgspec.Struct):
    """What has become of some permits. The response is a NextPermit."""

    started: list[str] = []
    ended: list[str] = []
    unused: list[str] = []
    is_in_doubt: bool = False
    """True if the member has stopped waiting for an attempt that may still run."""


class NextPermit(msgspec.Struct, frozen=True):
    at_us: int
    """The time at which the rate allows the next permit. 0 while any permit is in use."""


class AuditPermits(msgspec.Struct, frozen=True):
    """Sent by a group's limit to each member. The response is a PermitsInUse."""

    group: str


class PermitsInUse(msgspec.Struct, frozen=True):
    held: list[str]
    """The permits that the member has, or waits for, to start jobs."""
    running: list[str]
    """The permits whose attempts run on the member."""
