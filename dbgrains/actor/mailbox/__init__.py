"""Mailboxes: the queues in which user messages wait while their actor is busy.

A mailbox is created when the first message has to wait, and freed when it is empty, so idle actors have no queues.
System messages bypass the mailbox.

`props.with_mailbox(bounded(100, Overflow.DROP_OLDEST))` sets a capacity and an overflow policy. With `always=True`, the
actor keeps its mailbox and no message bypasses it. `SeesAll` factories, such as `batching` and `observed`, imply that.

This file has the basic mailboxes. `backpressure.py` has the wait queue for `Overflow.WAIT`, and `batching.py` and
`statistics.py` wrap other mailboxes.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple

from dbgrains.actor.fence import with_header
from dbgrains.actor.messages import PoisonPill
from dbgrains.actor.process import Headers, Sender
from dbgrains.config import check_count
lazy from dbgrains.actor.mailbox.backpressure import WaitingLine

NO_HEADERS: Final[Headers] = frozendict()

type Queued = tuple[object, Sender, Headers | None, float | None]
"""A mailbox item: (message, sender, headers, deadline). A plain tuple, because every queued message needs one."""


class Envelope(NamedTuple):
    """A user message with its sender, headers and deadline. Sender middleware may replace it."""

    message: object
    sender: Sender = None
    headers: Headers | None = None
    deadline: float | None = None

    def with_header(self, key: str, value: str) -> Envelope:
        return self._replace(headers=with_header(self.headers, key, value))


class Overflow(Enum):
    """What happens to a message that arrives at a full mailbox."""

    ERROR = "error"
    """Reject the message. Its sender gets `OverloadedError`."""

    DROP_NEWEST = "drop_newest"
    """Turn the new message into a dead letter."""

    DROP_OLDEST = "drop_oldest"
    """Accept the new message, and turn the oldest one into a dead letter."""

    WAIT = "wait"
    """Apply backpressure: requests and `send_wait` wait in order for capacity, until their deadlines.

    A plain send becomes a dead letter, unless the actor sends it to itself. `send_wait` also waits through sender
    middleware, and through a router that chooses one local actor.
    """


class Mailbox:
    """An unbounded FIFO queue, and the base class of all mailboxes."""

    __slots__ = ("_arrivals", "_queue")

    overflow: Overflow = Overflow.ERROR

    def __init__(self) -> None:
        self._queue: deque[Queued] = deque()
        self._arrivals: dict[tuple[int, float], float] | None = None
        """When the calls that wait behind topic messages have arrived: see `pubsub/receiver/overtaking`."""

    def push(self, item: Queued) -> Queued | None:
        """Add `item`. On overflow, return the item that was left out: `item` itself or an older one."""
        self._queue.append(item)
        return None

    def force(self, item: Queued) -> None:
        """Add `item` even if the mailbox is full. A PoisonPill must not be lost."""
        self._queue.append(item)

    def push_front(self, item: Queued) -> None:
        """Put back an item that was popped but not run. This ignores the capacity."""
        self._queue.appendleft(item)

    def pop(self) -> Queued | None:
        """Remove and return the next item, or None."""
        return self._queue.popleft() if self._queue else None

    @property
    def is_full(self) -> bool:
        return False

    @property
    def is_poisoned(self) -> bool:
        return any(type(item[0]) is PoisonPill for item in (*self._queue, *(self.line or ())))

    @property
    def line(self) -> WaitingLine[Queued] | None:
        """The wait queue of messages that found the mailbox full. None until it is needed."""
        return None

    def open_line(self, line: WaitingLine[Queued]) -> None:
        """Refill the mailbox from `line` from now on. Only for `Overflow.WAIT`."""
        raise NotImplementedError

    def waits(self, item: Queued) -> None:
        """Called when `item` enters the wait queue without a prior `push`."""

    def gave_up(self, item: Queued) -> None:
        """Called when `item` leaves the wait queue without entering the mailbox."""

    def drain(self) -> list[Queued]:
        """Remove and return all items."""
        taken = []
        while (item := self.pop()) is not None:
            taken.append(item)
        return taken

    def take(self, chosen: Callable[[Queued], bool]) -> list[Queued]:
        """Remove and return the items that match `chosen`. The others keep their order."""
        taken: list[Queued] = []
        left: list[Queued] = []
        for item in self.drain():
            if chosen(item):
                taken.append(item)
            else:
                left.append(item)
        for item in reversed(left):
            self.push_front(item)
        return taken

    def drop(self, chosen: Callable[[Queued], bool]) -> list[Queued]:
        """Remove and return the queued items that match `chosen`, and refill the mailbox from its wait queue."""
        queue = self._queue
        taken = [item for item in queue if chosen(item)]
        if taken:
            gone = set(map(id, taken))
            left = [item for item in queue if id(item) not in gone]
            queue.clear()
            queue.extend(left)
        return taken

    def _move_back(self, chosen: Callable[[Queued], bool]) -> None:
        """Move the items that match `chosen` behind the others. Both groups keep their order."""
        self._queue = deque(sorted(self._queue, key=chosen))

    def __iter__(self) -> Iterator[Queued]:
        return iter(self._queue)

    def __len__(self) -> int:
        return len(self._queue)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({len(self)})"


class BoundedMailbox(Mailbox):
    """A mailbox with a capacity and an overflow policy."""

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
    """A bounded mailbox that refills itself from its wait queue."""

    __slots__ = ("_line",)

    def __init__(self, capacity: int) -> None:
        super().__init__(capacity, Overflow.WAIT)
        self._line: WaitingLine[Queued] | None = None

    def force(self, item: Queued) -> None:
        if self._line:
            self._line.force(item)  # keep it after the messages in the wait queue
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

    def _move_back(self, chosen: Callable[[Queued], bool]) -> None:
        """The other items also pass the `chosen` ones from the wait queue, with a capacity of their own.

        So the mailbox can hold up to twice its capacity.
        """
        queue, line = self._queue, self._line
        if line:
            free = self.capacity - sum(not chosen(item) for item in queue)
            for _ in range(min(free, line.move_back(chosen))):
                if (waiting := line.next()) is not None:
                    queue.append(waiting)
        super()._move_back(chosen)

    def _fill(self, line: WaitingLine[Queued]) -> None:
        queue = self._queue
        while len(queue) < self.capacity and (waiting := line.next()) is not None:
            queue.append(waiting)

    @property
    def line(self) -> WaitingLine[Queued] | None:
        return self._line

    def open_line(self, line: WaitingLine[Queued]) -> None:
        self._line = line


type MailboxFactory = Callable[[], Mailbox]


@dataclass(frozen=True, slots=True)
class SeesAll:
    """A factory of mailboxes that must see every message, including messages to an idle actor."""

    factory: MailboxFactory

    def __call__(self) -> Mailbox:
        return self.factory()


def bounded(capacity: int, overflow: Overflow | str = Overflow.ERROR) -> MailboxFactory:
    """Return a factory of bounded mailboxes for `Props.with_mailbox`. `overflow` applies when a mailbox is full:

    * `"error"` (default) rejects the message, and a request raises OverloadedError.
    * `"drop_newest"` and `"drop_oldest"` make that message a dead letter.
    * `"wait"` lets requests and `send_wait` wait for capacity. A `send` becomes a dead letter.
    """
    check_count("mailbox capacity", capacity)
    policy = Overflow(overflow)
    if policy is Overflow.WAIT:
        return lambda: WaitingMailbox(capacity)
    return lambda: BoundedMailbox(capacity, policy)
