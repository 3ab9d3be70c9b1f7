"""Mailboxes: queues of user messages that wait while their actor is busy.

An actor gets a mailbox when the first message has to wait, and drops it when the mailbox is empty again. So a million
idle actors have no queues. System messages are not kept here: they always fit, and the cell runs them first.

`props.with_mailbox(bounded(100, Overflow.DROP_OLDEST))` chooses a mailbox, and what it does when it is full.
`props.with_mailbox(factory, always=True)` is for mailboxes that must see every message: the actor then keeps its
mailbox, and no message goes past it. A `SeesAll` factory (statistics, batching) needs no `always=True`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dbgrains.actor.fence import with_header
from dbgrains.actor.messages import PoisonPill
from dbgrains.actor.process import Headers, Sender
from dbgrains.config import check_count

if TYPE_CHECKING:
    from dbgrains.actor.mailbox.backpressure import WaitingLine

NO_HEADERS: Final[Headers] = MappingProxyType({})

Queued: TypeAlias = tuple[object, Sender, Headers | None, float | None]
"""Item of a mailbox: (message, sender, headers, deadline). A plain tuple, because one is made per message."""


class Envelope(NamedTuple):
    """User message with sender, headers and deadline. Sender middleware may replace it. It is a `Queued`."""

    message: object
    sender: Sender = None
    headers: Headers | None = None
    deadline: float | None = None

    def with_header(self, key: str, value: str) -> Envelope:
        return self._replace(headers=with_header(self.headers, key, value))


class Overflow(Enum):
    """Policy for a message that arrives when the mailbox is full."""

    ERROR = "error"
    """Refuse the message: its sender gets OverloadedError."""

    DROP_NEWEST = "drop_newest"
    """Make the message a dead letter. Its sender is told no more than for any dead letter."""

    DROP_OLDEST = "drop_oldest"
    """Take the message, and make the one that has waited longest a dead letter."""

    WAIT = "wait"
    """Let requests, and `send_wait`, wait for room in order until their deadlines (see `waiting_line`).

    A plain send becomes a dead letter, unless the actor sends it to itself. `send_wait` also waits through sender
    middleware, and through a router that chooses one actor of this process.
    """


class Mailbox:
    """Unbounded queue, first in first out. Base class of all mailboxes."""

    __slots__ = ("_queue",)

    overflow: Overflow = Overflow.ERROR

    def __init__(self) -> None:
        self._queue: deque[Queued] = deque()

    def push(self, item: Queued) -> Queued | None:
        """Add `item`. Returns the item for which there was no room: `item` itself, or an older one."""
        self._queue.append(item)
        return None

    def force(self, item: Queued) -> None:
        """Add `item` even if the mailbox is full: a PoisonPill must not get lost."""
        self._queue.append(item)

    def push_front(self, item: Queued) -> None:
        """Put back an item that was taken out but not run. Always fits."""
        self._queue.appendleft(item)

    def pop(self) -> Queued | None:
        """Take out the item to run next; None if there is none."""
        return self._queue.popleft() if self._queue else None

    @property
    def is_full(self) -> bool:
        return False

    @property
    def is_poisoned(self) -> bool:
        return any(type(item[0]) is PoisonPill for item in (*self._queue, *(self.line or ())))

    @property
    def line(self) -> WaitingLine[Queued] | None:
        """The messages that wait for room; None until the first has to."""
        return None

    def open_line(self, line: WaitingLine[Queued]) -> None:
        """Take messages from `line` from now on, when there is room. Only for `Overflow.WAIT`."""
        raise NotImplementedError

    def waits(self, item: Queued) -> None:
        """Called when `item` is added to the line, and `push` was not asked before."""

    def gave_up(self, item: Queued) -> None:
        """Called when `item` has left the line without getting room."""

    def drain(self) -> list[Queued]:
        """Take all items out, because the actor has stopped."""
        taken = []
        while (item := self.pop()) is not None:
            taken.append(item)
        return taken

    def take(self, chosen: Callable[[Queued], bool]) -> list[Queued]:
        """Take out the items for which `chosen` is true. The rest keeps its order."""
        taken: list[Queued] = []
        left: list[Queued] = []
        for item in self.drain():
            (taken if chosen(item) else left).append(item)
        for item in reversed(left):
            self.push_front(item)
        return taken

    def drop(self, chosen: Callable[[Queued], bool]) -> list[Queued]:
        """Take out the items for which `chosen` is true, and give their room to those that wait for some."""
        queue = self._queue
        taken = [item for item in queue if chosen(item)]
        if taken:
            gone = set(map(id, taken))
            left = [item for item in queue if id(item) not in gone]
            queue.clear()
            queue.extend(left)
        return taken

    def __iter__(self) -> Iterator[Queued]:
        return iter(self._queue)

    def __len__(self) -> int:
        return len(self._queue)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({len(self)})"


class BoundedMailbox(Mailbox):
    """Mailbox for at most `capacity` messages, with a policy for more."""

    __slots__ = ("capacity", "overflow")

    def __init__(self, capacity: int, overflow: Overflow = Overflow.ERROR) -> None:
        super().__init__()
        self.capacity = capacity
        self.overflow = overflow

    def push(self, item: Queued) -> Queued | None:
        queue = self._queue
        if len(queue) < self.capacity:
            queue.append(item)
            return None
        if self.overflow is Overflow.DROP_OLDEST and not isinstance(queue[0][0], PoisonPill):
            oldest = queue.popleft()
            queue.append(item)
            return oldest
        return item

    @property
    def is_full(self) -> bool:
        return len(self._queue) >= self.capacity

    def __repr__(self) -> str:
        return f"{type(self).__name__}({len(self)}/{self.capacity}, {self.overflow.value})"


class WaitingMailbox(BoundedMailbox):
    """Bounded mailbox that takes the next message from its line when there is room."""

    __slots__ = ("_line",)

    def __init__(self, capacity: int) -> None:
        super().__init__(capacity, Overflow.WAIT)
        self._line: WaitingLine[Queued] | None = None

    def force(self, item: Queued) -> None:
        if self._line:
            self._line.force(item)  # behind the messages that wait for room
        else:
            super().force(item)

    def pop(self) -> Queued | None:
        queue = self._queue
        item = queue.popleft() if queue else None
        if self._line is not None:
            self._fill(self._line)
        return item

    def drop(self, chosen: Callable[[Queued], bool]) -> list[Queued]:
        taken = super().drop(chosen)
        if self._line is not None:
            self._fill(self._line)
        return taken

    def _fill(self, line: WaitingLine[Queued]) -> None:
        queue = self._queue
        while len(queue) < self.capacity and (waiting := line.next()) is not None:
            queue.append(waiting)

    @property
    def line(self) -> WaitingLine[Queued] | None:
        return self._line

    def open_line(self, line: WaitingLine[Queued]) -> None:
        self._line = line


MailboxFactory: TypeAlias = Callable[[], Mailbox]


@dataclass(frozen=True, slots=True)
class SeesAll:
    """Factory of mailboxes that must see every message, also messages to an idle actor."""

    factory: MailboxFactory

    def __call__(self) -> Mailbox:
        return self.factory()


def bounded(capacity: int, overflow: Overflow | str = Overflow.ERROR) -> MailboxFactory:
    """Return a factory of bounded mailboxes for `Props.with_mailbox`."""
    check_count("mailbox capacity", capacity)
    policy = Overflow(overflow)
    if policy is Overflow.WAIT:
        return lambda: WaitingMailbox(capacity)
    return lambda: BoundedMailbox(capacity, policy)
