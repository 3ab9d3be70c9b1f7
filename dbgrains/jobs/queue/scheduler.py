"""Scheduler: decides which due work of a member starts next, for all its queues and parent runs. No I/O.

The tickets of one flow wait in a *line*, first in, first out. The lines take turns, level by level:

    the receiver's member -> urgent or not -> the receiver's kind -> group -> sender -> line

A ticket must pass the `gates` of its receiver, line, sender, group and kind. If one is full, its line is *parked*
there, and costs nothing until that gate has a permit again. The lines at a gate take turns in the same way.

The permits of a group's limit take a request, and are returned if they stay unused. A busy receiver or kind is full
again by the time one arrives, so a line could miss both forever. One that has had its turn there *keeps* the permit.
"""

from bisect import insort
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from math import inf
from operator import attrgetter
from typing import Final

from dbgrains.jobs.queue.gates import Mailbox, Slots
from dbgrains.jobs.queue.rotation import URGENT, Rotation
from dbgrains.jobs.queue.tickets import Flow, Gate, Ticket
from dbgrains.model.identity import ClusterIdentity

_ORDER: Final = attrgetter("at_us", "key")


class _Line(Slots):
    """Exists while its flow has tickets that wait or are in flight. Its `parents`: kind, group and sender."""

    __slots__ = (
        "flow", "had_turn", "host", "is_in_rotation", "kept", "mailbox", "parents", "path", "tickets", "woken_by",
    )  # fmt: skip

    def __init__(self, flow: Flow, host: Gate | None, parents: list[Slots], mailbox: Mailbox, limit: int) -> None:
        super().__init__(flow, parents[-1], limit, busy_at=inf, few=1)
        self.flow, self.host, self.parents, self.mailbox = flow, host, parents, mailbox
        kind = flow.work, flow.receiver.kind
        self.path: tuple[Hashable, ...] = (URGENT if flow.is_urgent else None, kind, flow.group, flow.sender)
        self.tickets: list[Ticket] = []
        self.is_in_rotation = False
        """True while it is ready or parked."""
        self.woken_by: Gate | None = None
        self.had_turn = False
        """True if its first ticket was woken by any gate but its own."""
        self.kept: tuple[Gate, Gate] | None = None
        """The gate whose permit it keeps, and the one that was full."""


