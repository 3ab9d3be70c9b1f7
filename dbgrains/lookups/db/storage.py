"""`IdentityStorage`: the calls that `DbIdentityLookup` makes to a database, each one atomic per shard.

To support another database, implement this protocol and pass the suite `dbgrains.testing.conformance.identity_storage`.
`dbgrains/backends/` has the implementations for Redis and for memory.

Each shard stores a lease row per member incarnation and an activation record (owner, fencing token) per identity. It
must detect possible data loss, and then start a new generation and a quarantine without new grants (see `lease`). Times
are in seconds on the *database's* clock; a member never sends its own.

All calls are idempotent for the same arguments. All raise StorageUnavailableError (the outcome is unknown),
StorageConfigError or StorageCorruptError (a key of the whole shard can't be read), and no other errors.
"""

from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol, runtime_checkable

from dbgrains.interfaces.state_index import Index, IndexWrite
from dbgrains.interfaces.state_store import KeyRange, SaveCode, SaveReply, StoredValues, Write
from dbgrains.lookups.db.lease import (
    Claimed,
    ClaimReply,
    Corrupt,
    Held,
    LeaseCode,
    LeaseReply,
    NoLease,
    Quarantined,
    ReassertCode,
    StaleRequest,
)

__all__ = [
    "ClaimReply",
    "Claimed",
    "Corrupt",
    "Held",
    "IdentityStorage",
    "IndexedStorage",
    "LeaseCode",
    "LeaseReply",
    "LeaseTerms",
    "NoLease",
    "Quarantined",
    "ReassertCode",
    "Record",
    "SaveCode",
    "SaveReply",
    "StaleRequest",
    "SweepCode",
    "SweepReply",
    "ValueStorage",
    "check_batch",
]


@dataclass(frozen=True, slots=True)
class LeaseTerms:
    """The lease timings of a member, in seconds. See `LeaseConfig`."""

    ttl_s: float
    gap_s: float
    quarantine_s: float


@dataclass(frozen=True, slots=True)
class Record:
    """An activation record, as `lookup` returns it."""

    member_id: str
    token: int
    address: str
    """'' when the owner has no lease row any more."""
    live: bool
    lease_age_s: float | None = field(default=None, compare=False)
    """Time since the owner renewed its lease, by the database's clock. None when the owner has no row any more."""


class SweepCode(Enum):
    """Result of SWEEP: done, or skipped because the shard is quarantined or the owner has a lease."""

    DONE = "OK"
    QUARANTINED = "QUAR"
    ALIVE = "ALIVE"


@dataclass(frozen=True, slots=True)
class SweepReply:
    """Progress in deleting the records of a member that is gone."""

    code: SweepCode
    deleted: int = 0
    left: int = 0
    """Index entries of the owner that remain. 0 means that its row is gone as well."""


