"""PublishKeys: finds the earlier publish with an idempotency key, in a cache or in a persistent topic's store."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Collection
from hashlib import blake2b
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from dbgrains.model.headers import DIGEST_HEADER, IDEMPOTENCY_HEADER
from dbgrains.pubsub.codec import read_stored_keys
from dbgrains.pubsub.message_log import MessageLog
from dbgrains.pubsub.rules import Position

if TYPE_CHECKING:
    from dbgrains.actor.process import Headers

KEYS_MAX: Final = 10_000
KEY_BYTES: Final = 16


class KeyedPublish(NamedTuple):
    key: bytes
    """The digest of the key, followed by that of the messages if they have one."""
    first: Position
    length: int
    at_ms: int


def key_of(headers: Headers) -> bytes:
    """The `KeyedPublish.key` of a request. Empty if it has no idempotency key."""
    if not headers.get(IDEMPOTENCY_HEADER):
        return b""
    texts = filter(None, (headers[IDEMPOTENCY_HEADER], headers.get(DIGEST_HEADER)))
    return b"".join(blake2b(text.encode(), digest_size=KEY_BYTES).digest() for text in texts)


class PublishKeys:
    """Keys are stored with their messages. The newest `KEYS_MAX` are cached."""

    def __init__(self, topic: str, store: MessageLog) -> None:
        self._topic, self._store = topic, store
        self._keys: OrderedDict[bytes, KeyedPublish] = OrderedDict()
        self._complete_since_ms = inf
        """`_keys` has every key that was stored at or after this time."""

    def cached(self, key: bytes) -> KeyedPublish | None:
        return self._keys.get(key[:KEY_BYTES])

    async def scan(self, after: Position, bytes_max: int, skipped: int = 0) -> AsyncIterator[KeyedPublish]:
        """The stored keys after a position, without those of the messages up to `skipped`."""
        while batches := await self._store.read(
            self._topic, Position(after.epoch, max(after.sequence, skipped)), bytes_max
        ):
            for batch in [one for one in batches if one.last.sequence > skipped]:
                before = batch.last.sequence - batch.count
                for key in read_stored_keys(batch.data) if isinstance(batch.data, bytes) else batch.keys:
                    first = Position(batch.last.epoch, before + 1 + key.offset)
                    yield KeyedPublish(key.digest, first, key.length, batch.at_ms)
            after = batches[-1].last

    def remember(self, publish: KeyedPublish) -> None:
        self._keys[publish.key[:KEY_BYTES]] = publish
        self._keys.move_to_end(publish.key[:KEY_BYTES])
        if len(self._keys) > KEYS_MAX:
            _, evicted = self._keys.popitem(last=False)
            self._complete_since_ms = max(self._complete_since_ms, evicted.at_ms + 1)

    async def find(self, wanted: Collection[bytes], since_ms: int, bytes_max: int) -> dict[bytes, KeyedPublish]:
        """Find the `wanted` keys among the publishes that were stored at or after `since_ms`.

        The cache has every key from `_complete_since_ms` on, so for that period it also proves that a key is absent.
        An earlier start needs a scan of the store, which then extends that period for the next retries.
        """
        if since_ms >= self._complete_since_ms:
            return {key: one for key in wanted if (one := self._keys.get(key)) and one.at_ms >= since_ms}
        found: dict[bytes, KeyedPublish] = {}
        newest = deque[KeyedPublish](maxlen=KEYS_MAX)
        async for one in self.scan(await self._store.find(self._topic, since_ms), bytes_max):
            newest.append(one)
            if (key := one.key[:KEY_BYTES]) in wanted:
                found[key] = one
        if len(newest) < KEYS_MAX:  # `newest` has dropped none, so it has every key since `since_ms`
            self._complete_since_ms = since_ms
            for one in newest:
                self.remember(one)
        return found
