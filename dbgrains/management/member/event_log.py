"""EventLog: a member's recent events, for operators who investigate afterwards.

The events come from the actor system's event stream, and are rare. Each member holds its own in memory.
"""

from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Any, Final

import msgspec

from dbgrains.core.cluster.notice import MemberNotice
from dbgrains.core.cluster.watchdog import LoopStalled, describe_stall
from dbgrains.core.membership.block_list import MemberBlocked, MemberCleared
from dbgrains.core.membership.member_list import TopologyChanged
from dbgrains.management.member.messages import EventRow
lazy from dbgrains.actor.event_stream import Subscription
lazy from dbgrains.actor.system import ActorSystem

EVENTS_MAX: Final = 200

REPEATED_S: Final = 10.0
"""An event that repeats within this time only increments a count. 64 shards lose their leases together."""

TEXT_MAX: Final = 500

LEFT_SILENTLY: Final = "without a word: its process ended, or was cut off"
"""The text of a `left` event for a member that failed. Clients compare it, so it must not change."""


class EventLog:
    """The latest events of one process, across its incarnations."""

    def __init__(self, system: ActorSystem, has_announced_leaving: Callable[[str], bool]) -> None:
        """`has_announced_leaving` returns whether a member ID announced a graceful shutdown."""
        self._system = system
        self._has_announced_leaving = has_announced_leaving
        self._events: deque[EventRow] = deque(maxlen=EVENTS_MAX)
        self._numbers = count(1)
        self._member_id = ""
        self._subscriptions: list[Subscription[Any]] = []

    def joined(self, member_id: str, members: int) -> None:
        """Record that the process has joined. The first call subscribes to the event stream."""
        what = "joined again" if self._member_id else "joined"
        self._member_id = member_id
        self._record(what, member_id, "the first member" if members == 1 else f"one of {members} members")
        if not self._subscriptions:
            handlers: list[tuple[type, Callable[[Any], None]]] = [
                (TopologyChanged, self._topology_changed),
                (MemberBlocked, lambda event: self._record("blocked", event.member_id, event.reason)),
                (MemberCleared, lambda event: self._record("unblocked", event.member_id, f"by {event.by}")),
                (LoopStalled, self._loop_stalled),
                (MemberNotice, lambda event: self._record(event.what, self._member_id, event.text)),
            ]
            stream = self._system.event_stream
            self._subscriptions = [stream.subscribe(event, handler) for event, handler in handlers]

    def close(self) -> None:
        for subscription in self._subscriptions:
            subscription.unsubscribe()

    def after(self, number: int) -> list[EventRow]:
        """The events with a larger number, oldest first."""
        return [event for event in self._events if event.number > number]

    def _topology_changed(self, change: TopologyChanged) -> None:
        for member in change.joined:
            if member.id != self._member_id:
                self._record("joined", member.id, f"at {member.address}")
        for member in change.left:
            self._record("left", member.id, "" if self._has_announced_leaving(member.id) else LEFT_SILENTLY)

    def _loop_stalled(self, event: LoopStalled) -> None:
        self._record("event loop stalled", self._member_id, describe_stall(event))

    def _record(self, what: str, about: str, text: str = "") -> None:
        event = EventRow(next(self._numbers), self._system.clock.wall(), what, about, text[:TEXT_MAX])
        last = self._events[-1] if self._events else None
        is_repeated = last is not None and (last.what, last.about, last.text) == (what, about, event.text)
        if is_repeated and last is not None and event.at - last.at < REPEATED_S:
            self._events.pop()
            event = msgspec.structs.replace(event, times=last.times + 1)
        self._events.append(event)
