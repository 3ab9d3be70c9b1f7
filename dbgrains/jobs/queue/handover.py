"""Handover: lets a queue continue on its next member while its previous activation still waits for slow calls.

A stopping queue must wait for its calls and write their outcomes. The next activation cannot take them over: a call
that ends before it is joined would run again. But the other grains of the queue need not wait. So the stopping queue
announces a *hold* to all members, which lists the grains that it is still calling. Once all have confirmed it, the
queue is deactivated, and its member finishes the calls. The next activation skips the entries of the held grains.

    time    member A, which leaves                        member B
    0.0 s   stops reading, with a slow job in `report`
    0.1 s   announces a hold on `report`                  confirms it
    0.1 s   deactivates the queue                         activates the queue, and calls all grains but `report`
    4.0 s   writes the outcome, announces an empty hold   rereads the queue, and calls `report` too

Without all confirmations, the queue stays until its calls have ended. A
member that has just joined may have missed an announcement, so it asks the others for holds before it reads a queue.

A hold ends with its member: after a crash, the next activation joins the calls that are still running.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from dbgrains.actor.pid import PID
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.phase import Phase
from dbgrains.jobs.queue.messages import QUEUE_KIND, REMINDERS_ID, GetHolds, Hold, Holds
from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.concurrency.tasks import TaskSet
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.jobs.queue.queue_calls import Call
lazy from dbgrains.model.topology import Member

DRAIN_FRACTION: Final = 0.9
"""Fraction of `ClusterConfig.activation_timeout_s` for which a stopping queue waits for its calls. The next member
joins those that are still running."""

SHUTDOWN_FRACTION: Final = 0.7
"""Limits the drain period to this fraction of `shutdown_timeout_s`. By then, a leaving member has cancelled methods."""

START_FRACTION: Final = 0.2
"""Fraction of the drain period during which queued calls may still start."""

JOIN_FRACTION: Final = 0.1
"""A queue that has moved waits this much longer, so that no outcome is lost while the next member joins its calls."""

QUICK_S: Final = 0.05
"""Calls that end within this time need no hold."""

ANNOUNCE_S: Final = 0.25
"""Minimum interval between the announcements of one queue.

