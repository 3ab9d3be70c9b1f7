"""MailboxStatistics: hooks that are called for the messages in a mailbox, for counters, gauges and tests.

    props.with_mailbox(observed(statistics, bounded(1000)))

Such a mailbox counts every message. Actors without statistics pay nothing for them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from dbgrains.actor.mailbox import Mailbox, MailboxFactory, Overflow, Queued, SeesAll
from dbgrains.actor.mailbox.wrapper import MailboxWrapper
from dbgrains.actor.process import ReplyTo
from dbgrains.logger import get_logger
from dbgrains.util.failure_text import repr_of

_log = get_logger(__name__)


class MailboxStatistics:
    """Hooks of a mailbox. Override what you need, and keep it fast: every message calls them.

    For each actor, `posted` = `received` + `dropped` + messages that wait. One object may serve many mailboxes.
    """

    def started(self) -> None:
        """Called when an actor gets its mailbox."""

    def posted(self, message: object) -> None:
        """Called when a message is posted to the actor."""

    def received(self, message: object) -> None:
        """Called when a message is taken out of the mailbox: for its turn, or because its sender has given up."""

    def dropped(self, message: object) -> None:
        """Called for a message that is never taken out: no room, or the actor stopped."""

    def emptied(self) -> None:
        """Called when the last waiting message was taken out."""


class ObservedMailbox(MailboxWrapper):
    """Mailbox that calls `MailboxStatistics`. If a hook raises, its object is logged once and not called again."""

    __slots__ = ("_returned", "_statistics")

    def __init__(self, statistics: Sequence[MailboxStatistics], inner: Mailbox) -> None:
        super().__init__(inner)
        self._statistics = tuple(statistics)
        self._returned = 0
        self._tell("started")

    def push(self, item: Queued) -> Queued | None:
        self._tell("posted", item[0])
        refused = self.inner.push(item)
        if refused is not None and refused is not item and self._returned:
            self._returned -= 1  # the oldest one was counted as received before it was put back
        elif refused is not None and not (self.overflow is Overflow.WAIT and isinstance(refused[1], ReplyTo)):
            self._tell("dropped", refused[0])  # the others wait for room now
        return refused

    def force(self, item: Queued) -> None:
        self._tell("posted", item[0])
        self.inner.force(item)

    def push_front(self, item: Queued) -> None:
        self._returned += 1  # counted as received when it was taken out, and will be taken out again
        self.inner.push_front(item)

    def pop(self) -> Queued | None:
        item = self.inner.pop()
        if item is None:
            return None
        if self._returned:
            self._returned -= 1
        else:
            self._tell("received", item[0])
            if not self.inner:
                self._tell("emptied")
        return item

    def waits(self, item: Queued) -> None:
        self._tell("posted", item[0])
        self.inner.waits(item)

    def gave_up(self, item: Queued) -> None:
        self._tell("dropped", item[0])
        self.inner.gave_up(item)

    def drain(self) -> list[Queued]:
        items = self.inner.drain()
        for item in items[self._returned :]:
            self._tell("dropped", item[0])
        self._returned = 0
        return items

    def take(self, chosen: Callable[[Queued], bool]) -> list[Queued]:
        looked_at, counted = 0, self._returned

        def choose(item: Queued) -> bool:
            nonlocal looked_at
            looked_at += 1
            if not chosen(item):
                return False
            if looked_at <= counted:
                self._returned -= 1
            else:
                self._tell("dropped", item[0])
            return True

        return self.inner.take(choose)

    def _tell(self, event: str, *message: object) -> None:
        for statistics in self._statistics:
            try:
                getattr(statistics, event)(*message)
            except Exception as error:  # noqa: BLE001 - users' code, and neither sender nor actor must feel it
                self._statistics = tuple(s for s in self._statistics if s is not statistics)
                _log.warning("mailbox statistics failed and are left out", event_name=event, error=repr_of(error))


def observed(statistics: MailboxStatistics | Sequence[MailboxStatistics], inner: MailboxFactory = Mailbox) -> SeesAll:
    """Return a factory of mailboxes that call the hooks of `statistics`."""
    hooks = [statistics] if isinstance(statistics, MailboxStatistics) else list(statistics)
    return SeesAll(lambda: ObservedMailbox(hooks, inner()))
