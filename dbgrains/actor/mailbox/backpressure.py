"""Backpressure: wait queues for calls that find a bounded queue full.

Bounded queues are small, because their items should run soon. Callers can often wait longer than that, so a call that
finds a queue full enters its `WaitingLine`. The queue's owner takes the `next` call whenever it has capacity. A call
that is still waiting shortly before its deadline is rejected, with an error that names the full queue.

All wait queues of a process share one limit on count and bytes, `system.waiting_lines`. Beyond it, or if waiting is
disabled, calls are rejected immediately.

    line = WaitingLine(system.waiting_lines, refuse, lambda: FullQueue("the backlog of topic 'news'", "1000 messages"))
    line.add(item, until=deadline, size=len(payload))      # if the queue is full, or others are already waiting
    while has_capacity() and (item := line.next()) is not None:
        queue.append(item)

A rejection any later would reach a caller that has timed out, and must assume that the call may have run. Large
immutable arguments are encoded only when a call leaves the wait queue, so that calls can share one copy.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from typing import Final, NamedTuple

from dbgrains.config import WaitingLineConfig
from dbgrains.errors import DbgrainsError, OverloadedError, QueueTimeoutError
from dbgrains.util.clock import SWEEP_S
lazy from dbgrains.actor.system_base import SystemBase
lazy from dbgrains.actor.timer_wheel import Bucket

EARLY_SHARE: Final = 0.05

EARLY_MAX_S: Final = 0.25
"""A call is rejected this long before its deadline, or `EARLY_SHARE` of its timeout if that is shorter. The error must
reach the caller before its own timeout fires.
"""

DEAD_ENTRIES_MIN: Final = 64
"""A wait queue is compacted only when it has more dead entries than this."""


class FullQueue(NamedTuple):
    """A description of a full queue, for error messages."""

    name: str
    content: str
    """For example, `1000 messages`."""

    advice: str = "Increase the timeout of these calls, or send fewer concurrently"


class WaitingLine[Item]:
    """The wait queue in front of one bounded queue."""

    __slots__ = ("_count", "_describe", "_entries", "_lines", "_on_rejected", "_waits_until")

    def __init__(
        self,
        lines: WaitingLines,
        on_rejected: Callable[[Item, OverloadedError], None],
        describe: Callable[[], FullQueue],
        waits_until: Callable[[Item], float | None] = lambda _: None,
    ) -> None:
        """`on_rejected` reports an error to an item's caller, and must not raise.

        `waits_until` returns an item's current deadline, if that can be extended while the item waits.
        """
        self._lines = lines
        self._on_rejected = on_rejected
        self._describe = describe
        self._waits_until = waits_until
        self._entries: deque[WaitEntry[Item]] = deque()
        """Oldest first. Removal from the middle is slow, so a call that leaves stays here as a *dead* entry."""
        self._count = 0
        """The number of live entries: those whose `line` is not None."""

    def add(
        self,
        item: Item,
        *,
        until: float | None,
        size: int = 0,
        admitted: asyncio.Future[None] | None = None,
        always_waits: bool = False,
    ) -> WaitEntry[Item]:
        """Append a call, or reject it immediately if the process-wide limit is reached.

        `until` is the caller's deadline in `system.now()` time, and `size` the number of bytes that the wait keeps in
        memory. `admitted` completes when the call moves into the bounded queue, and gets the error instead of
        `on_rejected` if the call is rejected. Cancelling it withdraws the call. `always_waits` ignores the limit, so
        the sender must limit such calls itself.
        """
        lines = self._lines
        entry = WaitEntry(self, item, size, lines.now(), admitted)
        if not always_waits and not lines.have_capacity(size):
            queue = self._describe()
            text = f"{queue.name} is full ({queue.content}){lines.describe()}; nothing was run"
            self._reject(entry, OverloadedError(text, is_final=True))
            entry.line = None
            return entry
        self._enter(entry)
        if until is not None:
            lines.watch(entry, until)
        return entry

    def force(self, item: Item) -> None:
        """Append an item regardless of the limit, and without a deadline."""
        self._enter(WaitEntry(self, item, 0, self._lines.now(), None))

    def next(self) -> Item | None:
        """Remove and return the oldest call, or None. Call this when the bounded queue has capacity."""
        while self._entries:
            entry = self._entries.popleft()
            if entry.line is None:
                continue
            self._leave(entry)
            if entry.admitted is not None:
                if entry.admitted.done():  # its caller was cancelled
                    continue
                entry.admitted.set_result(None)
            return entry.item
        return None

    def move_back(self, chosen: Callable[[Item], bool]) -> int:
        """Move the calls that match `chosen` behind the others, in their order. Returns the number of the others."""
        ahead: list[WaitEntry[Item]] = []
        behind: list[WaitEntry[Item]] = []
        for entry in self._entries:
            if entry.line is not None:
                (behind if chosen(entry.item) else ahead).append(entry)
        self._entries = deque(ahead + behind)
        return len(ahead)

    def keep_only(self, waits: Callable[[Item], bool]) -> None:
        """Remove the calls that have completed elsewhere."""
        for entry in list(self._entries):
            if entry.line is not None and not waits(entry.item):
                self._leave(entry)

    def expire(self, entry: WaitEntry[Item]) -> None:
        """Reject a call whose time is up, unless its deadline was extended while it waited."""
        until = self._waits_until(entry.item)
        if until is not None and until > entry.until:
            self._lines.watch(entry, until)
            return
        waited_s = self._lines.now() - entry.since
        self._leave(entry)
        dead_count = len(self._entries) - self._count
        if dead_count > DEAD_ENTRIES_MIN and dead_count > self._count:
            self._entries = deque(entry for entry in self._entries if entry.line is not None)
        queue = self._describe()
        self._reject(
            entry,
            QueueTimeoutError(
                f"{queue.name} was full ({queue.content}) for the {waited_s:.3g} s that this call could wait; nothing "
                f"was run. {queue.advice}",
                waited_s=waited_s,
            ),
        )

    def _reject(self, entry: WaitEntry[Item], error: OverloadedError) -> None:
        if entry.admitted is None:
            self._on_rejected(entry.item, error)
        elif not entry.admitted.done():
            entry.admitted.set_exception(error)

    def _enter(self, entry: WaitEntry[Item]) -> None:
        self._lines.count += 1
        self._lines.bytes += entry.size
        self._count += 1
        self._entries.append(entry)

    def _leave(self, entry: WaitEntry[Item]) -> None:
        entry.line = None
        self._count -= 1
        self._lines.left(entry)

    def __iter__(self) -> Iterator[Item]:
        return (entry.item for entry in self._entries if entry.line is not None)

    def __len__(self) -> int:
        return self._count


class WaitingLines:
    """The limit that all wait queues of a process share."""

    def __init__(self, system: SystemBase, config: WaitingLineConfig | None) -> None:
        self.config = config
        """None disables waiting."""
        self.count = 0
        self.bytes = 0
        self._system = system

    def have_capacity(self, size: int = 0) -> bool:
        config = self.config
        return config is not None and self.count < config.count_max and self.bytes + size <= config.bytes_max

    def describe(self) -> str:
        if self.config is None:
            return ""
        return f", and {self.count} calls with {self.bytes} bytes are already waiting (ClusterConfig.waiting_line)"

    def enter(self, size: int) -> None:
        """Count a call of `size` bytes that waits somewhere else, with its own deadline, against the limit."""
        self.count += 1
        self.bytes += size

    def leave(self, size: int) -> None:
        """Undo `enter`."""
        self.count -= 1
        self.bytes -= size

    def now(self) -> float:
        return self._system.now()

    def watch[Item](self, entry: WaitEntry[Item], until: float) -> None:
        """Put an entry on the timer wheel, so that it is rejected shortly before `until`."""
        entry.until = until
        at = rejection_time(entry.since, until) - 2 * SWEEP_S  # the timer wheel can be two ticks late
        entry.due = self._system.pending.add(entry, max(at, entry.since))

    def left[Item](self, entry: WaitEntry[Item]) -> None:
        self.count -= 1
        self.bytes -= entry.size
        entry.end_deadline()


class WaitEntry[Item]:
    """One call in a wait queue."""

    __slots__ = ("admitted", "due", "item", "line", "since", "size", "until")

    def __init__(
        self, line: WaitingLine[Item], item: Item, size: int, since: float, admitted: asyncio.Future[None] | None
    ) -> None:
        self.line: WaitingLine[Item] | None = line
        """None once the call has left the wait queue."""
        self.item = item
        self.size = size
        self.since = since
        self.until = inf
        self.admitted = admitted
        self.due: Bucket | None = None
        """The entry's bucket in the timer wheel."""

    def end_deadline(self) -> None:
        if self.due is not None:
            self.due.pop(self, None)
            self.due = None

    def expire(self) -> None:
        self.due = None
        if self.line is not None:
            self.line.expire(self)

    def fail(self, error: DbgrainsError) -> None:
        """Do nothing: at shutdown, the callers' own futures fail."""


def rejection_time(since: float, deadline: float) -> float:
    """When to reject a call that started to wait at `since`, so that the error reaches its caller in time."""
    return deadline - min(EARLY_MAX_S, EARLY_SHARE * (deadline - since))


def held_bytes(message: object) -> int:
    """The size of a waiting message's encoded arguments. Unencoded arguments still belong to the caller."""
    try:
        payload = getattr(message, "payload", None)
    except Exception:  # noqa: BLE001  from a property of a user's message
        return 0
    return len(payload) if type(payload) is bytes else 0
