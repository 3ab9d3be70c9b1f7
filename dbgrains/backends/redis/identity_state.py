"""Grain state in Redis: values, maps and lists.

State is stored in the shard of its grain's activation record, so that one script checks the fencing token and writes.
Start with `_write`, then `lua/identity/_writer.lua`, which has that check.
"""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from dbgrains.backends.group_commit import Batch, GroupCommit, can_batch
from dbgrains.backends.redis.client.client import as_text, hash_fields
from dbgrains.backends.redis.client.errors import slot_moves
from dbgrains.backends.redis.client.packing import as_bytes
from dbgrains.backends.redis.client.url import ClusterNodes
from dbgrains.backends.redis.identity_base import RedisStorageBase, encode_changes
from dbgrains.backends.redis.identity_replies import number, save_reply
from dbgrains.backends.redis.reminders import RedisReminderStore, ReminderKeys, write_arguments
from dbgrains.errors import StorageCorruptError, StorageUnavailableError
from dbgrains.errors.full_database import FREES_MEMORY, is_database_full
from dbgrains.interfaces.several_writes import FencedWrite, Rejection
from dbgrains.interfaces.state_index import split_write_id
from dbgrains.interfaces.state_store import KEYS, SCAN_MAX, UNNAMED, KeyRange, MapWrite, NamesPage, StoredValues, Write
from dbgrains.interfaces.write_size import count_changes
from dbgrains.lookups.db.storage import SaveReply

_ONE_VALUE: Final = 9
"""Argument count of the `write` script for a single value, the common case."""

_ARGUMENTS_PER_WEIGHT: Final = 4
"""Further arguments of a write that count as one more record against the limit of a pipeline."""

_SAVE_RETRY_S: Final = 0.02
_SAVE_DEADLINE_S: Final = 1.0
"""Time after which a write stops retrying while its slot is migrating."""

type _Call = tuple[str, Sequence[str | bytes], Sequence[str | bytes | int]]
"""The name, the keys and the arguments of a script."""


