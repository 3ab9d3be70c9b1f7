"""The blocks of `workflow.limit` that a method is in or waits for, and the tickets that its run needs for them."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from dbgrains.workflows.records import Ticket

SIGNAL_PREFIX: Final = "dbgrains.limit "

QUEUED_MAX: Final = 32
"""The tickets that one run has in the queue of one limit. Those of further branches would bloat each of its writes."""

type _Group = tuple[str, int, int | None, float | None]
"""The claims that have reached a limit at the same time, as in a `gather`. They share one position in its queue."""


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
    is_retry: bool = False
    """True if it counts one retry of a step against a rate. It lasts until that attempt has ended."""


ENCLOSING: Final = ContextVar[tuple[Claim, ...]]("dbgrains_claims", default=())
"""The claims that the current task, or its creator, has entered. Some may have been closed since."""


class Claims:
    """Tracks a workflow run's uses of `workflow.limit`, a concurrency or rate limit that runs share. A *claim* is one
    `async with` block that the method is in or waits for. It is in memory only, and identified by the name of the
    *signal* that admits it. A *ticket* is its stored entry in the limit's queue, and is *granted* when its turn comes.

    A claim can have entered without a granted ticket: `retry(failed=True)` resumes a run inside a block whose slot it
    has returned. The claim then gets a new ticket, and the steps in its block wait until that is granted.
    A step's retry waits for a rate in the same way, so the journal has no trace of that wait.
    """

    def __init__(self) -> None:
        self.open: dict[str, Claim] = {}
        """By their signals, oldest first."""

    def still_open(self, claims: Iterable[Claim]) -> tuple[Claim, ...]:
        return tuple(claim for claim in claims if claim.signal in self.open)

    def are_granted(self, claims: Iterable[Claim]) -> bool:
        return all(claim.is_granted for claim in self.still_open(claims))

    def open_for_retry(self, blocks: Iterable[Claim], attempt: str, now_us: int) -> tuple[Claim, ...]:
        """Open a claim on each rate of these `blocks`, and return those claims. `attempt` is unique in the run.

        A retry that holds a slot goes to the head of the queue. Otherwise it would wait behind the runs that wait for
        its slot, which is a deadlock.
        """
        blocks, opened = self.still_open(blocks), list[Claim]()
        since_us = 0 if any(block.concurrency for block in blocks) else now_us
        for limit, per_second in {block.limit: block.per_second for block in blocks if block.per_second}.items():
            signal = f"{SIGNAL_PREFIX}{limit} {attempt}"
            self.open[signal] = Claim(
                limit=limit,
                concurrency=None,
                per_second=per_second,
                signal=signal,
                since_us=since_us,
                enclosing=(*blocks, *opened),
                has_entered=True,
                is_retry=True,
            )
            opened.append(self.open[signal])
        return tuple(opened)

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

    def pass_on_slots(self, stored: Sequence[Ticket]) -> dict[str, Ticket]:
        """Give the slots of closed claims to waiting claims of their group. Returns those tickets by their new signals.

        A ticket keeps its key, so the limit is not involved. A claim that has queued its own ticket is chosen last,
        because its grant may be in flight.
        """
        free = defaultdict[_Group, list[Ticket]](list)
        for ticket in stored:
            if ticket.is_granted and not ticket.per_second and ticket.signal not in self.open:
                free[_group_of(ticket)].append(ticket)
        is_granted = {ticket.signal: ticket.is_granted for ticket in stored}
        passed: dict[str, Ticket] = {}
        for claim in sorted(self.open.values(), key=lambda claim: claim.signal in is_granted) if free else ():
            slots = free.get(_group_of(claim))
            if slots and not is_granted.get(claim.signal) and self.are_granted(claim.enclosing):
                passed[claim.signal] = replace(slots.pop(), signal=claim.signal)
        return passed

    def assign_tickets(self, stored: Iterable[Ticket], new_id: Callable[[], str]) -> tuple[Ticket, ...]:
        """Return the tickets that the run needs now, and update each claim's `is_granted`.

        An open claim keeps its `stored` ticket, or gets a new one. The tickets of closed claims are left out. At most
        `QUEUED_MAX` tickets wait for one limit, because they enlarge each write of the run; further claims wait here.
        So do those of a group that has a ticket for every slot, because `pass_on_slots` admits them.
        Retries have their own `QUEUED_MAX`, because the other tickets may be waiting for their slots.
        """
        by_signal = {ticket.signal: ticket for ticket in stored if not self.is_outdated(ticket)}
        tickets, queued, in_group = list[Ticket](), Counter[tuple[str, bool]](), Counter[_Group]()
        for claim in self.open.values():
            ticket, group = by_signal.get(claim.signal), _group_of(claim)
            needs_ticket = ticket is None and (claim.per_second or in_group[group] < (claim.concurrency or 0))
            # Nested limits are always taken from the outside in. Runs that took them in any order could deadlock.
            if needs_ticket and queued[claim.limit, claim.is_retry] < QUEUED_MAX and self.are_granted(claim.enclosing):
                numbers = claim.concurrency, claim.per_second
                ticket = Ticket(claim.limit, new_id(), claim.signal, claim.since_us, *numbers)
            claim.is_granted = ticket is not None and ticket.is_granted
            if ticket is not None:
                tickets.append(ticket)
                queued[claim.limit, claim.is_retry] += not ticket.is_granted
                in_group[group] += 1
        return tuple(tickets)


def _group_of(claim: Claim | Ticket) -> _Group:
    return claim.limit, claim.since_us, claim.concurrency, claim.per_second
