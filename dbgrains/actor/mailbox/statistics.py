"""Mailbox hooks for counters, gauges and tests.

    props.with_mailbox(observed(statistics, bounded(1000)))

Such a mailbox sees every message. Actors without one have no overhead.
"""

from collections.abc import Callable, Sequence

from dbgrains.actor.mailbox import Mailbox, MailboxFactory, Overflow, Queued, SeesAll
from dbgrains.actor.mailbox.wrapper import MailboxWrapper
from dbgrains.actor.process import ReplyTo
from dbgrains.errors.failure_text import repr_of
from dbgrains.logs.logger import get_logger

_log = get_logger(__name__)


class MailboxStatistics:
    """Hooks of a mailbox. Override those that you need, and keep them fast, because they run for every message.

    For each actor, `posted` = `received` + `dropped` + queued messages. One object may serve many mailboxes.
    """

    def started(self) -> None:
        """Called when an actor gets its mailbox."""

    def posted(self, message: object) -> None:
        """Called when a message is posted to the actor."""

    def received(self, message: object) -> None:
        """Called when a message is popped, either for its turn or because its caller has timed out."""

    def dropped(self, message: object) -> None:
        """Called for a message that is never popped, because of an overflow or a stop."""

    def emptied(self) -> None:
        """Called when the last queued message is popped."""


class ObservedMailbox(MailboxWrapper):
    """A mailbox that calls `MailboxStatistics`. If a hook raises, the error is logged and that object is disabled."""

    __slots__ = ("_put_back_count", "_statistics")

    def __init__(self, statistics: Sequence[MailboxStatistics], inner: Mailbox) -> None:
        super().__init__(inner)
        self._statistics = tuple(statistics)
        self._put_back_count = 0
        """How many items at the front were put back by `push_front`. They were already reported as received."""
        self._notify("started")

    def push(self, item: Queued) -> Queued | None:
        """Add `item`. On overflow, return the item that was left out: `item` itself, or the dropped oldest one."""
        self._notify("posted", item[0])
        refused = self.inner.push(item)
        if refused is None:
            return None
        has_evicted_oldest = refused is not item
        if has_evicted_oldest and self._put_back_count:
            # That item was popped, reported as received, and put back by `push_front`. Each message is reported as
            # either received or dropped, never as both.
            self._put_back_count -= 1
            return refused
        enters_wait_queue = self.overflow is Overflow.WAIT and isinstance(refused[1], ReplyTo)
        if not enters_wait_queue:
            self._notify("dropped", refused[0])
        return refused

    def force(self, item: Queued) -> None:
        self._notify("posted", item[0])
        self.inner.force(item)

    def push_front(self, item: Queued) -> None:
        self._put_back_count += 1  # already counted as received; do not count it again
        self.inner.push_front(item)

    def pop(self) -> Queued | None:
        item = self.inner.pop()
        if item is None:
            return None
        if self._put_back_count:
            self._put_back_count -= 1
        else:
            self._notify("received", item[0])
            if not self.inner:
                self._notify("emptied")
        return item

    def waits(self, item: Queued) -> None:
        self._notify("posted", item[0])
        self.inner.waits(item)

    def gave_up(self, item: Queued) -> None:
        self._notify("dropped", item[0])
        self.inner.gave_up(item)

    def drain(self) -> list[Queued]:
        items = self.inner.drain()
        for item in items[self._put_back_count :]:
            self._notify("dropped", item[0])
        self._put_back_count = 0
        return items

    def take(self, chosen: Callable[[Queued], bool]) -> list[Queued]:
        already_received = self._put_back_count  # they are at the front, and must not also be reported as dropped
        position = 0

        def choose(item: Queued) -> bool:
            nonlocal position
            position += 1
            if not chosen(item):
                return False
            if position <= already_received:
                self._put_back_count -= 1
            else:
                self._notify("dropped", item[0])
            return True

        return self.inner.take(choose)

    def _notify(self, event: str, *message: object) -> None:
        for statistics in self._statistics:
            try:
                getattr(statistics, event)(*message)
            except Exception as error:  # noqa: BLE001 - user code must not fail the sender or the actor
                self._statistics = tuple(s for s in self._statistics if s is not statistics)
                _log.warning("mailbox statistics failed and were disabled", event_name=event, error=repr_of(error))


def observed(statistics: MailboxStatistics | Sequence[MailboxStatistics], inner: MailboxFactory = Mailbox) -> SeesAll:
    """Return a factory of mailboxes that call the hooks of `statistics`."""
    hooks = [statistics] if isinstance(statistics, MailboxStatistics) else list(statistics)
    return SeesAll(lambda: ObservedMailbox(hooks, inner()))