A confirmed hold is repeated only if it or the members change.
"""

REPLY_TIMEOUT_S: Final = 1.0

NEW_MEMBER_S: Final = 15.0
"""For this long after a member has joined, there may be holds whose senders did not know of it."""


@dataclass(frozen=True, slots=True)
class _Recorded:
    hold: Hold
    until: float


class Handover:
    """The holds that this member knows of, including its own."""

    def __init__(self, cluster: CoreCluster, wake: Callable[[int], None]) -> None:
        """`wake` is `QueueWaker.wake_queue`."""
        self._cluster, self._wake = cluster, wake
        self.next_number: Callable[[], int] = itertools.count().__next__
        self._holds: dict[tuple[int, str, int], _Recorded] = {}
        """By the queue, member and number of the activation."""

    @property
    def node(self) -> Node:
        node = internals(self._cluster).node
        assert node is not None  # a queue is active
        return node

    def held_in(self, queue: int) -> set[ClusterIdentity]:
        """The grains that `queue` must not call now."""
        return {ClusterIdentity(*receiver) for hold in self.holds_of(queue) for receiver in hold.receivers}

    def holds_of(self, queue: int) -> list[Hold]:
        """The valid holds of a queue, each with its remaining time."""
        if not self._holds:
            return []
        now = self._cluster.system.now()
        self._forget_expired(now)
        valid = (held for held in self._holds.values() if held.hold.queue == queue and self._is_alive(held.hold))
        return [replace(held.hold, for_s=held.until - now) for held in valid]

    def other_hosts(self) -> list[Member]:
        """The other members that can host a queue. Those that are leaving are not listed."""
        return [
            member for member in self._cluster.member_list.select(QUEUE_KIND) if member.id != self._cluster.member_id
        ]

    def receive(self, hold: Hold) -> None:
        """Record another member's announcement. Its queue would otherwise stay inactive until the next check."""
        if self._record(hold) and hold.is_leaving:
            self._wake(hold.queue)

    async def announce(self, hold: Hold) -> bool:
        """True if there are other members, and all have confirmed the hold."""
        self._record(hold)
        replies = await self._ask_others(hold)
        return bool(replies) and not any(isinstance(reply, BaseException) for reply in replies)

    async def fetch_missed_holds(self, queue: int) -> None:
        """Call before the first read of a queue. All older members have each hold, so one reply is enough."""
        if self._cluster.system.now() - self.node.joined_at > NEW_MEMBER_S:
            return
        for reply in await self._ask_others(GetHolds(queue)):
            for hold in reply.holds if isinstance(reply, Holds) else ():
                self._record(hold)

    def _is_alive(self, hold: Hold) -> bool:
        """A leaving member is not listed. If it is silent, it may only be paused, for as long as its lease allows."""
        node, lease = self.node, self.node.config.lease
        if hold.member_id == node.member.id or node.listener.present_member(hold.member_id) is not None:
            return True
        peer = node.gossiper.machine.peers.get(hold.member_id)
        return peer is not None and node.clock.now() - peer.contact.last_seen_at < lease.ttl_s - lease.margin_s

    def _record(self, hold: Hold) -> bool:
        """Returns True for an activation's first hold. It only shrinks, so messages may arrive in any order."""
        now, key = self._cluster.system.now(), (hold.queue, hold.member_id, hold.number)
        self._forget_expired(now)
        known = self._holds.get(key)
        if known is None or len(hold.receivers) < len(known.hold.receivers):
            self._holds[key] = _Recorded(hold, now + hold.for_s)
        return known is None

    def _forget_expired(self, now: float) -> None:
        self._holds = {key: held for key, held in self._holds.items() if held.until > now}

    async def _ask_others(self, request: Hold | GetHolds) -> list[object]:
        """The reply or the error of each of the `other_hosts`."""
        services = [PID(host.address, REMINDERS_ID, host.id) for host in self.other_hosts()]
        requests = (self._cluster.system.root.request_async(service, request, REPLY_TIMEOUT_S) for service in services)
        return list(await asyncio.gather(*requests, return_exceptions=True))


