"""The base class of mailboxes that wrap another mailbox.

Wrappers can be nested in either order: `batching(50, observed(statistics, bounded(1000)))` counts messages, and
`observed(statistics, batching(50))` counts batches.
"""

from collections.abc import Callable, Iterator

from dbgrains.actor.mailbox import Mailbox, Queued
lazy from dbgrains.actor.mailbox.backpressure import WaitingLine


class MailboxWrapper(Mailbox):
    """Delegates every method to the inner mailbox."""

    __slots__ = ("inner", "overflow")

    def __init__(self, inner: Mailbox) -> None:
        # No `super().__init__()`: a wrapper has no queue of its own.
        self.inner = inner
        self.overflow = inner.overflow

    def push(self, item: Queued) -> Queued | None:
        return self.inner.push(item)

    def force(self, item: Queued) -> None:
        self.inner.force(item)

    def push_front(self, item: Queued) -> None:
        self.inner.push_front(item)

    def pop(self) -> Queued | None:
        return self.inner.pop()

    @property
    def is_full(self) -> bool:
        return self.inner.is_full

    @property
    def is_poisoned(self) -> bool:
        return self.inner.is_poisoned

    @property
    def line(self) -> WaitingLine[Queued] | None:
        return self.inner.line

    def open_line(self, line: WaitingLine[Queued]) -> None:
        self.inner.open_line(line)

    def waits(self, item: Queued) -> None:
        self.inner.waits(item)

    def gave_up(self, item: Queued) -> None:
        self.inner.gave_up(item)

    def drain(self) -> list[Queued]:
        return self.inner.drain()

    def take(self, chosen: Callable[[Queued], bool]) -> list[Queued]:
        return self.inner.take(chosen)

    def drop(self, chosen: Callable[[Queued], bool]) -> list[Queued]:
        return []  # wrappers must see every message that leaves

    def __iter__(self) -> Iterator[Queued]:
        return iter(self.inner)

    def __len__(self) -> int:
        return len(self.inner)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.inner!r})"