class RedisStateRecords(RedisStorageBase):
    """The part of `RedisIdentityStorage` that reads and writes the state of grains."""

    forgets_grains = True
    drops_ranges = True
    _forgets_inactive_grains = True
    _forgets_in_part = True

    _reminder_keys: ReminderKeys
    _groups: dict[tuple[int, bool], GroupCommit[_Call, Any]]
    """By shard, and by whether a replica must confirm the writes."""

    async def open(self, shard: int, key: str) -> StoredValues:
        """Read a grain's state hash.

        Its fields are `=NAME` for each named value, `d` for the unnamed value, `m` for the names of its maps, `w` for
        the last write's ID and index versions, and `V` for the version.
        """
        state_key = self._keys[shard].state(key)
        fields = hash_fields(await self._command("HGETALL", state_key))
        values = {as_text(name)[1:]: value for name, value in fields.items() if name.startswith(b"=")}
        if (unnamed := fields.get(b"d")) is not None:
            values[UNNAMED] = unnamed
        write_id, index_versions = split_write_id(as_text(fields.get(b"w", b"")))
        # A single-value state has only the unnamed value, counts its writes in `v`, and has no index. Indexing a state
        # that has `v` copies it to `x`. So if the two differ, the grain's index entries may be stale.
        unnamed_version, indexed_version = fields.get(b"v"), fields.get(b"x")
        if unnamed_version != indexed_version:
            index_versions = ""
        version = fields.get(b"V", unnamed_version)  # `V` is absent in a single-value state
        return StoredValues(
            number(state_key, version), values, write_id, index_versions, as_text(fields.get(b"m", b"")).split()
        )

    async def read_version(self, shard: int, key: str) -> int:
        """Read only a grain's version. `open` explains the fields."""
        state_key = self._keys[shard].state(key)
        version, unnamed_version = await self._command("HMGET", state_key, "V", "v")
        return number(state_key, version or unnamed_version)

    async def _look_many(
        self, shard: int, keys: Sequence[str], names: Sequence[str]
    ) -> list[Mapping[str, bytes] | None]:
        """Read some values of several grains. `open` explains the fields."""
        fields = ["V", "v", *("d" if name == UNNAMED else f"={name}" for name in names)]
        reply = await self._run("values", [self._keys[shard].state(key) for key in keys], fields, weight=len(keys))
        records = (reply[first : first + len(fields)] for first in range(0, len(reply), len(fields)))
        return [
            {name: value for name, value in zip(names, values, strict=True) if value is not None}
            if version or unnamed_version
            else None
            for version, unnamed_version, *values in records
        ]

    async def wait_for_replica(self, shard: int) -> None:
        """Wait until a replica has everything that was written to a shard so far."""
        await self._run("probe", [self._keys[shard].history], confirmed=True)  # any script would do

    async def write(self, shard: int, key: str, member: str, token: int, version: int, write: Write) -> SaveReply:
        """Send a write, in a batch if possible. If Redis is out of memory, still apply a write that frees some."""
        if not self._redis.may_store and _stores_data(write):
            await self._redis.check_may_store("the state and jobs")
        confirmed = self.durability == "replicated"
        maps = await self.maps_of(shard, key) if write.forgets else ()
        script, keys, arguments = self._encode_write(shard, key, member, token, version, write, maps)
        if can_batch(write) and not _may_outdate_itself(write):
            call = script, keys, arguments
            sending = self._write_in_batch(shard, call, values=count_changes(write), confirmed=confirmed)
        else:
            sending = self._write_alone(script, keys, arguments, confirmed=confirmed)
        try:
            return save_reply(await self.operations.counted(script, sending))
        except StorageUnavailableError as error:
            # `forget.lua` needs no such retry: a full Redis accepts a script whose first change is a deletion.
            may_retry = is_database_full(error) and not write.forgets
            frees_memory = not _stores_data(write) or FREES_MEMORY.get()  # see `freeing_memory`
            if not (may_retry and frees_memory):
                raise
        # This variant of the script bypasses the memory limit. Otherwise a full database could never be cleaned up.
        sending = self._write_alone("write_when_full", keys, arguments, confirmed=confirmed)
        return save_reply(await self.operations.counted(script, sending))

    @property
    def _why_not_several(self) -> str:
        if self._shards > 1 and isinstance(self._deployment, ClusterNodes):
            return (
                f"a script of Redis Cluster can reach only one of its {self._shards} shards. Use PostgreSQL, a Redis "
                "with one primary, or shards=1"
            )
        return ""

    async def write_several(self, parts: Sequence[tuple[int, str, FencedWrite]]) -> Rejection | None:
        """See `WritesSeveral`. Each part comes with its shard and its key."""
        all_keys: list[str | bytes] = []
        all_arguments: list[str | bytes | int] = []
        first_shard, _, first = parts[0]
        has_writes = first.write is not None
        may_batch, values = has_writes, 0  # a full or read-only server rejects a batch, but not a mere check
        for shard, key, part in parts:
            write = part.write or Write()
            may_batch, values = may_batch and can_batch(write), values + count_changes(write)
            maps = await self.maps_of(shard, key) if write.forgets else ()
            script, keys, arguments = self._encode_write(shard, key, part.member, part.token, part.version, write, maps)
            all_keys += keys
            all_arguments += (script if part.write else "check", len(keys), len(arguments), *arguments)
        confirmed = self.durability == "replicated" and has_writes
        call = "write_several", all_keys, all_arguments
        if may_batch:
            sending = self._write_in_batch(first_shard, call, values=values, confirmed=confirmed)
        else:
            sending = self._write_alone(*call, confirmed=confirmed)
        rejected = await self.operations.counted("write_several", sending)
        if isinstance(rejected, bytes):
            raise StorageCorruptError(f"redis: a script failed in the middle of a commit: {as_text(rejected)}")
        return Rejection(rejected[0], save_reply(rejected[1:])) if rejected else None

    async def _write_in_batch(self, shard: int, call: _Call, *, values: int, confirmed: bool) -> Any:
        script, keys, arguments = call
        if (shard, confirmed) not in self._groups:
            self._groups[shard, confirmed] = GroupCommit("redis", partial(self._send_batch, confirmed=confirmed))
        words = as_bytes(arguments)  # here, so that an invalid argument fails only this write
        call = script, keys, words
        reply = await self._groups[shard, confirmed].write(call, values=values, size=sum(map(len, words)))
        return await self._write_alone(*call, confirmed=confirmed) if reply is None else reply

    async def _send_batch(self, batch: Batch[_Call], *, confirmed: bool) -> Sequence[Any]:
        """Run the writes in one script call. A reply of None tells the caller to resend its write alone."""
        calls = batch.seal()
        if len(calls) <= 1:
            return [await self._write_alone(*call, confirmed=confirmed) for call in calls]
        all_keys: list[str | bytes] = []
        all_arguments: list[str | bytes | int] = []
        for script, keys, arguments in calls:
            all_keys += keys
            all_arguments += (script, len(keys), len(arguments), *arguments)
        try:
            replies: Sequence[Any] = await self._call(
                "write_batch", all_keys, all_arguments, weight=batch.values, confirmed=confirmed
            )
        except StorageUnavailableError as error:
            if not slot_moves(error):
                raise
            replies = ()
        return replies or [None] * len(calls)

    async def _write_alone(
        self, script: str, keys: Sequence[str | bytes], arguments: Sequence[str | bytes | int], *, confirmed: bool
    ) -> Any:
        """Run the script. A script that is rejected because its slot is migrating has not run, and is retried."""
        extra_arguments = max(0, len(arguments) - _ONE_VALUE)
        weight = 1 + extra_arguments // _ARGUMENTS_PER_WEIGHT
        loop = asyncio.get_running_loop()
        until = loop.time() + _SAVE_DEADLINE_S
        while True:
            try:
                return await self._call(script, keys, arguments, weight=weight, confirmed=confirmed)
            except StorageCorruptError as error:
                raise await self._with_offending_key(error, keys) from error
            except StorageUnavailableError as error:
                if not slot_moves(error) or loop.time() > until:
                    raise
            await asyncio.sleep(_SAVE_RETRY_S)

    def _encode_write(
        self, shard: int, key: str, member: str, token: int, version: int, write: Write, stored_maps: Sequence[str]
    ) -> tuple[str, list[str | bytes], list[str | bytes | int]]:
        """Return the script name, keys and arguments for a write.

        The script reads both lists front to back, so the sections must stay in this order: the fence, reminders,
        values, maps, index entries. The headers of `_write.lua` and `_forget.lua` specify each section.
        """
        names = self._keys[shard]
        keys: list[str | bytes] = [names.record(key), names.state(key)]
        # The ID lets the script recognize a retry. Its suffix records which index definitions this writer has applied,
        # so that grains which still need indexing can be found.
        stored_id = write.id if write.index is None or write.forgets else write.id + write.index.versions
        arguments: list[str | bytes | int] = [member, token, version, stored_id]
        if write.reminders or write.forgets:
            keys += self._reminder_keys.of(key)
        arguments += write_arguments(key, write.reminders) if write.reminders else (0,)  # starts with their count
        if write.forgets:
            keys.append(names.entries)
            arguments += (int(write._keeps_reminders), int(write._keeps_keys))
            if write._keeps_keys:
                arguments += (*encode_changes(write.values), *encode_changes(write.maps.get(KEYS, MapWrite()).entries))
            for name in dict.fromkeys([KEYS] * write._keeps_keys + [*write.maps, *stored_maps]):
                keys += names.map(name, key)
            return "forget", keys, arguments
        arguments += encode_changes(write.values)
        for name, change in write.maps.items():
            keys += names.map(name, key)
            arguments += (int(change.clears), change.drops_before or b"", *encode_changes(change.entries))
        if write.index is not None and write.index.values:
            keys.append(names.entries)
            arguments += encode_changes(write.index.values)
        return "write", keys, arguments

    def keeps(self, reminders: object) -> bool:
        """True if these reminders are on the same server, so that `write` can change them."""
        return isinstance(reminders, RedisReminderStore) and reminders.location == str(self._deployment)

    async def read(self, shard: int, key: str, name: str, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        entries, _ = self._keys[shard].map(name, key)
        if not keys:
            return ()
        found: Sequence[bytes | None] = (
            await self._command("HMGET", entries, *keys) if len(keys) == 1 else await self._run("read", [entries], keys)
        )
        return found

    async def scan(
        self, shard: int, key: str, name: str, key_range: KeyRange, count: int, *, backwards: bool = False
    ) -> Sequence[tuple[bytes, bytes]]:
        if key_range.until == b"":
            return []  # empty range, but the script would read b"" as unbounded
        arguments = (key_range.first, key_range.until or b"", min(count, SCAN_MAX), int(backwards))
        found = await self._run("scan", self._keys[shard].map(name, key), arguments)
        return list(zip(found[::2], found[1::2], strict=True))

    async def walk_keys(self, shard: int, key: str, name: str, cursor: bytes, count: int) -> NamesPage | None:
        found = await self._run("walk", self._keys[shard].map(name, key), (cursor, count))
        return NamesPage(found[1:], found[0] or None) if found else None

    async def count(self, shard: int, key: str, name: str, key_range: KeyRange) -> int:
        _, order = self._keys[shard].map(name, key)
        first = b"[" + key_range.first if key_range.first else b"-"
        until = b"+" if key_range.until is None else b"(" + key_range.until
        return int(await self._command("ZLEXCOUNT", order, first, until))

    async def maps_of(self, shard: int, key: str) -> Sequence[str]:
        """Return the recorded names of the maps and lists in which a grain has had entries."""
        return as_text(await self._command("HGET", self._keys[shard].state(key), "m") or b"").split()


def _stores_data(write: Write) -> bool:
    """False if the write only removes."""
    payloads = [*write.values.values(), *(value for change in write.maps.values() for value in change.entries.values())]
    return any(payload is not None for payload in payloads) or any(
        reminder.at_us is not None for reminder in write.reminders.values()
    )


def _may_outdate_itself(write: Write) -> bool:
    """True if a corrupt map or index would stop the script after it has changed a reminder whose version it checks.

    A write that fails in a batch is resent alone to get its error. This one would then look like a harmless duplicate.
    """
    return bool(write.maps or write.index) and any(reminder.before is not None for reminder in write.reminders.values())
