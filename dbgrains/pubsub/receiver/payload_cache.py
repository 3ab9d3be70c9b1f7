"""PayloadCache: messages that other subscribers of this process have yet to get, so that each is received only once.

The cache holds one contiguous range of messages per topic, and the topic specifies where it starts (see `flights`).
Dropping an entry is always safe: a miss only makes the topic resend a delivery.
"""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Final

from dbgrains.pubsub.messages import Content, Deliver, KeptBatch
from dbgrains.pubsub.rules import Position
lazy from dbgrains.remote.serializer import Serializers

IDLE_S: Final = 60.0
"""The messages of a topic are dropped when no delivery has used them for this long."""

MESSAGE_OVERHEAD_BYTES: Final = 200
"""Estimated memory per message in addition to its payload. It also limits the number of tiny messages."""


@dataclass(slots=True)
class _Entry:
    epochs: tuple[int, int]
    """Of the activation that sent the messages, and of the one that accepted them."""
    batches: list[KeptBatch] = field(default_factory=list)
    used_at: float = 0.0

    def index_of(self, sequence: int) -> int:
        return bisect_left(self.batches, sequence, key=lambda batch: batch.last.sequence)

    def read(self, first: int, last: int) -> Content | None:
        if not self.batches or first < self.batches[0].first or last > self.batches[-1].last.sequence:
            return None
        batches = self.batches[self.index_of(first) : self.index_of(last) + 1]
        return Content.joined([batch.cut(first, last).content for batch in batches])


class PayloadCache:
    """One contiguous range of received messages per topic, which later deliveries can refer to instead of repeating
    them."""

    def __init__(self, bytes_max: int, serializers: Serializers | None, now: Callable[[], float]) -> None:
        self.size_bytes = 0
        self._bytes_max, self._serializers, self._now = bytes_max, serializers, now
        self._entries: OrderedDict[str, _Entry] = OrderedDict()
        """By topic, least recently used first."""

    def complete(self, deliver: Deliver) -> Deliver | None:
        """Cache the payloads that `deliver` carries, and add those that it omits. None on a cache miss.

        For example, with `sequence=8` and `cached_count=2`, messages 8 and 9 come from the cache, and `content` starts
        at 10. `cache_from` is the oldest message that the topic may still refer to.
        """
        if not deliver.cache_from:  # 0: this delivery does not use the cache
            return deliver
        epochs = (deliver.epoch, deliver.kept_epoch)  # in other epochs, the same numbers may mean other messages
        content, carried_from = deliver.content, deliver.sequence + deliver.cached_count
        entry = self._entries.setdefault(deliver.topic, _Entry(epochs))
        self._entries.move_to_end(deliver.topic)
        entry.used_at = self._now()
        # Read first, because the changes below may drop these messages.
        omitted = entry.read(deliver.sequence, carried_from - 1) if deliver.cached_count else None
        if deliver.cached_count and (omitted is None or entry.epochs != epochs):
            return None
        if content:
            last = Position(deliver.epoch, carried_from + len(content) - 1)
            self._append(entry, epochs, KeptBatch(last, 0, content))
        self._drop(entry, entry.index_of(deliver.cache_from))
        self.trim()
        if omitted is None:
            return deliver
        return replace(deliver, content=Content.joined([omitted, content]) if content else omitted)

    def _append(self, entry: _Entry, epochs: tuple[int, int], batch: KeptBatch) -> None:
        """Add a batch to the cached range. That must stay contiguous, so a batch that does not follow replaces it."""
        if entry.epochs != epochs or (entry.batches and entry.batches[-1].last.sequence + 1 != batch.first):
            self._drop(entry, len(entry.batches))
            entry.epochs = epochs
        batch.content.messages(self._serializers)  # decode once, for all slices
        entry.batches.append(batch)
        self.size_bytes += _size_of(batch)

    def trim(self) -> None:
        """Drop idle topics, and the oldest messages of the least recently used topics while the cache is too large."""
        while self._entries:
            topic, entry = next(iter(self._entries.items()))
            if not entry.batches or entry.used_at < self._now() - IDLE_S:
                self._drop(entry, len(entry.batches))
                del self._entries[topic]
            elif self.size_bytes > self._bytes_max:
                self._drop(entry, 1)
            else:
                return

    def _drop(self, entry: _Entry, count: int) -> None:
        self.size_bytes -= sum(map(_size_of, entry.batches[:count]))
        del entry.batches[:count]


def _size_of(batch: KeptBatch) -> int:
    return batch.content.size_bytes + MESSAGE_OVERHEAD_BYTES * len(batch.content)
