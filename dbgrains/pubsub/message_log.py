"""MessageLog: the storage interface of persistent topics, and an in-memory implementation.

A topic writes its messages in batches, each under the position of its last message. Sequence numbers have no holes and
continue across activations, each of which writes under a larger epoch. So a position is never reused, even if the
database loses the log or its end.

Writes are fenced: each names the epoch under which the topic opened its list of subscribers (`subscriber_store`), and
is rejected if the topic was opened again since.

The log also stores the subscribers' cursors, and an index from idempotency keys to their batches.
`dbgrains.testing.conformance.message_log` tests a custom log.
"""

import asyncio
import sys
from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Final, NamedTuple, Protocol, runtime_checkable

from dbgrains.pubsub.messages import PublishKey
from dbgrains.pubsub.rules import Position

KEY_KEEP_S: Final = 86_400
"""The longest time for which a log must index a key."""


class Changed(Enum):
    """Outcome of a fenced write."""

    DONE = "done"
    FENCED = "fenced"
    """Another activation has opened the topic. Nothing was written."""

    LOST = "lost"
    """The store has lost the topic: nothing was written."""


@dataclass(frozen=True, slots=True)
class StoredBatch:
    """Messages that were written together."""

    last: Position
    """The position of the last message."""

    count: int
    at_ms: int
    """Unix timestamp in ms at which the topic accepted them. It never decreases from one batch to the next."""

    data: Any
    """The encoded messages as bytes. A `MemorySubscriberStore` in a process without connections gets an object."""

    keys: Sequence[PublishKey] = ()
    """The idempotency keys, if the messages are not encoded. Otherwise the keys are part of `data`."""

    indexed_keys: Sequence[bytes] = field(default=(), compare=False)
    """Distinct hashes, under which `find_keys` must find this batch. `read` need not return them."""


class LogSummary(NamedTuple):
    """The extent of a topic's retained messages."""

    first: int
    """The number of the oldest message."""

    last: Position
    at_ms: int
    """Timestamp of the last batch."""

    size_bytes: int
    """May be an estimate for a long log."""


class MessageLog(Protocol):
    """The retained messages of all topics of a cluster. All methods raise StorageErrors."""

    async def append(self, topic: str, epoch: int, batch: StoredBatch, keep_s: float) -> Changed:
        """Add a batch and its `indexed_keys` atomically, if `epoch` is current. Idempotent.

        All batches may expire if nothing is added for `keep_s`. While the log has cursors, these and its last position
        must remain, so that each subscriber's loss can be reported.
        """

    async def trim(self, topic: str, epoch: int, before_ms: int, bytes_max: int, keys_before_ms: int) -> bool:
        """If `epoch` is current, remove the batches before `before_ms`, and the oldest ones beyond `bytes_max`. The
        last batch remains. Returns whether there may be more to remove.

        It also removes from the index the keys of the batches that were gone, or are from before `keys_before_ms`.
        """

    async def read(self, topic: str, after: Position, bytes_max: int) -> Sequence[StoredBatch]:
        """The batches after a position, oldest first: at least one if there is any, and more within `bytes_max`.

        The first batch may also contain messages from before the position.
        """

    async def find(self, topic: str, at_ms: int) -> Position:
        """The position before the first batch at or after this timestamp; `Position(0, 0)` for the whole log."""

    async def find_keys(self, topic: str, keys: Sequence[bytes]) -> Mapping[bytes, Position]:
        """For each of the keys that is indexed, the `last` of its newest batch. That batch may be gone."""

    async def look(self, topic: str) -> LogSummary | None:
        """None if the log does not exist. If all batches have expired, `first` is the number after `last`."""

    async def note_active(self, topic: str, is_active: bool) -> None:
        """Record that a topic was activated, or deactivated with nothing left to deliver. If its member crashes in
        between, it is reactivated."""

    async def active(self) -> Sequence[str]:
        """The topics that are recorded as active."""

    async def positions(self, topic: str) -> Mapping[str, Position]:
        """The last message that each subscriber has handled, by the key of its subscription."""

    async def move(self, topic: str, epoch: int, positions: Mapping[str, Position | None], keep_s: float) -> Changed:
        """Store cursors if `epoch` is current. None deletes one. `keep_s` as for `append`.

        Without any positions, it extends the expiry of the batches to `keep_s` from now.
        """


@runtime_checkable
class KeepsMessages(Protocol):
    """A SubscriberStore that supports persistent topics."""

    @property
    def log(self) -> MessageLog: ...


def optional_log_of(store: object) -> MessageLog | None:
    return store.log if isinstance(store, KeepsMessages) else None


def log_of(store: object) -> MessageLog:
    """The log of a store that `Topics` has checked."""
    assert isinstance(store, KeepsMessages)
    return store.log


@dataclass(slots=True)
class _Log:
    batches: deque[StoredBatch] = field(default_factory=deque)
    positions: dict[str, Position] = field(default_factory=dict)
    keys: OrderedDict[bytes, StoredBatch] = field(default_factory=OrderedDict)
    size_bytes: int = 0


class MemoryMessageLog:
    """Logs in the memory of this process. `check` returns whether a topic is open under an epoch."""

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
                for key in batch.indexed_keys:
                    log.keys[key] = batch
                    log.keys.move_to_end(key)
        return changed

    async def trim(self, topic: str, epoch: int, before_ms: int, bytes_max: int, keys_before_ms: int) -> bool:
        log = self._logs.get(topic)
        if log is not None and self._check(topic, epoch) is Changed.DONE:
            while len(log.batches) > 1 and (log.batches[0].at_ms < before_ms or log.size_bytes > bytes_max):
                log.size_bytes -= _size(log.batches.popleft())
            while (oldest := next(iter(log.keys.values()), None)) is not None:
                if log.batches and oldest.last >= log.batches[0].last and oldest.at_ms >= keys_before_ms:
                    break
                log.keys.popitem(last=False)
        return False

    async def read(self, topic: str, after: Position, bytes_max: int) -> Sequence[StoredBatch]:
        found: list[StoredBatch] = []
        size, batches = 0, self._batches(topic)
        for index in range(bisect_right(batches, after, key=lambda batch: batch.last), len(batches)):
            size += _size(batches[index])
            if found and size > bytes_max:
                break
            found.append(batches[index])
        return found

    async def find(self, topic: str, at_ms: int) -> Position:
        return max((batch.last for batch in self._batches(topic) if batch.at_ms < at_ms), default=Position(0, 0))

    async def find_keys(self, topic: str, keys: Sequence[bytes]) -> Mapping[bytes, Position]:
        index = self._logs.get(topic, _Log()).keys
        return {key: index[key].last for key in keys if key in index}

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
            stored = self._logs.setdefault(topic, _Log()).positions
            for key, position in positions.items():
                if position is None:
                    stored.pop(key, None)
                else:
                    stored[key] = position
        return changed

    def forget(self, topic: str) -> None:
        """Delete a log, to simulate data loss."""
        self._logs.pop(topic, None)

    def _batches(self, topic: str) -> deque[StoredBatch]:
        return self._logs.get(topic, _Log()).batches

    def __repr__(self) -> str:
        return f"MemoryMessageLog({len(self._logs)} topics)"


def _size(batch: StoredBatch) -> int:
    """For messages that are not encoded, the shallow size of their objects."""
    data = batch.data
    return len(data) if isinstance(data, bytes) else sum(map(sys.getsizeof, data.messages(None)))
