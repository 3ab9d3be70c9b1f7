"""The blocks of `workflow.limit` that a method is in or waits for, and the tickets that its run needs for them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from dbgrains.workflows.records import Ticket

SIGNAL_PREFIX: Final = "dbgrains.limit "

QUEUED_MAX: Final = 32
"""The tickets that one run has in the queue of one limit. Those of further branches would bloat each of its writes."""


@dataclass(slots=True, eq=False, kw_only=True)
class Claim:
    """One use of a limit, from the start of its wait to the end of its block. Each replay opens it anew."""

    limit: str
    concurrency: int | None
    per_second: float | None
    signal: str
    """Identifies the claim in its run."""
    since_us: int
    enclosing: tuple[Claim, ...]
    has_entered: bool = False
    """True once the method has received the signal."""
    is_granted: bool = False
    """True if the run has a granted ticket for it."""


ENCLOSING: Final = ContextVar[tuple[Claim, ...]]("dbgrains_claims", default=())
"""The claims that the current task, or its creator, has entered. Some may have been closed since."""


class Claims:
    """Tracks a workflow run's uses of `workflow.limit`, a concurrency or rate limit that runs share. A *claim* is one
    `async with` block that the method is in or waits for. It is in memory only, and identified by the name of the
    *signal* that admits it. A *ticket* is its stored entry in the limit's queue, and is *granted* when its turn comes.

    A claim can have entered without a granted ticket: `retry(failed=True)` resumes a run inside a block whose slot it
    has returned. The claim then gets a new ticket, and the steps in its block wait until that is granted.
    """

    def __init__(self) -> None:
        self.open: dict[str, Claim] = {}
        """By their signals, oldest first."""

    def still_open(self, claims: Iterable[Claim]) -> tuple[Claim, ...]:
        return tuple(claim for claim in claims if claim.signal in self.open)

    def are_granted(self, claims: Iterable[Claim]) -> bool:
        return all(claim.is_granted for claim in self.still_open(claims))

    def is_waiting_for(self, signal: str) -> bool:
        return signal in self.open and not self.open[signal].has_entered

    def is_late_grant(self, signal: str) -> bool:
        """True for the signal of a wait that a timeout has just ended. Nothing would ever consume it."""
        return signal.startswith(SIGNAL_PREFIX) and not self.is_waiting_for(signal)

    def with_current_numbers(self, ticket: Ticket) -> Ticket:
        """A deployment may have changed the numbers since the ticket was stored."""
        if (claim := self.open.get(ticket.signal)) is None:
            return ticket
        return replace(ticket, concurrency=claim.concurrency, per_second=claim.per_second)

    def is_outdated(self, ticket: Ticket) -> bool:
        """True for a queued ticket whose block has gained or lost a number. It must queue again, at its position."""
        current = self.with_current_numbers(ticket)
        is_alike = bool(ticket.concurrency) == bool(current.concurrency)
        return not ticket.is_granted and not (is_alike and bool(ticket.per_second) == bool(current.per_second))

    def assign_tickets(self, stored: Iterable[Ticket], new_id: Callable[[], str]) -> tuple[Ticket, ...]:
        """Return the tickets that the run needs now, and update each claim's `is_granted`.

        An open claim keeps its `stored` ticket, or gets a new one. The tickets of closed claims are left out. At most
        `QUEUED_MAX` tickets wait for one limit, because they enlarge each write of the run; further claims wait here.
        """
        by_signal = {ticket.signal: ticket for ticket in stored if not self.is_outdated(ticket)}
        tickets, queued = list[Ticket](), Counter[str]()
        for claim in self.open.values():
            ticket = by_signal.get(claim.signal)
            # Nested limits are always taken from the outside in. Runs that took them in any order could deadlock.
            if ticket is None and queued[claim.limit] < QUEUED_MAX and self.are_granted(claim.enclosing):
                numbers = claim.concurrency, claim.per_second
                ticket = Ticket(claim.limit, new_id(), claim.signal, claim.since_us, *numbers)
            claim.is_granted = ticket is not None and ticket.is_granted
            if ticket is not None:
                tickets.append(ticket)
                queued[claim.limit] += not ticket.is_granted
        return tuple(tickets)
