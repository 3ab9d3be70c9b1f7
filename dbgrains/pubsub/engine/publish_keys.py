"""PublishKeys: finds the earlier publish with an idempotency key, in a cache or in a persistent topic's store.

Every key is stored in the batch that has its messages, and the newest are cached. An older key is found in one of two
ways:

* The application may retry a publish at any time, so the store indexes its keys, and each new one is looked up there.
* Producers and jobs know when they retry, and since when. Their keys cost no index entry and no lookup: a retry scans
  the log from the time of the first attempt.
"""

from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Sequence
from hashlib import blake2b
from math import inf
from typing import Final, NamedTuple

from dbgrains.core.grains.idempotency_key import sent_digests
from dbgrains.model.headers import IDEMPOTENCY_HEADER
from dbgrains.pubsub.codec import read_stored_keys
from dbgrains.pubsub.message_log import MessageLog, StoredBatch
from dbgrains.pubsub.messages import KEY_BYTES
from dbgrains.pubsub.rules import Position
lazy from dbgrains.actor.process import Headers

KEYS_MAX: Final = 10_000
LOOKUP_KEYS_MAX: Final = 1_000


class KeyedPublish(NamedTuple):
    key: bytes
    """The digest of the key, followed by those of the messages, if they have any."""
    first: Position
    length: int
    at_ms: int


def key_of(headers: Headers) -> bytes:
    """The `KeyedPublish.key` of a request. Empty if it has no idempotency key."""
    if not headers.get(IDEMPOTENCY_HEADER):
        return b""
    texts = headers[IDEMPOTENCY_HEADER], *sent_digests(headers)
    return b"".join(blake2b(text.encode(), digest_size=KEY_BYTES).digest() for text in texts)


def messages_differ(one: bytes, other: bytes) -> bool:
    """True if the digests in two `KeyedPublish.key` prove that their messages differ."""
    ours, theirs = (
        {key[start : start + KEY_BYTES] for start in range(KEY_BYTES, len(key), KEY_BYTES)} for key in (one, other)
    )
    return bool(ours and theirs) and ours.isdisjoint(theirs)


def is_of_application(key: bytes) -> bool:
    """False for the key of a producer or a job, which send no digest of their messages."""
    return len(key) > KEY_BYTES


def keys_to_index(keys: Iterable[bytes]) -> list[bytes]:
    """The `StoredBatch.indexed_keys` of the publishes with these keys."""
    return list(dict.fromkeys(key[:KEY_BYTES] for key in keys if is_of_application(key)))


def _keyed_publishes(batch: StoredBatch) -> Iterator[KeyedPublish]:
    before = batch.last.sequence - batch.count
    for key in read_stored_keys(batch.data) if isinstance(batch.data, bytes) else batch.keys:
        yield KeyedPublish(key.digest, Position(batch.last.epoch, before + 1 + key.offset), key.length, batch.at_ms)


class PublishKeys:
    """The keys of one topic. The newest `KEYS_MAX` are cached."""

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
            for batch in [batch for batch in batches if batch.last.sequence > skipped]:
                for publish in _keyed_publishes(batch):
                    yield publish
            after = batches[-1].last

    def remember(self, publish: KeyedPublish) -> None:
        self._keys[publish.key[:KEY_BYTES]] = publish
        self._keys.move_to_end(publish.key[:KEY_BYTES])
        if len(self._keys) > KEYS_MAX:
            _, evicted = self._keys.popitem(last=False)
            self._complete_since_ms = max(self._complete_since_ms, evicted.at_ms + 1)

    async def find_indexed(self, wanted: Sequence[bytes], since_ms: int) -> dict[bytes, KeyedPublish]:
        """Find the application's keys among the retained publishes that were stored after `since_ms`.

        The index only points to a batch, which decides. So a key never confirms messages that the store has lost.
        """
        positions: dict[bytes, Position] = {}
        for start in range(0, len(wanted), LOOKUP_KEYS_MAX):
            positions.update(await self._store.find_keys(self._topic, wanted[start : start + LOOKUP_KEYS_MAX]))
        found: dict[bytes, KeyedPublish] = {}
        for last in sorted(set(positions.values())):
            for batch in await self._store.read(self._topic, Position(last.epoch, last.sequence - 1), 1):
                for publish in _keyed_publishes(batch):
                    if (key := publish.key[:KEY_BYTES]) in positions and publish.at_ms > since_ms:
                        found[key] = publish
        return found

    async def find(self, wanted: Collection[bytes], since_ms: int, bytes_max: int) -> dict[bytes, KeyedPublish]:
        """Find the `wanted` keys among the publishes that were stored at or after `since_ms`.

        The cache has every key from `_complete_since_ms` on, so for that period it also proves that a key is absent.
        An earlier start needs a scan of the store, which then extends that period for the next retries.
        """
        if since_ms >= self._complete_since_ms:
            return {key: publish for key in wanted if (publish := self._keys.get(key)) and publish.at_ms >= since_ms}
        found: dict[bytes, KeyedPublish] = {}
        newest = deque[KeyedPublish](maxlen=KEYS_MAX)
        async for publish in self.scan(await self._store.find(self._topic, since_ms), bytes_max):
            newest.append(publish)
            if (key := publish.key[:KEY_BYTES]) in wanted:
                found[key] = publish
        if len(newest) < KEYS_MAX:  # `newest` has dropped none, so it has every key since `since_ms`
            self._complete_since_ms = since_ms
            for publish in newest:
                self.remember(publish)
        return found
