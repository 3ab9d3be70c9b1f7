"""StateStore: the place where the states of grains are kept. A small interface, for databases of your own too.

A store keeps one record for each identity. The record has a version, named values and named maps, all of them bytes.
`write` changes any of them in one step. It names the version that it replaces and is made by an activation, whose token
the store compares. A store only compares and writes. What a refusal means is decided by the session of the activation
(`dbgrains/state/session`), in the same way for every store.

`dbgrains/interfaces/state_index` adds to this how grains are found by what they have saved.

`dbgrains/state/memory` has the store for one process, `dbgrains/state/store_selection` the one for identity
storages, and `dbgrains/backends/postgres/state` the one for PostgreSQL. Check another one with the suite
`dbgrains.testing.conformance.state_store`, and give it to a cluster as an extension whose `attach` sets
`cluster.states`.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, Protocol, runtime_checkable

from dbgrains.interfaces.state_index import IndexWrite

if TYPE_CHECKING:
    from dbgrains.actor.fence import Gate
    from dbgrains.model.identity import ClusterIdentity

UNNAMED: Final = ""
"""The name of the value that `RedisGrainState` reads and writes."""

OWNER: Final = "@"
"""Name of the value that records which `State` owns the unnamed value."""

SCAN_MAX: Final = 1000


PAGE_BYTES: Final = 1_000_000
"""A `scan` or `read` ends early with the value by which it has so many bytes: large values take their time."""


class SaveCode(Enum):
    """Answer to a fenced write."""

    OK = "OK"
    FENCED = "FENCED"
    CONFLICT = "CONFLICT"
    OUTDATED = "OUTDATED"
    """A reminder of the write has another version than its writer has read. Nothing was written."""


@dataclass(frozen=True, slots=True)
class SaveReply:
    """The result of a fenced write, and what stands in its way."""

    code: SaveCode
    version: int = 0
    """OK: the version written. CONFLICT: the version found."""
    owner: str = ""
    """FENCED: the present owner of the record, or '' if there is none."""


class FencedContext(Protocol):
    """The part of a grain's context that its state needs."""

    @property
    def cluster_identity(self) -> ClusterIdentity: ...

    @property
    def token(self) -> int: ...

    @property
    def gate(self) -> Gate | None: ...

    @property
    def system(self) -> Any: ...


@dataclass(frozen=True, slots=True)
class StoredValues:
    """The named values of a record. Its maps are read by entry."""

    version: int
    values: Mapping[str, bytes]
    write_id: str = field(default="", repr=False)
    index_versions: str = ""
    """The indexes that the last writer has kept: see `IndexWrite`."""
    maps: Sequence[str] = field(default=(), compare=False)
    """Names of the record's maps, for detecting renames. A store may omit them, or include maps that are empty now."""


@dataclass(frozen=True, slots=True)
class MapWrite:
    entries: Mapping[bytes, bytes | None] = field(default_factory=dict)
    """New values by key. None removes the entry."""
    drops_before: bytes | None = None
    """Entries with smaller keys are removed first, `drops_max` of them at most."""
    clears: bool = False
    """All entries are removed first."""

    @property
    def drops_max(self) -> int:
        """Number of old entries that are dropped at most: more than come, so that they become fewer."""
        return SCAN_MAX + sum(value is not None for value in self.entries.values())


@dataclass(frozen=True, slots=True)
class ReminderWrite:
    """New state of a reminder of the same grain. `dbgrains/reminders/store` explains the parts of a reminder."""

    due_us: int = 0
    at_us: int | None = None
    """Moment to look at it next. None removes the reminder."""
    plan: str = ""
    progress: str = "{}"
    before: int | None = None
    """Version that it must have, or nothing at all is written."""
    asked: object = field(default=None, compare=False)
    """The request of the program, if it was for a time from now on, or for a call, which gets a number. It is the same
    when it comes again."""