class Scheduler:
    """A ticket is added, taken, and released when its call has ended."""

    def __init__(self, pace: Gate, gate_of_host: Callable[[ClusterIdentity], Gate | None], timeout_s: float) -> None:
        """Each start uses a permit of `pace`, and of the gate of the other member that hosts its receiver, if any."""
        self._pace, self._gate_of_host, self._timeout_s = pace, gate_of_host, timeout_s
        self.waiting = 0
        """The number of tickets that were not taken yet."""
        self._now = 0.0
        self._lines: dict[Flow, _Line] = {}
        self._slots: dict[object, Slots] = {}
        self._mailboxes: dict[object, Mailbox] = {}
        self._ready: dict[Gate | None, Rotation[_Line]] = {}
        """The lines that are not parked, by host, in the order of the hosts' turns."""
        self._permits_at = Counter[tuple[Gate, Gate]]()
        """The permits of a ticket's gate that are kept for another gate, or are in flight in a mailbox."""

    def add(self, ticket: Ticket) -> None:
        """Queue a new ticket, or return a released one to its place."""
        line = self._lines.get(ticket.flow) or self._new_line(ticket)
        ticket.flow = line.flow  # so that a backlog shares it
        insort(line.tickets, ticket, key=_ORDER)
        if line.kept is not None and line.tickets[0].gate is not line.kept[0]:
            self._return_kept(line)
        self.waiting += 1
        if not line.is_in_rotation:
            self._make_ready(line)

    def take(self, now: float) -> list[Ticket]:
        """All tickets that may start now, in order."""
        self._now, pace, ready = now, self._pace, self._ready
        taken: list[Ticket] = []
        while pace.permits > 0 and (hosts := [host for host in ready if host is None or host.permits > 0]):
            for host in hosts[: pace.permits]:
                lines = ready[host] = ready.pop(host)
                if (ticket := self._give_turn(lines)) is not None:
                    taken.append(ticket)
                if not lines.size:
                    del ready[host]
        for host in ready:
            (pace if host is None or host.permits > 0 else host).on_empty()
        return taken

    def release(self, ticket: Ticket, now: float) -> None:
        """Free the slots of a ticket that was taken."""
        assert ticket.taken_at is not None
        self._now, line = now, self._lines[ticket.flow]
        line.mailbox.leave(ticket.taken_at, now)
        ticket.taken_at = None
        for slots in (*line.parents, line):  # a line that waits for the kind precedes this one
            slots.calls -= 1
            slots.permits += 1
            if slots.parked:
                self.wake(slots)
            if slots.throttled and slots.calls < slots.busy_at:
                parts, slots.throttled = slots.throttled, None
                for part in parts:
                    self.wake(part)
        if ticket.gate is not None:
            self._uncount((ticket.gate, line.mailbox))
            ticket.gate.on_release(ticket)
        if line.mailbox.parked:
            self.wake(line.mailbox)
        self._delete_if_unused(line)

    def drop(self, tickets: Iterable[Ticket], now: float) -> None:
        """Remove tickets, whether they wait or were taken."""
        waiting: dict[Flow, set[Ticket]] = {}
        for ticket in tickets:
            if ticket.taken_at is None:
                waiting.setdefault(ticket.flow, set()).add(ticket)
            else:
                self.release(ticket, now)
        for flow, dropped in waiting.items():  # an empty line is deleted at its next turn
            line = self._lines[flow]
            self._return_kept(line)
            line.tickets = [ticket for ticket in line.tickets if ticket not in dropped]
            self.waiting -= len(dropped)

    def wake(self, gate: Gate) -> None:
        """Give the next line at `gate` its turn, if it has a permit for it. That line then wakes the following one."""
        if gate.woken is not None or (parked := gate.parked) is None:
            return
        line: _Line = parked.first
        if line.tickets and gate.free_for(line.tickets[0], self._now) <= 0:
            gate.on_empty()
            return
        parked.pop()
        if not parked.size:
            gate.parked = None
        gate.woken, line.woken_by = line, gate
        self._make_ready(line)

    def is_oldest_in_mailbox(self, ticket: Ticket) -> bool:
        """For a call that has timed out. Later ones have done so before, so any other in flight is an earlier one."""
        return self._lines[ticket.flow].mailbox.calls == 1

    def _make_ready(self, line: _Line) -> None:
        if (lines := self._ready.get(line.host)) is None:
            lines = self._ready[line.host] = Rotation()
        lines.add(line.path, line)
        line.is_in_rotation = True

    def _give_turn(self, lines: Rotation[_Line]) -> Ticket | None:
        """Take a ticket from the next line, or else park or delete that line."""
        line, ticket = lines.first, None
        if (woken_by := line.woken_by) is not None:
            line.woken_by = woken_by.woken = None
            line.had_turn |= bool(line.tickets) and woken_by is not line.tickets[0].gate
        if line.tickets and (full := self._full_gate(line, has_waited=woken_by is not None)) is not None:
            lines.pop()
            if line.had_turn and woken_by is not None and woken_by is line.tickets[0].gate:
                self._keep_permit(line, woken_by, full)
            full.parked = full.parked or Rotation()
            full.parked.add(line.path, line)
            self.wake(full)
        else:
            ticket = self._take_from(line) if line.tickets else None
            line.is_in_rotation = bool(line.tickets)
            lines.pop(keep=line.is_in_rotation)
            if ticket is None:
                self._delete_if_unused(line)
        if woken_by is not None:
            self.wake(woken_by)
        return ticket

    def _full_gate(self, line: _Line, *, has_waited: bool) -> Gate | None:
        """The gate at which the line must wait, if any. Unless it has just waited, parked lines precede it."""
        ticket, now = line.tickets[0], self._now
        gates = [line.mailbox, line, *reversed(line.parents)]
        if ticket.gate is not None and line.kept is None:
            gates.append(ticket.gate)  # last, so that it gets permits only for tickets that can use them
        for gate in gates:
            is_parked_first = gate.parked is not None and gate.woken is None
            reserved = 0 if has_waited else inf if is_parked_first else gate.woken is not None
            if gate.free_for(ticket, now) <= reserved:
                return gate
        return None

    def _keep_permit(self, line: _Line, gate: Gate, full: Gate) -> None:
        """A group keeps one permit per full gate, so that a slow receiver or kind leaves it the others."""
        if gate is not full and gate.permits > 0 and (gate, full) not in self._permits_at:
            gate.permits -= 1
            line.kept = gate, full
            self._permits_at[line.kept] += 1

    def _return_kept(self, line: _Line) -> None:
        if line.kept is not None:
            self._uncount(line.kept)
            line.kept[0].on_release(line.tickets[0])
            line.kept = None

    def _uncount(self, gates: tuple[Gate, Gate]) -> None:
        if (count := self._permits_at.pop(gates)) > 1:
            self._permits_at[gates] = count - 1

    def _take_from(self, line: _Line) -> Ticket:
        ticket = line.tickets.pop(0)
        if ticket.gate is not None:
            self._permits_at[ticket.gate, line.mailbox] += 1
            if line.kept is not None:
                self._uncount(line.kept)
                ticket.gate.permits += 1
        line.had_turn, line.kept = False, None
        self.waiting -= 1
        ticket.taken_at, ticket.deadline = self._now, line.mailbox.enter(self._now)
        for slots in (*line.parents, line):
            slots.calls += 1
            slots.permits -= 1
        for gate in (self._pace, line.host, ticket.gate):
            if gate is not None:
                gate.permits -= 1
        return ticket

    def _new_line(self, ticket: Ticket) -> _Line:
        flow, limits = ticket.flow, ticket.limits
        host, kind_max = self._gate_of_host(flow.receiver), limits.kind_max
        key = host, flow.is_urgent, flow.work, flow.receiver.kind
        parent = None
        parents: list[Slots] = []
        for part, limit, busy_at in (
            (key, kind_max, kind_max * 3 / 4),
            ((key, flow.group), kind_max, kind_max / 2),
            ((key, flow.group, flow.sender), limits.sender_max, limits.sender_max / 2),
        ):
            if (slots := self._slots.get(part)) is None:
                slots = self._slots[part] = Slots(part, parent, limit, busy_at=busy_at)
                if parent is not None:
                    parent.parts += 1
            parents.append(parent := slots)
        parents[-1].parts += 1
        receiver = flow.receiver, flow.is_urgent, flow.work, flow.is_queued
        if (mailbox := self._mailboxes.get(receiver)) is None:
            needs_order = flow.is_queued and flow.work == "jobs"
            mailbox = self._mailboxes[receiver] = Mailbox(receiver, self._timeout_s if needs_order else None)
        mailbox.lines += 1
        line = self._lines[flow] = _Line(flow, host, parents, mailbox, limits.line_max or limits.sender_max)
        return line

    def _delete_if_unused(self, line: _Line) -> None:
        if line.calls or line.is_in_rotation:
            return
        del self._lines[line.flow]
        line.mailbox.lines -= 1
        if not line.mailbox.lines:
            del self._mailboxes[line.mailbox.key]
        part: Slots = line
        while not part.parts and (parent := part.parent) is not None:
            if parent.throttled:
                parent.throttled.pop(part, None)
            parent.parts -= 1
            if not parent.parts:
                del self._slots[parent.key]
            part = parent
