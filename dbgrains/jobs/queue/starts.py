"""QueueStarts: the way of one queue's entries from a page, through the member's scheduler, to a call in flight."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from contextvars import Context
from typing import Any, Final, cast

from dbgrains.core.cluster.timeline import epoch_of
from dbgrains.errors import DbgrainsError
from dbgrains.jobs.queue.backlog import Backlog
from dbgrains.jobs.queue.calls import is_publish
from dbgrains.jobs.queue.queue_calls import Call, QueueCalls
from dbgrains.jobs.queue.recovery import Recovery
from dbgrains.jobs.queue.rules import Plan, Progress, is_tracked
from dbgrains.jobs.queue.store import PAGE_MAX, DuePage, Place, ReminderChange, StoredReminder
from dbgrains.jobs.queue.tickets import Key, Ticket
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.jobs.queue.group_permits import GroupGate
lazy from dbgrains.jobs.queue.runtime import ReminderRuntime

PAUSE_S: Final = 0.5
"""Backoff while the store is unavailable, or the lease is in doubt."""

FRESH_S: Final = 0.25
FRESH_MAX: Final = 4 * PAGE_MAX
"""This many entries may start for this long after their page was read. Any other is read again, as it may be gone."""

log = get_logger(__name__)

type _Entry = tuple[StoredReminder, Plan, Progress]


class QueueStarts:
    """For one activation of a queue. An entry has a ticket in `backlog` until it starts, and is then in `calls`."""

    def __init__(
        self,
        reminders: ReminderRuntime,
        cell: ActivationView,
        *,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        write: Callable[[ReminderChange], None],
        read_soon: Callable[[], None],
    ) -> None:
        """`write` stores an outcome, and then releases its call. `read_soon` ends the queue's wait for new entries."""
        self._reminders, self._store, self._pacer = reminders, reminders.store, reminders.pacer
        self._cell, self._queue, self._now = cell, int(cell.identity), cell.system.now
        self._spawn, self._read_soon = spawn, read_soon
        self._sender = QueueCalls(reminders, cell, spawn, write, self._put_back)
        self.backlog = Backlog(self._pacer.scheduler, self._store.rank_of, self._now, read_soon)
        self.calls: dict[Key, Call] = {}
        self._call_ended = asyncio.Event()
        self.held: set[ClusterIdentity] = set()
        """The grains that an earlier activation is still calling. Their entries get no ticket."""
        self.epoch = epoch_of(self._store)
        """The store's epoch when the tickets were read."""
        self._read_at_us = 0
        self._recovery: Recovery | None = None
        """None before the first page."""
        self._fresh: dict[Key, _Entry] = {}
        self._fresh_until = 0.0
        self._in_order = asyncio.Lock()
        self._start = self._start_later  # one bound method for all tickets
        self.is_closed = False

    @property
    def is_empty(self) -> bool:
        return not self.calls and self.backlog.is_empty

    def add_page(self, place: Place, page: DuePage) -> None:
        """See `Backlog.add_page`."""
        if self._recovery is None:
            self._recovery = Recovery(self._reminders.cluster, page.now_us)
        self._read_at_us = page.now_us
        if (now := self._now()) > self._fresh_until or not self._fresh:
            self._fresh, self._fresh_until = {}, now + FRESH_S
        self.backlog.add_page(place, page, self._ticket_for)

    def clear(self) -> None:
        """Start nothing until the queue has read it again."""
        self._fresh.clear()
        self.backlog.clear()
        for call in self.calls.values():
            call.next_ticket = None
        self._pacer.advance()

    def close(self) -> None:
        """Start nothing more. The calls in flight continue."""
        self.is_closed = True
        self.clear()

    async def wait_for_calls(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self.calls:
                    self._call_ended.clear()
                    await self._call_ended.wait()

    def abandon(self, call: Call) -> None:
        """End a call that gets no outcome."""
        self.release(call)
        self._pacer.advance()

    def release(self, call: Call) -> None:
        """End a call. Afterwards, let the pacer `advance`."""
        del self.calls[call.ticket.key]
        self._pacer.scheduler.release(call.ticket, self._now())
        if call.permit:
            cast("GroupGate", call.ticket.gate).end(call.ticket, may_still_run=call.may_still_run)
        if call.next_ticket is not None and not self.is_closed:
            self.backlog.add(call.next_ticket)
        if call.has_follow_up:
            self._read_soon()
        self._call_ended.set()

    def _put_back(self, call: Call) -> None:
        """Return a call that has not started to its place in its line."""
        call.next_ticket = call.next_ticket or call.ticket
        self.abandon(call)

    def _ticket_for(self, at_us: int, reminder: StoredReminder) -> Ticket | None:
        key = reminder.grain, reminder.name
        if (call := self.calls.get(key)) is not None and call.reminder.version == reminder.version:
            return None
        plan, progress = reminder.read()
        flow, limits = self._reminders.routing.of(reminder, plan)
        ticket = Ticket(key, reminder.version, at_us, flow, limits, self._start)
        if plan.call is not None and (options := plan.call.options) is not None and not progress.failed:
            ticket.gate = self._reminders.permits.gate_for(options, reminder.due_us)
        if call is not None:  # its running method has rescheduled it
            call.next_ticket = ticket
            return None
        if self.held and flow.receiver in self.held:
            return None
        # A job that waits for the one before it is in no mailbox, so even that one can cancel it.
        if len(self._fresh) < FRESH_MAX and limits.receiver_max > 1:
            self._fresh[key] = reminder, plan, progress
        return ticket

    def _start_later(self, tickets: Sequence[Ticket]) -> asyncio.Task[None]:
        return self._spawn(self._read_and_start(tickets))

    async def _read_and_start(self, tickets: Sequence[Ticket]) -> None:
        async with self._in_order:
            try:
                entries = await self._entries_of(tickets)
            except DbgrainsError as error:
                log.debug("failed to read reminders", queue=self._queue, error=str(error))
                await asyncio.sleep(PAUSE_S)
                self.clear()
                return
            # Without a lease, the calls would fail and so lose their order. A failover may have lost their entries.
            if not self._cell.may_act or epoch_of(self._store) != self.epoch:
                self.clear()
                return
            await self._reminders.slices.spread(self._start_calls(tickets, entries))  # a method may run inline
        self._pacer.advance()

    async def _entries_of(self, tickets: Sequence[Ticket]) -> dict[Key, _Entry]:
        if self._now() > self._fresh_until:
            self._fresh.clear()
        entries: dict[Key, _Entry] = {}
        stale: list[Key] = []
        for ticket in tickets:
            if (entry := self._fresh.pop(ticket.key, None)) is not None and entry[0].version == ticket.version:
                entries[ticket.key] = entry
            elif self.backlog.tickets.get(ticket.key) is ticket:
                stale.append(ticket.key)
        if stale:
            for stored in await self._store._get_entries(self._queue, stale):
                entries[stored.grain, stored.name] = stored, *stored.read()
        return entries

    def _start_calls(self, tickets: Sequence[Ticket], entries: dict[Key, _Entry]) -> Iterator[None]:
        backlog = self.backlog
        for ticket in tickets:
            if backlog.tickets.get(ticket.key) is not ticket:
                continue  # it was dropped
            if (entry := entries.get(ticket.key)) is None or entry[0].version != ticket.version:
                backlog.drop([ticket])
                if entry is not None:  # the newer version gets its own ticket
                    self._read_soon()
                continue
            backlog.remove(ticket)
            call = self.calls[ticket.key] = self._call_of(ticket, *entry)
            Context().run(self._sender.start, call)  # a time slice may run in the context of any turn
            yield

    def _call_of(self, ticket: Ticket, reminder: StoredReminder, plan: Plan, progress: Progress) -> Call:
        assert self._recovery is not None
        call = Call(reminder, plan, progress, ticket.flow.receiver, ticket, self._now(), epoch=self.epoch)
        if ticket.gate is not None:
            call.permit = cast("GroupGate", ticket.gate).use(ticket)
        call.is_early = reminder.due_us > self._read_at_us
        # A job that may have run before must record its start, so that repeated crashes are counted.
        call.is_tracked = is_tracked(plan, progress, is_recovered=self._recovery.admit(call))
        call.is_tracked |= is_publish(plan.call) and ticket.at_us > reminder.due_us  # as in an operator's retry
        return call