@dataclass(frozen=True, slots=True)
class Write:
    """Changes of one record, which take effect together or not at all."""

    values: Mapping[str, bytes | None] = field(default_factory=dict)
    """New values by name. None removes the value."""
    maps: Mapping[str, MapWrite] = field(default_factory=dict)
    reminders: Mapping[str, ReminderWrite] = field(default_factory=dict)
    """Changes of the grain's reminders by name: only for stores that `KeepsReminders` describes."""
    forgets: bool = False
    """True to remove all that is stored for the grain, its reminders included, before those of this write. Calls of the
    outbox that are due stay. `values` are not written, and `maps` only name some that are removed. The activation can't
    write any more after it, and neither can older ones. Only for stores that `ForgetsGrains` describes. The answer has
    0 as the version."""
    index: IndexWrite | None = None
    """Changes of the indexes of the kind: only for stores that `IndexedStore` describes. None if its class has none."""
    id: str = field(default_factory=lambda: uuid.uuid4().hex, compare=False)
    """Tells a repeated write from another one."""
    done_calls: Sequence[tuple[str, str]] = ()
    """Stored calls that go with a write that forgets, each by its grain and number. Only in a transaction of a
    `TransactionalStore` that keeps reminders."""


@dataclass(frozen=True, slots=True)
class KeyRange:
    """Entries of a map from key `first` to before key `until`, in the order of the bytes of their keys."""

    first: bytes = b""
    until: bytes | None = None
    """None: up to the last entry."""


class StateStore(Protocol):
    """Keeps a record for each identity. Raises StorageErrors; after one it is unknown whether a write took effect."""

    async def open(self, activation: FencedContext) -> StoredValues:
        """Read the values of a record. No older activation of the identity can write from then on."""

    async def write(self, activation: FencedContext, version: int, write: Write) -> SaveReply:
        """Change the record from `version` to the next one, unless it has another one, or `activation` is too old.

        A write that comes again, with the same id and version, is one write. An empty one only raises the version:
        other writes over `version`, which may still be on their way, can't take effect any more.
        """

    async def read(self, activation: FencedContext, name: str, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Read entries of the map `name`, `SCAN_MAX` at most. None where there is none.

        The values of the first keys, if all of them have more than `PAGE_BYTES`.
        """

    async def scan(
        self, activation: FencedContext, name: str, key_range: KeyRange, count: int, *, backwards: bool = False
    ) -> Sequence[tuple[bytes, bytes]]:
        """Read the first `count` entries of `key_range` in the order of their keys, or the last ones, backwards.

        Fewer if they have more than `PAGE_BYTES`: see `is_last_page`.
        """

    async def count(self, activation: FencedContext, name: str, key_range: KeyRange) -> int:
        """Count the entries of `key_range`."""


def is_last_page(page: Sequence[tuple[bytes, bytes]], count: int) -> bool:
    """True if no entries follow those that a `scan` for `count` entries has returned."""
    return len(page) < min(count, SCAN_MAX) and sum(len(value) for _, value in page) < PAGE_BYTES


@runtime_checkable
class ReadableStore(Protocol):
    """A StateStore whose records can be read by others than their activations."""

    async def look(self, identity: FencedContext) -> StoredValues:
        """Read the values of a record as `open` does, and change nothing. The token of `identity` means nothing."""


@runtime_checkable
class KeepsReminders(Protocol):
    """A StateStore whose `write` can change reminders in the same step."""

    def keeps(self, reminders: Any) -> bool:
        """True if the reminders in this ReminderStore are kept where the states are."""


@runtime_checkable
class ForgetsGrains(Protocol):
    """A StateStore whose `write` knows `Write.forgets`."""

    forgets_grains: bool


class StateTransaction(Protocol):
    """A transaction of a database, in which the state of one grain is written with an application's own data."""

    connection: Any
    """The database driver's connection."""

    async def check(self, version: int) -> SaveReply:
        """Keep other writers out until the transaction ends. The answer is that to a write over `version`."""

    async def write(self, version: int, write: Write) -> SaveReply:
        """Change the record as `StateStore.write` does. It takes effect with the transaction."""

    async def begin_part(self) -> Any:
        """Begin a part that can be undone by itself (a savepoint). Parts may contain others, and never overlap."""

    async def end_part(self, part: Any, *, commits: bool) -> None:
        """Keep what was done since `begin_part`, or undo it."""

    async def end(self, *, commits: bool) -> None:
        """Commit what was done, or undo it."""


@runtime_checkable
class TransactionalStore(Protocol):
    """A StateStore with transactions that an application may share."""

    async def begin(self, activation: FencedContext) -> StateTransaction:
        """Begin a transaction on the record of `activation`."""
