"""StoredKeys: the idempotency keys that a grain has committed. `keyed_call` has what they mean.

The keys are entries of a hidden map, so an activation starts without them. `key_entries` has their format, and
`key_sweep` deletes them.

A bucket is a time by which all its keys have expired. Keys that arrive at about the same time share one, and a stored
value lists the five or so that are live. So a lookup is one read of a few entries.

A key matches the calls that were sent before its expiry. If its own call can be resent for longer, it goes into a later
bucket. The resent call still finds it there, but a new call does not.

Most keys are new, and need no read at all: only the activation can add keys, and it records each one in a `KeyFilter`.
The keys of earlier activations enter the filter a page at a time. Until all have, every lookup reads.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

import msgspec

from dbgrains.interfaces.state_store import BUCKETS, KEYS, MapWrite, ReminderWrite
from dbgrains.jobs.queue.calls import FORGET
from dbgrains.jobs.queue.rules import Plan
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.model.headers import REMINDER_HEADER
from dbgrains.model.identity import encoded, key_form
from dbgrains.state.commit.changes import Changes
from dbgrains.state.receipts.key_entries import (
    bucket_in,
    entry_name,
    entry_of,
    erased_unless_marked,
    expiry_in,
    hash_of,
    read_entries,
    record_in,
    walk_names,
    with_mark,
)
from dbgrains.state.receipts.key_filter import KeyFilter
lazy from dbgrains.state.commit.writer import StateWriter

PROGRESS: Final = f"{BUCKETS}.sweep"
"""The name of the value that holds the `Progress` of an unfinished sweep."""

BUCKETS_PER_RETENTION: Final = 4

RETENTION_MAX_S: Final = 100 * 365 * 86_400
"""Keeps a retention such as `timedelta.max` within the times that a reminder can have."""

LOAD_PAGE: Final = 200
"""Keys of earlier activations that one lookup adds to the filter."""

_SWEEP_PLAN: Final = Plan(FORGET, every_us=3600 * SECOND_US, times=7 * 24).as_text()


class Progress(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The task of a sweep, and its position among the entries."""

    started_ms: int
    """The sweep deletes the buckets that had expired by this time."""
    cursor: bytes = b""
    mark: bytes = b""
    """If set, the sweep also erases each record that lacks this mark of the grain's latest deletion."""
    repeats: bool = False
    """True if that deletion came after the first page, so that the earlier pages need another sweep."""


def progress_in(values: Mapping[str, bytes | None]) -> Progress | None:
    return None if (stored := values.get(PROGRESS)) is None else msgspec.msgpack.decode(stored, type=Progress)


def mark_of(progress: Progress | None) -> bytes:
    return b"" if progress is None else progress.mark


