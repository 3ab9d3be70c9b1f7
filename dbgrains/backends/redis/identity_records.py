"""Leases and activation records in Redis: the storage behind the database identity lookup.

`dbgrains.lookups.db.lookup` explains the protocol, and `IdentityStorage` in `dbgrains.lookups.db.storage` specifies
each method. Start with `claim`, and its script `lua/identity/claim.lua`.
"""

import socket
from collections.abc import Sequence
from itertools import batched
from typing import Any, Final

from dbgrains.backends.redis.client.client import as_text, microseconds
from dbgrains.backends.redis.client.errors import slot_moves
from dbgrains.backends.redis.client.url import (
    is_loopback,
)
from dbgrains.backends.redis.identity_base import PAGE, RedisStorageBase
from dbgrains.backends.redis.identity_keys import layout_key
from dbgrains.backends.redis.identity_replies import (
    claim_reply,
    lease_reply,
    lookup_reply,
    seconds,
    sweep_reply,
)
from dbgrains.backends.redis.layout import LAYOUT_VERSION, default_shards
from dbgrains.errors import StorageConfigError, StorageCorruptError, StorageUnavailableError
from dbgrains.logs.logger import get_logger
from dbgrains.lookups.db.storage import (
    ClaimReply,
    Corrupt,
    LeaseReply,
    NoLease,
    Quarantined,
    ReassertCode,
    Record,
    SweepReply,
    check_batch,
)

SHARDS_MAX: Final = 4096

_SWEEP_BATCH: Final = 64

_SLOT_MOVES_S: Final = 0.25
"""Retry delay for a claim in a shard whose Redis Cluster slot is migrating."""

log = get_logger("dbgrains.backends.redis.identity")


