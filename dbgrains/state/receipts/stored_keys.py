"""StoredKeys: the idempotency keys that a grain has committed, and their expiry. `keyed_call` has what they mean.

The keys are entries of a hidden map, so an activation starts without them:

    <bucket> <hash of the key>   ->   <format> <expiry> <record>

A bucket is a time by which all its keys have expired. Keys that arrive at about the same time share one, and a stored
value lists the five or so that are live. So a lookup is one read of a few entries, and a sweep is a range deletion.
All times are milliseconds since the epoch.

A key matches the calls that were sent before its expiry. If its own call can be resent for longer, it goes into a later
bucket. The resent call still finds it there, but a new call does not.

Most keys are new, and need no read at all: only the activation can add keys, and it records each one in a `KeyFilter`.
The keys of earlier activations enter the filter a page at a time. Until all have, every lookup reads.

A reminder starts the sweep. It is a `FORGET` reminder under another name, which reaches an inactive grain without
running its code. In a cluster without reminders, each new key deletes expired ones instead.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

import msgspec

from dbgrains.interfaces.state_store import KeyRange, MapWrite, ReminderWrite, is_last_page
from dbgrains.model.headers import REMINDER_HEADER
from dbgrains.model.identity import encoded, key_form
from dbgrains.reminders.calls import FORGET
from dbgrains.reminders.rules import Plan
from dbgrains.reminders.schedule import SECOND_US
from dbgrains.reminders.slot import REMINDERS
from dbgrains.state.commit.changes import Changes
from dbgrains.util.full_database import freeing_memory

if TYPE_CHECKING:
    from dbgrains.state.session import StateSession

KEYS: Final = "dbgrains.keys"
"""The name of the map, and of the reminder that sweeps it."""

BUCKETS: Final = f"@{KEYS}"
"""The name of the value that lists the buckets."""

BUCKETS_PER_RETENTION: Final = 4

RETENTION_MAX_S: Final = 100 * 365 * 86_400
"""Keeps a retention such as `timedelta.max` within the times that a reminder can have."""

SWEEP_WRITES: Final = 5
"""Range deletions in one sweep, each of which deletes 1,000 keys. The grain serves other calls between sweeps."""

SWEEP_PAGE: Final = 32
"""A sweep deletes its last keys by name, up to this many. Unlike a range deletion, that write can join a batch."""

SWEEP_PAUSE_MS: Final = 50

LOAD_PAGE: Final = 200
"""Keys of earlier activations that one lookup adds to the filter."""

FINGERPRINT_BYTES: Final = 4

BUCKET_BYTES_MAX: Final = 4096 * FINGERPRINT_BYTES
"""Limits the memory of a busy grain, and the time of a search."""

_SWEEP_PLAN: Final = Plan(FORGET, every_us=3600 * SECOND_US, times=7 * 24).as_text()

_FORMAT: Final = b"\xc1"
"""The first byte of each entry. It is invalid as msgpack, so no entry looks like one of a map."""

_TIME_BYTES: Final = 6


class StoredKeys:
    """The idempotency keys that one grain has stored, in a hidden map. Each entry's name starts with its *bucket*: a
    timestamp, shared by many keys, after which a *sweep* may delete them all. A lookup reads one entry per bucket.
    `_filter` works like a Bloom filter, and saves that read for most new keys.

    Callers hold the write lock, and have settled any write in doubt.
    """

    __slots__ = ("_buckets", "_filter", "_is_first_read", "_reminders", "_session", "_unloaded_from")

    def __init__(self, session: StateSession, buckets: bytes = b"") -> None:
        self._session = session
        self._reminders = REMINDERS.get(session.context.system.cluster)
        self._buckets = tuple(map(int, buckets.split()))
        self._filter = KeyFilter()
        self._unloaded_from = b"" if buckets else None
        """The filter may lack the stored entries from this one on. None once it is complete."""
        self._is_first_read = True

    @property
    def is_empty(self) -> bool:
        """True if no key can match a call any more, so that a new object would behave like this one."""
        return not self._buckets

    async def find(self, key: str, age_s: float) -> bytes | None:
        """The newest record of `key`, unless it had expired when the call was sent, `age_s` ago."""
        session, hashed = self._session, _hashed(key)
        if not self._buckets_of(hashed):  # the key is certainly new
            return None
        sent_ms = self._now_ms() - _milliseconds(age_s)
        # The filter is useless until it has the keys of earlier activations, so each lookup loads a page of those. The
        # first lookup does not, because many activations get only one call.
        if self._unloaded_from is not None and not self._is_first_read:
            await self._load_page(self._unloaded_from)
        self._is_first_read = False

        unread = [_packed(bucket) + hashed for bucket in self._buckets_of(hashed) if bucket > sent_ms]
        found: list[bytes] = []
        while unread:  # the store may return only the first entries, if they are large
            page = await session.store.read(session.context, KEYS, unread)
            found += (entry.removeprefix(_FORMAT) for entry in page if entry)
            unread = unread[len(page) :]
        newest = max(found, key=_leading_time, default=None)  # an entry is its expiry time, followed by the record
        if newest is None or _leading_time(newest) <= sent_ms:
            return None
        await session.confirm_replicated()  # the caller will report success without a write of its own
        return newest[_TIME_BYTES:]

    async def absent_among(self, keys: Sequence[str]) -> set[str]:
        """The keys that are certainly not stored. It reads the entries of all of them together."""
        session, absent = self._session, set(keys)
        hashes = {key: _hashed(key) for key in keys}
        unread = [(key, _packed(one) + hashed) for key, hashed in hashes.items() for one in self._buckets_of(hashed)]
        while unread:
            page = await session.store.read(session.context, KEYS, [name for _, name in unread[:LOAD_PAGE]])
            absent -= {key for (key, _), entry in zip(unread, page, strict=False) if entry}
            unread = unread[len(page) :]
        return absent

    def _buckets_of(self, key_hash: bytes) -> Sequence[int]:
        """The buckets that may contain this key."""
        return self._filter.buckets_of(key_hash) if self._unloaded_from is None else self._buckets

    async def _load_page(self, first: bytes) -> None:
        """Add the next stored keys to the filter. Skips the rest of a full bucket."""
        page = await self._session.store.scan(self._session.context, KEYS, KeyRange(first), LOAD_PAGE)
        for entry_key, _ in page:
            self._filter.add(_leading_time(entry_key), entry_key[_TIME_BYTES:])
        if is_last_page(page, LOAD_PAGE):
            self._unloaded_from = None
            return
        last_key, _ = page[-1]
        bucket = _leading_time(last_key)
        self._unloaded_from = _packed(bucket + 1) if self._filter.is_full(bucket) else last_key + b"\0"

    def adding(self, key: str, record: bytes, retention_s: float, resends_s: float) -> Changes:
        """Return the changes that store `record` under `key`.

        New calls match the key for `retention_s`. Resends of this call can arrive for `resends_s`, so the entry lives
        for the longer of the two. If that is 60 s, it joins a bucket that may be deleted in 60 to 75 s.
        """
        now_ms, lifetime_ms = self._now_ms(), _milliseconds(max(retention_s, resends_s))
        expiry_ms = now_ms + _milliseconds(retention_s)
        # If no bucket is in this range, a new one gets the latest time, so that the following keys can share it.
        earliest_ms = now_ms + lifetime_ms
        latest_ms = earliest_ms + lifetime_ms // BUCKETS_PER_RETENTION
        unexpired = self._buckets_after(now_ms)
        bucket = next((one for one in unexpired if earliest_ms <= one <= latest_ms), latest_ms)

        hashed = _hashed(key)
        self._filter.add(bucket, hashed)  # before the write, which may be applied without a reply
        entry = {_packed(bucket) + hashed: _FORMAT + _packed(expiry_ms) + record}
        # Without reminders there is no sweep, so this write deletes expired keys itself.
        drops_before = _packed(now_ms) if self._reminders is None else None
        changes = Changes(maps={KEYS: MapWrite(entry, drops_before)})
        if bucket not in unexpired:
            all_buckets = [*self._buckets, bucket]  # with the expired ones, which still need their sweep
            self._filter.retain(all_buckets)  # drops the buckets of earlier writes that have failed
            changes.add(self._storing_bucket_list([*unexpired, bucket]))
            changes.add(self._scheduling_sweep(min(all_buckets)))
        return changes

    async def sweep(self) -> None:
        """Delete some expired keys, and schedule the next sweep. The reminder ends with the last key."""
        now_ms = self._now_ms()
        page = await self._oldest_keys()
        for _ in range(SWEEP_WRITES):
            if is_last_page(page, SWEEP_PAGE) or _leading_time(page[-1][0]) > now_ms:
                break
            await self._delete(Changes(maps={KEYS: MapWrite(drops_before=_packed(now_ms + 1))}), now_ms)
            page = await self._oldest_keys()
        await self._finish_sweep(page, now_ms)

    async def _finish_sweep(self, page: Sequence[tuple[bytes, bytes]], now_ms: int) -> None:
        """Delete the expired keys in `page`, the oldest that are stored. Then reschedule or cancel the next sweep."""
        reminder_store = REMINDERS.for_system(self._session.context.system).store
        expired = [key for key, _ in page if _leading_time(key) <= now_ms]
        unexpired = page[len(expired) :]
        has_no_keys_left = not unexpired and is_last_page(page, SWEEP_PAGE)
        # Sweep again when the oldest remaining key expires, or after a pause if more keys may have expired already.
        next_ms = max(_leading_time(unexpired[0][0]) if unexpired else 0, self._now_ms() + SWEEP_PAUSE_MS)

        if expired:
            deletion = Changes(maps={KEYS: MapWrite(dict.fromkeys(expired))})
            if self._session.keeps(reminder_store):  # one database has both, so this write can change the reminder too
                cancellation = Changes(reminders={KEYS: ReminderWrite()})
                deletion.add(cancellation if has_no_keys_left else self._scheduling_sweep(next_ms))
            await self._delete(deletion, now_ms)
            if deletion.reminders:
                return
        if has_no_keys_left:
            await reminder_store.cancel(self._grain, KEYS)
        else:
            await self._schedule_sweep(next_ms)

    async def _delete(self, changes: Changes, now_ms: int) -> None:
        changes.add(self._storing_bucket_list(self._buckets_after(now_ms)))
        with freeing_memory():
            await self._session.write(changes, is_locked=True)

    async def _oldest_keys(self) -> Sequence[tuple[bytes, bytes]]:
        return await self._session.store.scan(self._session.context, KEYS, KeyRange(), SWEEP_PAGE)

    def _buckets_after(self, now_ms: int) -> list[int]:
        return [bucket for bucket in self._buckets if bucket > now_ms]

    def _storing_bucket_list(self, buckets: list[int]) -> Changes:
        def saved() -> None:
            self._buckets = tuple(buckets)
            self._filter.retain(buckets)

        return Changes(values={BUCKETS: " ".join(map(str, buckets)).encode() or None}, saved=saved)

    def _scheduling_sweep(self, due_ms: int) -> Changes:
        reminders = self._reminders
        if reminders is not None and self._session.keeps(reminders.store):
            sweep = ReminderWrite(due_us=due_ms * 1000, at_us=due_ms * 1000, plan=_SWEEP_PLAN)
            return Changes(reminders={KEYS: sweep}, saved=partial(reminders.activate_queue_of, self._grain))
        changes = Changes()
        if reminders is not None:
            changes.external.append(partial(self._schedule_sweep, due_ms))
        return changes

    async def _schedule_sweep(self, due_ms: int) -> None:
        reminders = REMINDERS.for_system(self._session.context.system)
        await reminders.store.set(self._grain, KEYS, _SWEEP_PLAN, due_us=due_ms * 1000, delay_us=0, keep=False)
        reminders.activate_queue_of(self._grain)

    def _now_ms(self) -> int:
        """The database's time, if the cluster has reminders."""
        if self._reminders is None:
            return int(self._session.context.system.clock.wall() * 1000)
        return self._reminders.store.now_us // 1000

    @property
    def _grain(self) -> str:
        return key_form(self._session.context.kind, self._session.context.identity)