class StoredKeys:
    """The idempotency keys that one grain has stored, in a hidden map. Each entry's name starts with its *bucket*: a
    timestamp, shared by many keys, after which a *sweep* may delete them all. A lookup reads one entry per bucket.
    `_filter` works like a Bloom filter, and saves that read for most new keys.

    Callers that change keys hold the write lock, and have settled any write in doubt.
    """

    __slots__ = (
        "_filter", "_is_first_read", "_is_sweeping", "_reminders", "_unloaded_from", "_writer", "buckets", "progress",
    )  # fmt: skip

    def __init__(self, writer: StateWriter, values: Mapping[str, bytes]) -> None:
        """`values` are those of the grain's record."""
        self._writer = writer
        self._reminders = REMINDERS.get(writer.context.system.cluster)
        self.buckets = tuple(map(int, values.get(BUCKETS, b"").split()))
        self.progress = progress_in(values)
        self._is_sweeping = self.progress is not None
        """True if `progress` is set, or a write that is being prepared may set it."""
        self._filter = KeyFilter()
        self._unloaded_from = b"" if self.buckets else None
        """The filter may lack the stored entries from this cursor on. None once it is complete."""
        self._is_first_read = True

    @property
    def is_empty(self) -> bool:
        """True if no key can match a call any more, so that a new object would behave like this one."""
        return not self.buckets and self.progress is None

    @property
    def can_stand_alone(self) -> bool:
        """True if a grain without data can have keys, because the last sweep can delete its record."""
        return self._reminders is not None and self._writer.store._forgets_in_part

    # --- lookups ------------------------------------------------------------------------------------------

    async def find(self, key: str, age_s: float) -> bytes | None:
        """The newest record of `key`, or `ERASED`. None if it had expired when the call was sent, `age_s` ago."""
        writer, hashed = self._writer, hash_of(key)
        if not self._buckets_of(hashed):  # the key is certainly new
            return None
        sent_ms = self.now_ms() - _milliseconds(age_s)
        # The filter is useless until it has the keys of earlier activations, so each lookup loads a page of those. The
        # first lookup does not, because many activations get only one call. A full bucket makes it useless anyway.
        if self._unloaded_from is not None and not self._is_first_read and not self._filter.has_full_bucket:
            await self._load_page(self._unloaded_from)
        self._is_first_read = False

        mark = mark_of(self.progress)  # before the read, which the end of a sweep may overlap
        names = [entry_name(bucket, hashed) for bucket in self._buckets_of(hashed) if bucket > sent_ms]
        if not (found := await read_entries(writer.store, writer.context, names)):
            return None
        expiry_ms, newest = max((expiry_in(entry), name) for name, entry in found.items())
        if expiry_ms <= sent_ms:
            return None
        await writer.confirm_replicated()  # the caller will report success without a write of its own
        return record_in(erased_unless_marked(found[newest], mark))

    async def absent_among(self, keys: Sequence[str]) -> set[str]:
        """The keys that are certainly not stored. It reads the entries of all of them together."""
        hashes = {key: hash_of(key) for key in keys}
        owners = {
            entry_name(bucket, hashed): key for key, hashed in hashes.items() for bucket in self._buckets_of(hashed)
        }
        found = await read_entries(self._writer.store, self._writer.context, list(owners))
        return set(keys) - {owners[name] for name in found}

    def _buckets_of(self, key_hash: bytes) -> Sequence[int]:
        """The buckets that may contain this key."""
        return self._filter.buckets_of(key_hash) if self._unloaded_from is None else self.buckets

    async def _load_page(self, cursor: bytes) -> None:
        """Add the next stored keys to the filter."""
        names, self._unloaded_from = await walk_names(self._writer.store, self._writer.context, cursor, LOAD_PAGE)
        for name in names:
            self._filter.add(bucket_in(name), name)

    # --- changes ------------------------------------------------------------------------------------------

    def adding(
        self, key: str, record: bytes, retention_s: float, resends_s: float, *, deletion: Changes | None = None
    ) -> Changes:
        """Return the changes that store `record` under `key`.

        New calls match the key for `retention_s`. Resends of this call can arrive for `resends_s`, so the entry lives
        for the longer of the two. If that is 60 s, it joins a bucket that may be deleted in 60 to 75 s.

        If the changes become a part of `deletion`, its erasure spares the record.
        """
        now_ms, lifetime_ms = self.now_ms(), _milliseconds(max(retention_s, resends_s))
        expiry_ms = now_ms + _milliseconds(retention_s)
        # If no bucket is in this range, a new one gets the latest time, so that the following keys can share it.
        earliest_ms = now_ms + lifetime_ms
        latest_ms = earliest_ms + lifetime_ms // BUCKETS_PER_RETENTION
        unexpired = self.buckets_after(now_ms)
        bucket = next((entry for entry in unexpired if earliest_ms <= entry <= latest_ms), latest_ms)

        hashed = hash_of(key)
        self._filter.add(bucket, hashed)  # before the write, which may be applied without a reply
        mark = mark_of(self.progress if deletion is None else progress_in(deletion.values))
        entry = {entry_name(bucket, hashed): entry_of(expiry_ms, with_mark(record, mark))}
        # Without reminders there is no sweep, so this write deletes expired keys itself.
        drops_before = entry_name(now_ms) if self._reminders is None else None
        changes = Changes(maps={KEYS: MapWrite(entry, drops_before)})
        if bucket not in unexpired:
            all_buckets = [*self.buckets, bucket]  # with the expired ones, which still need their sweep
            self._filter.retain(all_buckets)  # drops the buckets of earlier writes that have failed
            changes.add(self.storing_buckets([*unexpired, bucket]))
            changes.add(self.scheduling_sweep(now_ms if self._is_sweeping else min(all_buckets)))
        return changes

    def buckets_after(self, now_ms: int) -> list[int]:
        return [bucket for bucket in self.buckets if bucket > now_ms]

    def storing_buckets(self, buckets: list[int]) -> Changes:
        def saved() -> None:
            self.buckets = tuple(buckets)
            self._filter.retain(buckets)

        return Changes(values={BUCKETS: " ".join(map(str, buckets)).encode() or None}, saved=saved)

    def storing_progress(self, progress: Progress | None) -> Changes:
        def saved() -> None:
            self.progress, self._is_sweeping = progress, progress is not None

        self._is_sweeping |= progress is not None
        return Changes(values={PROGRESS: None if progress is None else msgspec.msgpack.encode(progress)}, saved=saved)

    def scheduling_sweep(self, due_ms: int) -> Changes:
        reminders = self._reminders
        if reminders is not None and self._writer.keeps(reminders.store):
            sweep = ReminderWrite(due_us=due_ms * 1000, at_us=due_ms * 1000, plan=_SWEEP_PLAN)
            return Changes(reminders={KEYS: sweep}, saved=partial(reminders.waker.wake_if_inactive, self.grain))
        changes = Changes()
        if reminders is not None:
            changes.external.append(partial(self.schedule_sweep, due_ms))
        return changes

    async def schedule_sweep(self, due_ms: int) -> None:
        reminders = REMINDERS.for_system(self._writer.context.system)
        await reminders.store.set(self.grain, KEYS, _SWEEP_PLAN, due_us=due_ms * 1000, delay_us=0, keep=False)
        reminders.waker.wake_if_inactive(self.grain)

    def now_ms(self) -> int:
        """The database's time, if the cluster has reminders."""
        if self._reminders is None:
            return int(self._writer.context.system.clock.wall() * 1000)
        return self._reminders.store.now_us // 1000

    @property
    def grain(self) -> str:
        return key_form(self._writer.context.kind, self._writer.context.identity)


def is_key_sweep(headers: Mapping[str, str] | None) -> bool:
    """True if these are the headers of the reminder that deletes expired keys."""
    return (headers or {}).get(REMINDER_HEADER, "").partition(" ")[2] == encoded(KEYS)


def _milliseconds(duration_s: float) -> int:
    return round(min(duration_s, RETENTION_MAX_S) * 1000)