class RedisActivationRecords(RedisStorageBase):
    """The part of `RedisIdentityStorage` that records which member runs each grain, and whether its lease is valid."""

    batch_max: int = 256
    """A claim of this many records takes the server 1 to 3 ms. Larger batches are barely cheaper per record."""

    _ttl_us: int
    _gap_us: int
    _quarantine_us: int
    _unreadable: set[str]
    """Members whose unreadable lease has been logged."""
    _sweeps: dict[tuple[int, str], tuple[int, list[Any]]]
    """Unfinished sweeps by (shard, dead member): the SSCAN cursor, and the entries read but not yet swept."""

    async def join(self, shard: int, member: str, nonce: str, address: str, token_seen: int) -> LeaseReply:
        # The database may have been flushed since `start`: store the layout before another member picks another one.
        await self._agree_on_layout(self._shards)
        is_local = token_seen == 0 and is_loopback(self._deployment)  # a token proves earlier use
        arguments = (member, nonce, self._ttl_us, self._quarantine_us, self._gap_us, address, token_seen, int(is_local))
        return lease_reply(await self._run("join", self._keys[shard].head, arguments, lease=True))

    async def renew(
        self, shard: int, member: str, nonce: str, *, token_seen: int, generation: int, more: bool
    ) -> LeaseReply:
        arguments = (member, nonce, self._ttl_us, self._quarantine_us, self._gap_us, token_seen, generation, int(more))
        return lease_reply(await self._run("renew", self._keys[shard].head, arguments, lease=True))

    async def claim(
        self, shard: int, member: str, nonce: str, claims: Sequence[tuple[str, int]], *, generation: int
    ) -> list[ClaimReply]:
        check_batch([key for key, _ in claims], self.batch_max)
        keys = self._keys[shard]
        try:
            reply = await self._run(
                "claim",
                [*keys.head, keys.index(member), *(keys.record(key) for key, _ in claims)],
                [member, nonce, self._quarantine_us, self._gap_us, generation, _numbers(claims)],
                weight=len(claims),
            )
        except StorageUnavailableError as error:
            if not slot_moves(error):
                raise
            # Redis Cluster is migrating this shard to another node. The script has not run, so claim again later.
            return [Quarantined(_SLOT_MOVES_S, f"no new activations in shard {shard}: {error}")] * len(claims)
        if claims and reply[0] == b"NOLEASE":  # one reply for the whole batch: see the header of `claim.lua`
            return [NoLease()] * len(claims)
        return [claim_reply(response, keys, key) for response, (key, _) in zip(reply, claims, strict=True)]

    async def lookup(self, shard: int, keys: Sequence[str]) -> list[Record | Corrupt | None]:
        check_batch(keys, self.batch_max)
        names = self._keys[shard]
        reply = await self._run("lookup", [*names.head, *map(names.record, keys)], weight=len(keys))
        return [lookup_reply(response, names, key) for response, key in zip(reply, keys, strict=True)]

    async def release(self, shard: int, member: str, tokens: Sequence[tuple[str, int]]) -> int:
        check_batch([key for key, _ in tokens], self.batch_max)
        keys = self._keys[shard]
        reply = await self._run(
            "release",
            [keys.index(member), *(keys.record(key) for key, _ in tokens)],
            [member, _numbers(tokens)],
            weight=len(tokens),
        )
        return int(reply)

    async def reassert(
        self,
        shard: int,
        member: str,
        nonce: str,
        request: int,
        tokens: Sequence[tuple[str, int]],
        *,
        generation: int,
        restore: bool,
    ) -> list[ReassertCode] | None:
        """Check that `member` still owns the activation records in `tokens`, which are (key, fencing token) pairs.

        With `restore`, records that Redis has lost are recreated, provided that the quarantine after the data loss
        still blocks other claims. Returns a code per record, or None if the member must renew its lease first.
        """
        check_batch([key for key, _ in tokens], self.batch_max)
        if not tokens:
            return []
        keys = self._keys[shard]
        reply = await self._run(
            "reassert",
            [*keys.head, keys.index(member), *(keys.record(key) for key, _ in tokens)],
            [member, nonce, request, self._quarantine_us, self._gap_us, generation, int(restore), _numbers(tokens)],
            weight=len(tokens),
        )
        # The reply is empty if the lease or the generation is not valid. `reassert.lua` describes the arguments.
        return [ReassertCode(code) for code in reply] or None

    async def records_of(self, shard: int, member: str, cursor: int) -> tuple[int, list[tuple[str, int]]]:
        # The index can list records that the member no longer owns, so check each one.
        next_cursor, ids = await self.keys_of(shard, member, cursor)
        owned = []
        for part in batched(ids, self.batch_max):
            for key, found in zip(part, await self.lookup(shard, part), strict=True):
                if isinstance(found, Record) and found.member_id == member:
                    owned.append((key, found.token))
        return next_cursor, owned

    async def keys_of(self, shard: int, member: str, cursor: int) -> tuple[int, list[str]]:
        next_cursor, listed = await self._command("SSCAN", self._keys[shard].index(member), cursor, "COUNT", PAGE)
        return int(next_cursor), [as_text(item) for item in listed]

    async def leave(self, shard: int, member: str, nonce: str) -> bool:
        keys = self._keys[shard]
        return bool(await self._run("leave", [*keys.head, keys.index(member)], (member, nonce), lease=True))

    async def kill(self, shard: int, members: Sequence[str], view: int | None) -> list[float] | None:
        reply = await self._run("kill", self._keys[shard].head, ["" if view is None else view, *members])
        return None if reply[0] == b"CONFLICT" else [seconds(left) for left in reply[1:]]

    async def retire(self, shard: int, member: str, nonce: str) -> bool:
        return bool(await self._run("retire", self._keys[shard].head, (member, nonce)))

    async def expired_members(self, shard: int, grace_s: float) -> list[str]:
        expired, unreadable = await self._run("expired", self._keys[shard].head, (microseconds(grace_s),))
        for member in map(as_text, unreadable):
            if member not in self._unreadable and len(self._unreadable) < PAGE:
                self._unreadable.add(member)
                log.error("unreadable lease is treated as expired", cluster=self._cluster, member=member)
        found = [*map(as_text, expired), *map(as_text, unreadable)]
        # Drop this shard's unfinished sweeps of members that are no longer listed as expired.
        self._sweeps = {
            (its_shard, owner): sweep
            for (its_shard, owner), sweep in self._sweeps.items()
            if its_shard != shard or owner in found
        }
        return found

    async def sweep(self, shard: int, owner: str, grace_s: float) -> SweepReply:
        """Delete the next batch of a dead member's records. `_sweeps` holds the scan position between calls."""
        keys = self._keys[shard]
        # A set that has shrunk stays sparse for a while, and picking arbitrary members from it blocks the server. So
        # scan it incrementally, across calls. One SSCAN of a shrinking set can return a thousand members.
        cursor, listed = self._sweeps.pop((shard, owner), (0, []))
        while len(listed) < _SWEEP_BATCH:
            next_cursor, more = await self._command("SSCAN", keys.index(owner), cursor, "COUNT", _SWEEP_BATCH)
            listed = list(dict.fromkeys([*listed, *more]))  # SSCAN can return duplicates
            if (cursor := int(next_cursor)) == 0:
                break
        batch, rest = listed[:_SWEEP_BATCH], listed[_SWEEP_BATCH:]
        reply = sweep_reply(
            await self._run(
                "sweep",
                [*keys.head, keys.index(owner), *(keys.record(as_text(item)) for item in batch)],
                (owner, microseconds(grace_s), self._quarantine_us, self._gap_us),
                weight=len(batch) + 1,
            )
        )
        if reply.left and (cursor or rest):  # otherwise the next call starts a new scan
            self._sweeps[shard, owner] = cursor, rest
        return reply

    async def _agree_on_layout(self, shards: int | None) -> int:
        """Read the number of shards of this cluster, or store it if the cluster is new. None accepts any number."""
        key = layout_key(self._cluster)
        proposed = shards or default_shards(self._deployment)
        reply = await self._run("layout", [key], (LAYOUT_VERSION, proposed, socket.gethostname()), lease=True)
        version, stored, created, by = (None if part is None else as_text(part) for part in reply)
        origin = f"cluster {self._cluster!r} was created with {stored} at {created} s by {by}"
        if version != LAYOUT_VERSION:
            raise StorageConfigError(
                f"{key}: layout version is {version}, expected {LAYOUT_VERSION}: other members run another release"
            )
        if stored is None or not stored.isdigit() or not 1 <= int(stored) <= SHARDS_MAX:
            raise StorageCorruptError(f"{key}: shards is {stored!r}, expected 1 to {SHARDS_MAX}")
        if shards and int(stored) != shards:
            raise StorageConfigError(
                f"shards: configured {shards}, but {origin}; use {stored}, or another cluster name"
            )
        return int(stored)


def _numbers(pairs: Sequence[tuple[str, int]]) -> str:
    return " ".join([str(number) for _, number in pairs])
