"""EventLog: what has happened to a member lately, for operators who look later.

Events come from the event stream of the system, and are rare. Each member keeps its own latest ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dbgrains.cluster.health import LoopStalled, MemberNotice
from dbgrains.management.member.messages import EventRow
from dbgrains.membership.block_list import MemberBlocked, MemberCleared
from dbgrains.membership.member_list import TopologyChanged

if TYPE_CHECKING:
    from dbgrains.actor.event_stream import Subscription
    from dbgrains.actor.system import ActorSystem

EVENTS_MAX: Final = 200

REPEATED_S: Final = 10.0
"""An event that follows an equal one within this time only raises its count: 64 shards lose their leases together."""

TEXT_MAX: Final = 500

LEFT_SILENTLY: Final = "without a word: its process ended, or was cut off"
"""Text of `left` for a member that was lost."""


class EventLog:
    """The latest events of one process, in all its incarnations."""

    def __init__(self, system: ActorSystem, has_announced_leaving: Callable[[str], bool]) -> None:
        """`has_announced_leaving` tells of a member whether it said that it leaves."""
        self._system = system
        self._has_announced_leaving = has_announced_leaving
        self._events: deque[EventRow] = deque(maxlen=EVENTS_MAX)
        self._numbers = count(1)
        self._member_id = ""
        self._subscriptions: list[Subscription[Any]] = []

    def joined(self, member_id: str, members: int) -> None:
        """Note that the process has joined. The first call begins to listen."""
        what = "joined again" if self._member_id else "joined"
        self._member_id = member_id
        self._note(what, member_id, "the first member" if members == 1 else f"one of {members} members")
        if not self._subscriptions:
            handlers: list[tuple[type, Callable[[Any], None]]] = [
                (TopologyChanged, self._topology_changed),
                (MemberBlocked, lambda event: self._note("blocked", event.member_id, event.reason)),
                (MemberCleared, lambda event: self._note("unblocked", event.member_id, f"by {event.by}")),
                (LoopStalled, self._loop_stalled),
                (MemberNotice, lambda event: self._note(event.what, self._member_id, event.text)),
            ]
            stream = self._system.event_stream
            self._subscriptions = [stream.subscribe(event, handler) for event, handler in handlers]

    def close(self) -> None:
        for subscription in self._subscriptions:
            subscription.unsubscribe()

    def after(self, number: int) -> list[EventRow]:
        """Return the events with larger numbers, the oldest first."""
        return [event for event in self._events if event.number > number]

    def _topology_changed(self, change: TopologyChanged) -> None:
        for member in change.joined:
            if member.id != self._member_id:
                self._note("joined", member.id, f"at {member.address}")
        for member in change.left:
            self._note("left", member.id, "" if self._has_announced_leaving(member.id) else LEFT_SILENTLY)

    def _loop_stalled(self, event: LoopStalled) -> None:
        place = f" in {event.kind}/{event.identity}" if event.kind else ""
        self._note("event loop stalled", self._member_id, f"{event.for_s:.1f} s{place}")

    def _note(self, what: str, about: str, text: str = "") -> None:
        event = EventRow(next(self._numbers), self._system.clock.wall(), what, about, text[:TEXT_MAX])
        last = self._events[-1] if self._events else None
        is_repeated = last is not None and (last.what, last.about, last.text) == (what, about, event.text)
        if is_repeated and last is not None and event.at - last.at < REPEATED_S:
            self._events.pop()
            event = msgspec.structs.replace(event, times=last.times + 1)
        self._events.append(event)
