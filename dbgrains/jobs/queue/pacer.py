"""Pacer: starts what the member's scheduler chooses, at a pace that leaves a backlog in the database.

Work starts in batches, with one round trip to the store between two batches. That request queues behind the work that
has started, in the event loop and in the connection pool. So a backlog starts only as fast as both serve it, and calls
and lease renewals wait behind a few batches at most. Unlike with a limit on the calls in flight, a method that only
waits delays nothing.

A fast or idle member would flood a busy one. So each other member has batches of its own, with a *ping* between two of
them, for which that member makes its own round trip to the store. Only the work for that member waits for the ping.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import Context
from functools import partial
from math import ceil, inf
from typing import Final, override

from dbgrains.actor.pid import PID
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.cluster.internals import internals
from dbgrains.errors import DbgrainsError
from dbgrains.jobs.queue.messages import REMINDERS_ID, GetHolds
from dbgrains.jobs.queue.scheduler import Scheduler
from dbgrains.jobs.queue.tickets import Flow, Gate, Limits, Ticket
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import ClusterIdentity, shard_of
from dbgrains.model.placement import PlacementRequest, RendezvousStrategy
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.jobs.queue.store import ReminderStore

BATCH_MIN: Final = 16
BATCH_MAX: Final = 256
BATCH_S: Final = 0.03
"""Batches grow while they take less than this time, so that cheap jobs pay for few round trips."""

SLOW_S: Final = 0.05
SLOWDOWN_MAX: Final = 4
"""A slower round trip divides its batch by their ratio, up to this factor. `BATCH_MIN` costly runs can take half a
second, and a call waits that long for each of its round trips.
"""

ROUND_TRIP_MAX_S: Final = 1.0
"""A shard that is down must not block the queues of other shards. A silent member gets a small batch this often."""

PAGES_PER_BATCH: Final = 32
PAGES_FIRST_MAX: Final = 1024
"""Work can take turns only once it is read. So while a queue has more due entries, a small batch starts only after this
many pages. That ends after `PAGES_FIRST_MAX`, because it slows all work of the member.
"""

_NO_LIMITS: Final = Limits(4 * BATCH_MAX, 4 * BATCH_MAX, BATCH_MAX)

log = get_logger(__name__)


class _Batches(Gate):
    """Has permits for one batch at a time."""

    def __init__(self, refill: Callable[[_Batches], object]) -> None:
        super().__init__(BATCH_MIN)
        self._refill, self._is_refilling = refill, False
        self._size, self._began_at = BATCH_MIN, 0.0
        self.distance_s = inf
        """The fastest ping. That much of a round trip says nothing about load."""

    @override
    def on_empty(self) -> None:
        if not self._is_refilling:
            self._is_refilling = True
            self._refill(self)

    def begin_batch(self, sent_at: float, now: float, size_max: int = BATCH_MAX) -> None:
        """After a round trip that began at `sent_at`."""
        loaded_at = now - (0.0 if self.distance_s == inf else self.distance_s)
        is_quick = loaded_at - self._began_at < BATCH_S
        self._size = min(size_max, self._size + BATCH_MIN // 2 if is_quick else max(BATCH_MIN, self._size // 2))
        slowdown = min(SLOWDOWN_MAX, max(1.0, (loaded_at - sent_at) / SLOW_S))
        self.permits, self._began_at, self._is_refilling = ceil(self._size / slowdown), now, False


class Pacer:
    """One per member. After adding or releasing tickets, call `advance`."""

    def __init__(self, cluster: CoreCluster, store: ReminderStore, call_timeout_s: float) -> None:
        self._cluster, self._store = cluster, store
        self._tasks = TaskSet(log, "failed to pace jobs")
        pace = _Batches(lambda batches: self._spawn(self._await_store, batches))
        self.scheduler = Scheduler(pace, self._gate_of_host, call_timeout_s)
        self._hosts: dict[str, _Batches] = {}
        """By member id."""
        self._strategies: dict[str, RendezvousStrategy] = {}
        self._starts: set[asyncio.Future[None]] = set()
        self._latest_grain = ""
        """Of the latest ticket. Its queue selects the store's shard for a round trip."""
        self._reading: set[int] = set()
        """The queues whose latest page was full."""
        self._pages = 0
        """Read since `_reading` was last empty."""
        self._has_read = asyncio.Event()

    @property
    def is_reading(self) -> bool:
        """True while a queue has due entries that it has not read yet."""
        return bool(self._reading)

    def advance(self) -> None:
        """Start all tickets that may start now."""
        while self.scheduler.waiting and (taken := self.scheduler.take(self._now())):
            self._latest_grain = taken[-1].key[0]
            by_owner: dict[Callable[[Sequence[Ticket]], Awaitable[None] | None], list[Ticket]] = {}
            for ticket in taken:
                by_owner.setdefault(ticket.start, []).append(ticket)
            for start, tickets in by_owner.items():
                if (starting := start(tickets)) is not None:
                    self._starts.add(started := asyncio.ensure_future(starting))
                    started.add_done_callback(self._starts.discard)

    def allow(self, gate: Gate, count: int) -> None:
        """Add permits to the gate of some tickets."""
        gate.permits += count
        self.scheduler.wake(gate)
        self.advance()

    async def start_each[T](self, work: Sequence[tuple[Flow, T]], start: Callable[[T], bool]) -> None:
        """Call `start` for each item when its flow has its turn, until that returns False. No item keeps a slot."""
        scheduler, ended = self.scheduler, asyncio.get_running_loop().create_future()

        def start_taken(tickets: Sequence[Ticket]) -> None:
            for ticket in tickets:
                scheduler.release(ticket, self._now())
                item = left.pop(ticket)
                if not ended.done() and not (start(item) and left):
                    ended.set_result(None)

        left = {Ticket((flow.sender, ""), 0, 0, flow, _NO_LIMITS, start_taken): item for flow, item in work}
        try:
            for ticket in left:
                scheduler.add(ticket)
            self.advance()
            await ended
        finally:
            scheduler.drop(left, self._now())

    def note_page(self, queue: int, *, is_full: bool) -> None:
        """Call after reading new entries, and with False when the queue stops reading."""
        if is_full:
            self._reading.add(queue)
            self._pages += 1
        else:
            self._reading.discard(queue)
            self._pages = self._pages if self._reading else 0
        self._has_read.set()

    async def close(self) -> None:
        await self._tasks.close()

    def _now(self) -> float:
        return self._cluster.system.now()

    def _latest_queue(self) -> int:
        return shard_of(self._latest_grain, self._store.queues)

    def _spawn(self, refill: Callable[[_Batches], Awaitable[None]], batches: _Batches) -> None:
        async def after_starts() -> None:
            if self._starts:  # the round trip must queue behind their calls
                await asyncio.wait(tuple(self._starts), timeout=ROUND_TRIP_MAX_S)
            await refill(batches)
            self.advance()

        Context().run(self._tasks.spawn, after_starts(), "dbgrains job pace")

    async def _await_store(self, batches: _Batches) -> None:
        pages = self._pages + PAGES_PER_BATCH
        with suppress(TimeoutError):
            async with asyncio.timeout(ROUND_TRIP_MAX_S):
                while 0 < self._pages < min(pages, PAGES_FIRST_MAX):
                    self._has_read.clear()
                    await self._has_read.wait()
        sent_at = self._now()
        with suppress(DbgrainsError, TimeoutError):
            async with asyncio.timeout(ROUND_TRIP_MAX_S):
                await self._store.used([self._latest_queue()])
        batches.begin_batch(sent_at, self._now(), BATCH_MIN if 0 < self._pages < PAGES_FIRST_MAX else BATCH_MAX)

    async def _ping(self, member_id: str, batches: _Batches) -> None:
        """`GetHolds` serves as the ping, because it changes nothing and members of every version serve it."""
        sent_at = self._now()
        if (host := self._cluster.member_list.topology.get(member_id)) is not None:
            with suppress(DbgrainsError):  # the calls of the next batch meet the error
                service = PID(host.address, REMINDERS_ID, host.id)
                ping = GetHolds(self._latest_queue(), is_ping=True)
                await self._cluster.system.root.request_async(service, ping, ROUND_TRIP_MAX_S)
                batches.distance_s = min(batches.distance_s, self._now() - sent_at)
        batches.begin_batch(sent_at, self._now())

    def _gate_of_host(self, grain: ClusterIdentity) -> Gate | None:
        """The batches of the other member that probably runs a grain. A wrong guess only changes the pace."""
        topology, node = self._cluster.member_list.topology, internals(self._cluster).node
        if not (hosts := topology.hosting(grain.kind)) or node is None:
            return None
        if len(hosts) == 1:
            member_id = hosts[0].id
        elif (location := node.cache.peek(grain.kind, grain.identity)) is not None:
            member_id = location.member_id
        else:
            if (strategy := self._strategies.get(grain.kind)) is None:
                strategy = self._strategies[grain.kind] = RendezvousStrategy()
            member_id = strategy.choose(PlacementRequest(grain.kind, grain.identity, hosts, node.member, 0, {})).id
        if member_id == node.member.id:
            return None
        if member_id not in self._hosts:
            self._hosts = {known: batches for known, batches in self._hosts.items() if known in topology}
            self._hosts[member_id] = _Batches(partial(self._spawn, partial(self._ping, member_id)))
        return self._hosts[member_id]
