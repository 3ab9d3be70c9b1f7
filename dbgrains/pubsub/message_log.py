"""MessageLog: what a database does for the messages that topics keep, and a log in memory.

A topic writes its messages in batches, each under the position of its last message. The numbers have no holes, and go
on from one activation of the topic to the next, each of which writes under a larger epoch. So a position is never
given to two messages, even if the log was lost, or its end.

Only the present activation of a topic may change its log: every change names the epoch under which the topic has opened
its list of subscribers (`subscriber_store`), and is refused after the topic was opened again.

The log also has the positions of the subscribers, so that the next activation of the topic goes on from there.
`dbgrains.testing.conformance.message_log` checks a log of your own.
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple, Protocol, runtime_checkable

from dbgrains.pubsub.messages import PublishKey
from dbgrains.pubsub.rules import Position


class Changed(Enum):
    """Outcome of a change of what a topic has stored."""

    DONE = "done"
    FENCED = "fenced"
    """The topic was opened again since: nothing was written."""

    LOST = "lost"
    """The store does not know the topic any more: nothing was written."""


@dataclass(frozen=True, slots=True)
class StoredBatch:
    """Messages that were written together."""

    last: Position
    """The position of the last one."""

    count: int
    at_ms: int
    """The moment at which the topic has accepted them, in ms since 1970. It never falls from one batch to the next."""

    data: Any
    """The messages, encoded: bytes. A process that opens no port encodes nothing, and has its own form of them."""

    keys: Sequence[PublishKey] = ()
    """The idempotency keys of messages that are not encoded. Those of others are a part of `data`."""


class LogSummary(NamedTuple):
    """The messages of a topic that are kept, as figures."""

    first: int
    """The number of the oldest message."""

    last: Position
    at_ms: int
    """The moment of the last batch."""

    size_bytes: int
    """Of a long log it may be an estimate."""


class MessageLog(Protocol):
    """The kept messages of all topics of a cluster. All methods raise StorageErrors."""

    async def append(self, topic: str, epoch: int, batch: StoredBatch, keep_s: float) -> Changed:
        """Add a batch, if `epoch` is the current one. To do it twice is to do it once.

        All batches of a log to which nothing is added for `keep_s` may be forgotten. While it has positions of
        subscribers, these and its end must stay: they tell what each subscriber has lost.
        """

    async def trim(self, topic: str, epoch: int, before_ms: int, bytes_max: int) -> bool:
        """Remove batches from before that moment, and the oldest ones of a log that is too large, if `epoch` is the
        current one. The last batch stays. Returns whether there may be more to remove."""

    async def read(self, topic: str, after: Position, bytes_max: int) -> Sequence[StoredBatch]:
        """The batches that follow a position, oldest first: one if there is any, and more as long as all are within
        `bytes_max`. Of the first one some messages may be older."""

    async def find(self, topic: str, at_ms: int) -> Position:
        """The position that the batches from this moment on follow; `Position(0, 0)` if that is the whole log."""

    async def look(self, topic: str) -> LogSummary | None:
        """None: nothing is known of the log. If all batches were forgotten, `first` is the number after `last`."""

    async def note_active(self, topic: str, is_active: bool) -> None:
        """Note that a topic has begun, or that it has ended and left nothing to do. One whose member was lost in
        between must begin again."""

    async def active(self) -> Sequence[str]:
        """The topics that have begun and not ended in this way."""

    async def positions(self, topic: str) -> Mapping[str, Position]:
        """The last message that each subscriber has handled, by the key of its subscription."""

    async def move(self, topic: str, epoch: int, positions: Mapping[str, Position | None], keep_s: float) -> Changed:
        """Write some of these positions, if `epoch` is the current one. None: forget it. `keep_s` as for `append`.

        Without any positions it says that the batches must stay for `keep_s` from now on.
        """


@runtime_checkable
class KeepsMessages(Protocol):
    """A SubscriberStore with a log beside its lists."""

    @property
    def log(self) -> MessageLog: ...


def log_of(store: object) -> MessageLog:
    """The log of a store that `Topics` has checked."""
    assert isinstance(store, KeepsMessages)
    return store.log


@dataclass(slots=True)
class _Log:
    batches: deque[StoredBatch] = field(default_factory=deque)
    positions: dict[str, Position] = field(default_factory=dict)
    size_bytes: int = 0


class MemoryMessageLog:
    """Logs in this process, which end with it. `check` tells whether a topic is open under an epoch."""

    def __init__(self, check: Callable[[str, int], Changed]) -> None:
        self._check = check
        self._logs: dict[str, _Log] = {}
        self._active: dict[str, None] = {}

    async def append(self, topic: str, epoch: int, batch: StoredBatch, keep_s: float) -> Changed:
        await asyncio.sleep(0)  # as a database round trip does, so that a test sees the same races
        changed = self._check(topic, epoch)
        if changed is Changed.DONE:
            log = self._logs.setdefault(topic, _Log())
            if not log.batches or log.batches[-1].last < batch.last:
                log.batches.append(batch)
                log.size_bytes += _size(batch)
        return changed

    async def trim(self, topic: str, epoch: int, before_ms: int, bytes_max: int) -> bool:
        log = self._logs.get(topic)
        if log is not None and self._check(topic, epoch) is Changed.DONE:
            while len(log.batches) > 1 and (log.batches[0].at_ms < before_ms or log.size_bytes > bytes_max):
                log.size_bytes -= _size(log.batches.popleft())
        return False

    async def read(self, topic: str, after: Position, bytes_max: int) -> Sequence[StoredBatch]:
        found: list[StoredBatch] = []
        size = 0
        for batch in self._batches(topic):
            if batch.last > after:
                size += _size(batch)
                if found and size > bytes_max:
                    break
                found.append(batch)
        return found

    async def find(self, topic: str, at_ms: int) -> Position:
        return max((batch.last for batch in self._batches(topic) if batch.at_ms < at_ms), default=Position(0, 0))

    async def look(self, topic: str) -> LogSummary | None:
        batches = self._batches(topic)
        if not batches:
            return None
        first, last = batches[0], batches[-1]
        return LogSummary(first.last.sequence - first.count + 1, last.last, last.at_ms, self._logs[topic].size_bytes)

    async def note_active(self, topic: str, is_active: bool) -> None:
        if is_active:
            self._active[topic] = None
        else:
            self._active.pop(topic, None)

    async def active(self) -> Sequence[str]:
        return list(self._active)

    async def positions(self, topic: str) -> Mapping[str, Position]:
        return dict(self._logs.get(topic, _Log()).positions)

    async def move(self, topic: str, epoch: int, positions: Mapping[str, Position | None], keep_s: float) -> Changed:
        await asyncio.sleep(0)  # as a database round trip does, so that a test sees the same races
        changed = self._check(topic, epoch)
        if changed is Changed.DONE:
            known = self._logs.setdefault(topic, _Log()).positions
            for key, position in positions.items():
                if position is None:
                    known.pop(key, None)
                else:
                    known[key] = position
        return changed

    def forget(self, topic: str) -> None:
        """Lose a log, as a database that was flushed does."""
        self._logs.pop(topic, None)

    def _batches(self, topic: str) -> deque[StoredBatch]:
        return self._logs.get(topic, _Log()).batches

    def __repr__(self) -> str:
        return f"MemoryMessageLog({len(self._logs)} topics)"


def _size(batch: StoredBatch) -> int:
    """Messages that are not encoded count with the size of their objects, without the objects that these refer to."""
    data = batch.data
    return len(data) if isinstance(data, bytes) else sum(map(sys.getsizeof, data.messages(None)))
