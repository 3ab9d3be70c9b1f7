"""Backlog: which due entries of a queue have a ticket, and where the queue must read to find the others. No I/O.

A queue reads each due entry, whether or not it can start, so that a backlog hides nothing behind it. Its ticket waits
in the member's scheduler.

Memory is bounded. Beyond `TICKETS_MAX` on the member, a kind with many tickets in this queue is *rationed*: each of its
lines, receivers, senders and groups gets a *ration* of tickets. For the entries beyond that, the queue keeps only a
*gap*: the position of the first one. It reads on from there when enough of those tickets have started.
"""

from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final, NamedTuple

from dbgrains.jobs.queue.scheduler import Scheduler
from dbgrains.jobs.queue.store import PAGE_MAX, DuePage, Place, StoredReminder
from dbgrains.jobs.queue.tickets import Flow, Key, Ticket

TICKETS_MAX: Final = 120_000

KIND_RATION: Final = 8192
CROWDED: Final = 6144
"""A kind with more tickets in a queue gets smaller rations. Also the ration of the entries without a group."""

RATIONS: Final = ((4096, 512, 128), (1024, 128, 32), (256, 64, 16))
"""For a sender or group, a receiver and a line. Smaller ones serve more of them, but take more reads."""

type _Kind = tuple[bool, str, str]
type _Share = tuple[str, ...]
"""A set of flows with one ration: see `_shares_of`."""


class _Position(NamedTuple):
    """A `Place` that can be compared."""

    at_us: int
    rank: Key | tuple[()] = ()
    key: Key | None = None

    @property
    def place(self) -> Place:
        return Place(self.at_us, self.key)


@dataclass(slots=True)
class _Gap:
    after: _Position
    last: _Position
    """Entries without a ticket may be anywhere from `after`, exclusive, to `last`."""
    is_dense: bool = True
    """True if its latest page has used up its ration."""