class IdentityStorage(Protocol):
    """The database operations that the lookup needs.

    `key` is always a `model.identity.key_form`, and `shard` is `shard_of(key, shards)`. A batch has at most `batch_max`
    items, all in one shard.
    """

    @property
    def shards(self) -> int:
        """The number of shards. Fixed when the cluster first uses the database; known after `start`."""

    batch_max: int

    async def start(self, cluster: str, terms: LeaseTerms, *, operation_timeout_s: float) -> None:
        """Connect, and check the server (version, role, mode, eviction, permission) and the stored number of shards.

        Raises StorageConfigError, StorageAuthError or StorageUnavailableError; each error names the server and says
        what to do.
        """

    async def stop(self) -> None:
        """Disconnect. Leases and records stay as they are. Idempotent."""

    async def join(self, shard: int, member: str, nonce: str, address: str, token_seen: int) -> LeaseReply:
        """Acquire a lease. `nonce` distinguishes processes that use the same member ID."""

    async def renew(
        self, shard: int, member: str, nonce: str, *, token_seen: int, generation: int, more: bool
    ) -> LeaseReply:
        """Extend the lease. `more` is True while re-assertion is unfinished, and extends a running quarantine."""

    async def claim(
        self, shard: int, member: str, nonce: str, claims: Sequence[tuple[str, int]], *, generation: int
    ) -> list[ClaimReply]:
        """Claim (key, request number) pairs. Request numbers increase per member, and a retry reuses its number.

        Returns NoLease if the member has no valid lease, or `generation` is not the shard's current generation.
        """

    async def lookup(self, shard: int, keys: Sequence[str]) -> list[Record | Corrupt | None]:
        """Read the records of `keys`, and change nothing."""

    async def release(self, shard: int, member: str, tokens: Sequence[tuple[str, int]]) -> int:
        """Delete the records that are exactly (member, token). Returns how many there were."""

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
        """Verify the member's records. With `restore`, recreate missing records during a quarantine.

        Returns None if the lease or shard is missing, or `generation` is not current. The member must then renew.
        """

    async def records_of(self, shard: int, member: str, cursor: int) -> tuple[int, list[tuple[str, int]]]:
        """Read a page of the (key, token) records of `member`. Start with cursor 0. The last page returns cursor 0."""

    async def leave(self, shard: int, member: str, nonce: str) -> bool:
        """End the lease. The member has already stopped all its activations."""

    async def kill(self, shard: int, members: Sequence[str], view: int | None) -> list[float] | None:
        """Forbid renewal. Returns the remaining lease seconds per member, or None if the view is no longer `view`."""

    async def retire(self, shard: int, member: str, nonce: str) -> bool:
        """End a lease immediately. The caller must have proof that the process is dead."""

    async def expired_members(self, shard: int, grace_s: float) -> list[str]:
        """Return the members whose lease expired more than `grace_s` ago."""

    async def sweep(self, shard: int, owner: str, grace_s: float) -> SweepReply:
        """Delete one batch of records of a member that has been dead for more than `grace_s`."""


class KeyListing(Protocol):
    """A storage that can list the keys of a member's records without reading the records, which costs much less."""

    async def keys_of(self, shard: int, member: str, cursor: int) -> tuple[int, list[str]]:
        """Read a page of keys; cursors as in `records_of`. Some records may be gone, or belong to other members."""


@runtime_checkable
class ValueStorage(Protocol):
    """An identity storage that also persists the declared state of grains: named values and maps.

    The methods match `StateStore`, but take a shard and key instead of an activation.
    """

    async def open(self, shard: int, key: str) -> StoredValues:
        """Read the values of a record."""

    async def write(self, shard: int, key: str, member: str, token: int, version: int, write: Write) -> SaveReply:
        """Write values and maps. This is the fenced write: it applies only if the record is exactly (member, token)."""

    async def read(self, shard: int, key: str, name: str, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Read entries of a map."""

    async def scan(
        self, shard: int, key: str, name: str, key_range: KeyRange, count: int, *, backwards: bool = False
    ) -> Sequence[tuple[bytes, bytes]]:
        """Read entries of a map in the order of their keys."""

    async def count(self, shard: int, key: str, name: str, key_range: KeyRange) -> int:
        """Count entries of a map."""


@runtime_checkable
class IndexedStorage(ValueStorage, Protocol):
    """A ValueStorage that supports `Write.index`. The methods match `IndexedStore`; each shard has its own indexes."""

    @property
    def shards(self) -> int: ...

    async def find(self, shard: int, index: Index, entries: KeyRange, count: int) -> Sequence[bytes] | None: ...

    async def keep_indexes(self, shard: int, kind: str, versions: str) -> None: ...

    def not_indexed(self, kind: str, versions: str) -> AsyncIterator[tuple[int, Sequence[str]]]:
        """Scan all shards for state that is missing from the indexes."""

    async def add_to_indexes(self, shard: int, key: str, version: int, index: IndexWrite) -> bool: ...

    async def complete(self, shard: int, kind: str, versions: Mapping[str, str], members: Collection[str]) -> str: ...


@runtime_checkable
class PagedIndexStorage(IndexedStorage, Protocol):
    """An IndexedStorage with the optional methods of `PagedIndexStore`, for one shard."""

    async def find_descending(
        self, shard: int, index: Index, entries: KeyRange, count: int
    ) -> Sequence[bytes] | None: ...

    async def count_entries(self, shard: int, index: Index, entries: KeyRange) -> int | None: ...


def check_batch(keys: Sequence[str], batch_max: int) -> None:
    if len(keys) > batch_max:
        raise ValueError(f"{len(keys)} records in one batch; expected at most {batch_max}")
    if len(set(keys)) != len(keys):
        raise ValueError("a record appears twice in one batch")