class KeyFilter(msgspec.Struct, gc=False):
    """The fingerprints of a grain's keys, by bucket. A fingerprint is the end of a key's hash.

    Like a Bloom filter, it has false positives, which cost a read. It has no false negatives, which would apply a call
    twice. So a full bucket, which takes no more fingerprints, matches every key.
    """

    _fingerprints: dict[int, bytearray] = {}

    def add(self, bucket: int, key_hash: bytes) -> None:
        fingerprints = self._fingerprints.setdefault(bucket, bytearray())
        if len(fingerprints) < BUCKET_BYTES_MAX:
            fingerprints += key_hash[-FINGERPRINT_BYTES:]

    def is_full(self, bucket: int) -> bool:
        return len(self._fingerprints.get(bucket, b"")) >= BUCKET_BYTES_MAX

    def buckets_of(self, key_hash: bytes) -> list[int]:
        """The buckets that may contain this key."""
        fingerprint = key_hash[-FINGERPRINT_BYTES:]
        return [
            bucket
            for bucket, fingerprints in self._fingerprints.items()
            if len(fingerprints) >= BUCKET_BYTES_MAX or fingerprint in fingerprints
        ]

    def retain(self, buckets: Collection[int]) -> None:
        """Drop all other buckets."""
        for bucket in self._fingerprints.keys() - buckets:
            del self._fingerprints[bucket]


def is_key_sweep(headers: Mapping[str, str] | None) -> bool:
    """True if these are the headers of the reminder that deletes expired keys."""
    return (headers or {}).get(REMINDER_HEADER, "").partition(" ")[2] == encoded(KEYS)


def _milliseconds(duration_s: float) -> int:
    return round(min(duration_s, RETENTION_MAX_S) * 1000)


def _packed(time_ms: int) -> bytes:
    return time_ms.to_bytes(_TIME_BYTES)


def _leading_time(data: bytes) -> int:
    return int.from_bytes(data[:_TIME_BYTES])


def _hashed(key: str) -> bytes:
    return blake2b(key.encode(), digest_size=16).digest()