class _Rationing:
    """For one kind. Each entry that was read, and has no ticket, is in the gap of one of its shares."""

    def __init__(self, level: int) -> None:
        self.level = level
        senders, receivers, lines = RATIONS[level]
        self._rations = {"line": lines, "receiver": receivers, "sender": senders, "group": senders, "kind": KIND_RATION}
        self.counts = Counter[_Share]()
        self.gaps: dict[_Share, _Gap] = {}
        self._filled: set[_Share] = set()
        """The shares that have run out of tickets in the current page."""

    def free(self, share: _Share) -> int:
        return (CROWDED if share == ("group", "") else self._rations[share[0]]) - self.counts[share]

    def wants_page(self, share: _Share) -> bool:
        return self.free(share) >= min(PAGE_MAX, self._rations[share[0]] // 2)

    def skips(self, flow: Flow, begin: _Position, before: _Position, position: _Position) -> bool:
        """True if an entry gets no ticket. Its page began after `begin`, and the previous entry was at `before`."""
        shares = _shares_of(flow)
        for share in shares:  # it must not overtake the entries in an earlier gap
            if (gap := self.gaps.get(share)) is not None and (gap.after < begin or share in self._filled):
                gap.last = max(gap.last, position)
                return True
        for share in shares:
            if self.free(share) <= 0:
                last = position if (gap := self.gaps.get(share)) is None else max(gap.last, position)
                self.gaps[share] = _Gap(before, last)
                self._filled.add(share)
                return True
        return False

    def end_page(self, begin: _Position, end: _Position | None) -> None:
        """Shorten the gaps that the page has covered. `end` is None if no further entry is due."""
        for share, gap in list(self.gaps.items()):
            if share in self._filled or gap.after < begin:
                continue
            if end is None or end >= gap.last:
                del self.gaps[share]
            elif end > gap.after:
                gap.after, gap.is_dense = end, self.free(share) <= 0
        self._filled.clear()


class Backlog:
    """The entries of one queue that are due, and have not started."""

    def __init__(
        self,
        scheduler: Scheduler,
        rank_of: Callable[[str, str], Key],
        now: Callable[[], float],
        read_soon: Callable[[], None],
    ) -> None:
        """`rank_of` sorts the entries with one scheduled time as their store does."""
        self._scheduler, self._rank_of, self._now, self._read_soon = scheduler, rank_of, now, read_soon
        self.place = Place()
        """New entries follow here."""
        self.tickets: dict[Key, Ticket] = {}
        self._counts = Counter[_Kind]()
        self._rationings: dict[_Kind, _Rationing] = {}

    @property
    def is_empty(self) -> bool:
        return not self.tickets and not self._rationings

    @property
    def has_gaps(self) -> bool:
        return any(rationing.gaps for rationing in self._rationings.values())

    def add_page(self, place: Place, page: DuePage, ticket_for: Callable[[int, StoredReminder], Ticket | None]) -> None:
        """Add a page from a `place` that `has_passed`. `ticket_for` returns None for an entry that needs none."""
        rationings = self._rationings
        begin = before = position = self._position_of(place) if rationings else _Position(0)
        for at_us, entry in page.due:
            key = entry.grain, entry.name
            if rationings:
                before, position = position, _Position(at_us, self._rank_of(*key), key)
            if (known := self.tickets.get(key)) is not None:
                if known.version == entry.version:
                    continue
                self.drop([known])
            if (ticket := ticket_for(at_us, entry)) is not None:
                rationing = rationings.get(_kind_of(ticket.flow)) if rationings else None
                if rationing is None or not rationing.skips(ticket.flow, begin, before, position):
                    self.add(ticket)
        for rationing in rationings.values():
            rationing.end_page(begin, position if page.is_full else None)

        if (end := page.end) is not None and (place is self.place or not self.has_passed(end)):
            self.place = end
        if rationings or self._scheduler.waiting > TICKETS_MAX:
            self._adjust_rations(is_read=not page.is_full)

    def has_passed(self, place: Place) -> bool:
        """True if all entries before `place` were read. Reading from a later place would break their order."""
        return self._position_of(place) <= self._position_of(self.place)

    def next_gap(self) -> tuple[Place, int] | None:
        """The place and size of a page for a gap whose tickets have started. Gaps share pages, so it is the first."""
        wanted = [
            (gap.after, min(PAGE_MAX, rationing.free(share)) if gap.is_dense else PAGE_MAX)
            for rationing in self._rationings.values()
            for share, gap in rationing.gaps.items()
            if rationing.wants_page(share)
        ]
        if not wanted or not self.has_passed((first := min(wanted))[0].place):
            return None
        return first[0].place, first[1]

    def add(self, ticket: Ticket) -> None:
        """Queue a ticket, even beyond its rations."""
        self.tickets[ticket.key] = ticket
        self._counts[kind := _kind_of(ticket.flow)] += 1
        if (rationing := self._rationings.get(kind)) is not None:
            rationing.counts.update(_shares_of(ticket.flow))
        self._scheduler.add(ticket)

    def remove(self, ticket: Ticket) -> None:
        """Forget a ticket, but leave it to the scheduler."""
        del self.tickets[ticket.key]
        _decrement(self._counts, kind := _kind_of(ticket.flow))
        if (rationing := self._rationings.get(kind)) is None:
            return
        for share in _shares_of(ticket.flow):
            _decrement(rationing.counts, share)
            if share in rationing.gaps and rationing.wants_page(share):
                self._read_soon()

    def drop(self, tickets: Collection[Ticket]) -> None:
        """Remove tickets that will not start."""
        for ticket in tickets:
            self.remove(ticket)
        self._scheduler.drop(tickets, self._now())

    def clear(self) -> None:
        """Drop all tickets, so that the whole queue is read again."""
        self._scheduler.drop(self.tickets.values(), self._now())
        self.place, self.tickets, self._counts = Place(), {}, Counter()
        self._rationings = {kind: _Rationing(rationing.level) for kind, rationing in self._rationings.items()}
        self._read_soon()

    def _adjust_rations(self, *, is_read: bool) -> None:
        for kind, rationing in list(self._rationings.items()):
            if is_read and not rationing.gaps and self._counts[kind] <= CROWDED:
                del self._rationings[kind]
        for kind in [kind for kind, count in self._counts.items() if count > CROWDED]:
            known = self._rationings.get(kind)
            level = 0 if known is None else known.level + 1
            if level < len(RATIONS) and (level or self._scheduler.waiting > TICKETS_MAX):
                self.drop([ticket for ticket in self.tickets.values() if _kind_of(ticket.flow) == kind])
                self._rationings[kind], self.place = _Rationing(level), Place()
                self._read_soon()

    def _position_of(self, place: Place) -> _Position:
        return _Position(place.at_us, () if place.last is None else self._rank_of(*place.last), place.last)


def _kind_of(flow: Flow) -> _Kind:
    return flow.is_urgent, flow.work, flow.receiver.kind


def _shares_of(flow: Flow) -> tuple[_Share, ...]:
    group, sender, identity = flow.group, flow.sender, flow.receiver.identity
    line, receiver = ("line", group, sender, identity), ("receiver", group, identity)
    return line, receiver, ("sender", group, sender), ("group", group), ("kind",)


def _decrement[T](counts: Counter[T], key: T) -> None:
    if (count := counts.pop(key)) > 1:
        counts[key] = count - 1
