"""The gates that limit calls in flight. No I/O."""

from math import inf
from typing import Final, override

from dbgrains.jobs.queue.tickets import Gate, Ticket

FEW: Final = 4
"""The calls that a sender or group may have in flight although its kind is busy."""

WINDOW_MIN: Final = 2
WINDOW_FIRST: Final = 16
WINDOW_MAX: Final = 64
QUICK_S: Final = 1.0
"""A receiver gets as many calls at a time as it answers within about this time."""

DEADLINE_STEPS: Final = 4096
"""The deadlines in a mailbox are this fraction of the timeout apart: 73 ms by default."""


class Slots(Gate):
    """Limits the calls in flight of a kind, a group, a sender or a line. The end of a call returns its permit.

    Each is a *part* of the one before, its `parent`. Once that is *busy*, a part gets only a `few` calls. So calls that
    hang can make a parent busy, but the rest of its slots is left to the parts that have no such calls.
    """

    __slots__ = ("busy_at", "calls", "few", "key", "parent", "parts", "throttled")

    def __init__(self, key: object, parent: Slots | None, limit: int, *, busy_at: float, few: int = FEW) -> None:
        self.key, self.parent, self.permits, self.busy_at, self.few = key, parent, limit, busy_at, few
        self.parked = self.woken = None
        self.calls = self.parts = 0
        self.throttled: dict[Slots, None] | None = None
        """The parts that wait while this is busy, oldest first."""

    @override
    def free_for(self, ticket: Ticket, now: float) -> int:
        if (parent := self.parent) is not None and parent.calls >= parent.busy_at:
            return min(self.permits, self.few - self.calls)
        return self.permits

    @override
    def on_empty(self) -> None:
        if (parent := self.parent) is not None and parent.calls >= parent.busy_at:
            parent.throttled = parent.throttled or {}
            parent.throttled[self] = None


class Mailbox(Gate):
    """Limits the calls in flight to one receiver, from all its senders.

    Calls in a mailbox take slots, and can no longer be cancelled or take turns. So a slow receiver gets few of them.

    A call that times out there is dropped, and a later one could overtake it. So each gets an earlier deadline than the
    one before. When those have used up half of the timeout, the mailbox gets no further call until it is empty.
    """

    __slots__ = ("_deadline", "_left_at", "_timeout_s", "calls", "key", "lines")

    def __init__(self, key: object, timeout_s: float | None) -> None:
        """`timeout_s` is None if the calls need no order."""
        self.key, self._timeout_s, self._deadline, self._left_at = key, timeout_s, 0.0, -inf
        self.permits = WINDOW_FIRST
        """The window: the calls that it may have in flight, if they adapt to its speed."""
        self.parked = self.woken = None
        self.calls = self.lines = 0

    @override
    def free_for(self, ticket: Ticket, now: float) -> int:
        if self.calls and self._timeout_s is not None and self._deadline - now < self._timeout_s / 2:
            return 0
        limits = ticket.limits
        return (self.permits if limits.adapts else limits.receiver_max) - self.calls

    def enter(self, now: float) -> float | None:
        """Count a call, and return its deadline."""
        self.calls += 1
        if (timeout_s := self._timeout_s) is None:
            return None
        self._deadline = now + timeout_s if self.calls == 1 else self._deadline - timeout_s / DEADLINE_STEPS
        return self._deadline

    def leave(self, sent_at: float, now: float) -> None:
        """Adapt the window to the receiver's time per call. The wait behind the previous call is not part of that."""
        self.calls -= 1
        is_quick = (now - max(sent_at, self._left_at)) * self.permits < QUICK_S
        self.permits = min(WINDOW_MAX, self.permits + 1) if is_quick else max(WINDOW_MIN, self.permits // 2)
        self._left_at = now