class QueueDrain:
    """Ends the calls in flight of one activation of a queue. They may outlive the activation, but not its member."""

    def __init__(
        self,
        handover: Handover,
        cell: ActivationView,
        calls: Mapping[tuple[str, str], Call],
        tasks: TaskSet,
        *,
        release: Callable[[Call], None],
        wait_for_calls: Callable[[float], Awaitable[None]],
    ) -> None:
        """The queue's `tasks` remove each of its `calls` once the outcome is written, and `release` removes one without
        an outcome. `wait_for_calls` returns when none is left, or after a timeout.
        """
        self._handover, self._node, self._number = handover, handover.node, handover.next_number()
        self._calls, self._tasks, self._release, self._wait_for_calls = calls, tasks, release, wait_for_calls
        self._queue, self._now = int(cell.identity), cell.system.now
        self._may_move = asyncio.Event()
        """Set once the queue has no calls left, or all members know of them."""
        self._is_abandoned = False
        self._has_announced = False

    async def run(self) -> None:
        """Return as soon as another activation of the queue can start without repeating a call."""
        Context().run(self._node.activator.finish_jobs, self._finish(), self._receivers)
        await self._may_move.wait()

    def queue_stopped(self) -> None:
        """Abandon the calls, unless a hold protects them: the queue has lost its lease, failed or run out of time."""
        if not self._may_move.is_set():
            self._abandon()

    async def _finish(self) -> None:
        config = self._node.config
        drain_s = DRAIN_FRACTION * config.activation_timeout_s
        if self._is_leaving:
            drain_s = min(drain_s, SHUTDOWN_FRACTION * config.shutdown_timeout_s)
        until = self._now() + drain_s
        try:
            await self._wait_for_calls(min(QUICK_S, drain_s))
            announcing = self._tasks.spawn(self._announce_changes(until), "dbgrains reminders handover")
            await self._wait_while_busy(until - drain_s * (1 - START_FRACTION))
            self._cancel_queued_calls()
            await self._wait_while_busy(until)
            announcing.cancel()
            if self._may_move.is_set():
                await self._wait_while_busy(until + drain_s * JOIN_FRACTION)
        finally:
            self._abandon()
            self._may_move.set()
        if self._is_leaving or (self._has_announced and self._is_member):
            await self._announce([], for_s=drain_s)  # also makes the others activate the queue

    @property
    def _is_leaving(self) -> bool:
        return self._node.phase is Phase.LEAVING

    @property
    def _is_member(self) -> bool:
        return self._node.phase not in (Phase.LOST, Phase.ABORTING)

    @property
    def _is_busy(self) -> bool:
        """True while the queue has calls, or must not move to a member that would ignore an earlier hold."""
        if self._is_abandoned or not self._is_member:
            return False
        return bool(self._calls) or (not self._may_move.is_set() and self._has_earlier_hold)

    @property
    def _has_earlier_hold(self) -> bool:
        holds, own = self._handover.holds_of(self._queue), (self._node.member.id, self._number)
        return any(hold.receivers and (hold.member_id, hold.number) != own for hold in holds)

    async def _wait_while_busy(self, until: float) -> None:
        while self._is_busy and (left_s := until - self._now()) > 0:
            pause_s = max(min(left_s, ANNOUNCE_S), QUICK_S)  # a shorter wait might not advance a coarse clock
            await (self._wait_for_calls(pause_s) if self._calls else asyncio.sleep(QUICK_S))

    async def _announce_changes(self, until: float) -> None:
        """Let the queue move once its hold is confirmed, and then release each grain whose calls have ended."""
        confirmed: tuple[list[ClusterIdentity], list[Member]] | None = None
        pause_s = ANNOUNCE_S
        while self._is_busy:
            receivers, hosts = self._receivers(), self._handover.other_hosts()
            if (receivers, hosts) != confirmed and await self._announce(receivers, until - self._now()):
                confirmed, pause_s = (receivers, hosts), ANNOUNCE_S
                self._may_move.set()
            await asyncio.sleep(pause_s)
            if confirmed is None:  # a member is starting or unreachable
                pause_s *= 2

    async def _announce(self, receivers: list[ClusterIdentity], for_s: float) -> bool:
        self._has_announced = True
        names = [(receiver.kind, receiver.identity) for receiver in receivers]
        hold = Hold(self._queue, self._node.member.id, self._number, names, for_s, self._is_leaving)
        return await self._handover.announce(hold)

    def _receivers(self) -> list[ClusterIdentity]:
        return sorted({call.receiver for call in self._calls.values()}, key=str)

    def _abandon(self) -> None:
        self._is_abandoned = True
        self._tasks.cancel()
        for call in list(self._calls.values()):
            if call.request is not None:
                call.request.withdraw()
            self._release(call)

    def _cancel_queued_calls(self) -> None:
        """Cancel the calls that still wait in a mailbox. If they outlived this queue, they would run twice.

        Suppose that calls A, B and C went to one grain, which runs them in order. If A is known to be running, B and C
        are cancelled. If nothing is known, only C is: A may be running, and B may start at any time.
        """
        left_to_keep: dict[ClusterIdentity, int] = {}  # how many more calls of each receiver may be running
        for call in list(self._calls.values()):  # oldest first
            if call.withdraw is None or (call.request is not None and call.request.done):
                continue  # it cannot be cancelled, or has ended
            has_begun = None if call.request is None else call.request.has_begun  # None if unknown
            left = left_to_keep.get(call.receiver, 2)
            is_queued = has_begun is False or not left  # reported as queued, or inferred from the calls before it
            if is_queued:
                call.withdraw()
                self._release(call)
                left_to_keep[call.receiver] = 0  # all later calls of this receiver are queued behind it
            elif call.is_readonly:  # `@readonly` calls run concurrently, so the next one may be running too
                left_to_keep[call.receiver] = 1
            else:  # a call that is known to run blocks all later ones; an unknown one counts as one of the two oldest
                left_to_keep[call.receiver] = 0 if has_begun else left - 1
