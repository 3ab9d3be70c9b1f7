"""Usage: decides when a limit may grant its next ticket. Timestamps are on the database's clock.

It serves `workflow.limit`, and the groups of jobs, whose *permits* are its tickets.

Spacing the grants does not suffice for a rate: those that an outage has delayed would all arrive together. So a rate of
five also allows only five grants that are unconfirmed, or were confirmed in the last second. A run confirms after it
has entered, so no second has more than five entries, however late the grants arrive.

A grant to a run that no member hosts is not counted, or a crashed service would stop all others. So a run asks again
before it uses a grant that may be older than its member; see `earliest_entry_us`.
"""

from collections.abc import Set
from math import ceil
from typing import Final, Protocol

import msgspec

from dbgrains.config import check_count, check_positive
from dbgrains.errors import ConfigError
from dbgrains.jobs.reminders.schedule import NEVER_US, SECOND_US

CATCH_UP_US: Final = SECOND_US // 10
"""A grant that is late by up to this time does not delay later ones. Otherwise latency would cap a high rate."""

NUMBER_MAX: Final = 1_000_000
PER_SECOND_MIN: Final = 1 / (366 * 86_400)


def check_numbers(what: str, concurrency: int | None, per_second: float | None) -> None:
    if concurrency is not None:
        check_count(f"{what}: concurrency", concurrency, maximum=NUMBER_MAX)
    if per_second is not None:
        per_second = check_positive(f"{what}: per_second", per_second, maximum=NUMBER_MAX)
        if per_second < PER_SECOND_MIN:
            raise ConfigError(f"{what}: per_second: got {per_second!r}; expected at least one per year")


class Ticket(Protocol):
    @property
    def key(self) -> str: ...
    @property
    def since_us(self) -> int: ...
    @property
    def concurrency(self) -> int | None: ...
    @property
    def per_second(self) -> float | None: ...


class Usage(msgspec.Struct, omit_defaults=True):
    """Stored by a limit. Later releases must read it: only add fields with defaults."""

    concurrency: int = 1
    per_second: float = 1.0
    """The latest numbers that a run has passed. Each applies to the tickets that have such a number."""
    slots_taken: int = 0
    granted_us: int = 0
    """The time of the latest grant."""
    paced_us: int = 0
    """The time for which the latest grant under the rate was planned."""
    unconfirmed: set[str] = set()
    """The keys of the tickets that were granted under the rate, and whose runs may yet enter."""
    confirmed_us: list[int] = []
    """The times of the recent confirmations, in order."""

    def adopt_numbers(self, ticket: Ticket) -> None:
        self.concurrency = ticket.concurrency or self.concurrency
        self.per_second = ticket.per_second or self.per_second

    def conflicts_with(self, ticket: Ticket) -> str:
        """Describe the ticket's numbers that differ from those of earlier grants. Empty if there are none."""
        changes = []
        if self.slots_taken and ticket.concurrency not in (None, self.concurrency):
            changes.append(f"concurrency from {self.concurrency} to {ticket.concurrency}")
        if self.paced_us and ticket.per_second not in (None, self.per_second):
            changes.append(f"per_second from {self.per_second:g} to {ticket.per_second:g}")
        return ", ".join(changes)

    def has_slot_for(self, ticket: Ticket) -> bool:
        return not ticket.concurrency or self.slots_taken < self.concurrency

    def earliest_grant_us(self, ticket: Ticket, unhosted: Set[str] = frozenset()) -> int:
        """`NEVER_US` if the ticket must wait for a release or a confirmation. `unhosted` has keys of tickets."""
        if not self.has_slot_for(ticket):
            return NEVER_US
        if not ticket.per_second:
            return 0
        in_flight = len(self.unconfirmed) - len(self.unconfirmed & unhosted)
        return max(self._rate_allows_us(in_flight), self.paced_us + self._interval_us)

    def earliest_entry_us(self, ticket: Ticket, unhosted: Set[str]) -> int:
        """When a granted ticket fits the rate. Later tickets go first, because their runs may enter without asking."""
        if (key := ticket.key) in unhosted:
            return NEVER_US
        return self._rate_allows_us(sum(other > key for other in self.unconfirmed - unhosted))

    def _rate_allows_us(self, in_flight: int) -> int:
        allowed = ceil(self.per_second) - in_flight
        if allowed <= 0:
            return NEVER_US
        return self.confirmed_us[-allowed] + self.window_us if len(self.confirmed_us) >= allowed else 0

    def grant(self, ticket: Ticket, now_us: int) -> None:
        self.granted_us = now_us
        if ticket.concurrency:
            self.slots_taken += 1
        if ticket.per_second:
            self.unconfirmed.add(ticket.key)
            self.paced_us = max(self.paced_us + self._interval_us, now_us - CATCH_UP_US, ticket.since_us)

    def confirm(self, ticket: Ticket, now_us: int) -> None:
        """Record that the ticket's run has entered by now, or never will."""
        if ticket.key in self.unconfirmed:
            self.unconfirmed.remove(ticket.key)
            recent = (at_us for at_us in self.confirmed_us if at_us + self.window_us > now_us)
            self.confirmed_us = sorted([*recent, now_us])

    def release(self, ticket: Ticket, now_us: int) -> None:
        self.confirm(ticket, now_us)
        if ticket.concurrency:
            self.slots_taken -= 1

    def take_back(self, ticket: Ticket) -> None:
        """Undo a grant that was certainly not used."""
        if ticket.key in self.unconfirmed:
            self.unconfirmed.remove(ticket.key)
            self.paced_us -= self._interval_us
        if ticket.concurrency:
            self.slots_taken -= 1

    @property
    def has_holders(self) -> bool:
        return bool(self.slots_taken or self.unconfirmed)

    @property
    def rate_expires_us(self) -> int:
        """The time from which no earlier entry counts against the rate."""
        return self.confirmed_us[-1] + self.window_us if self.confirmed_us else 0

    @property
    def _interval_us(self) -> int:
        return ceil(SECOND_US / self.per_second)

    @property
    def window_us(self) -> int:
        """A second, or the time that a fractional rate needs for a whole number of entries."""
        return ceil(SECOND_US * ceil(self.per_second) / self.per_second)
