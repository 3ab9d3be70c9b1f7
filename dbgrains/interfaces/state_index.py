"""Indexes: how a StateStore finds grains by what their states have, without reading each of them.

Each kind of grains has indexes of its own, one for each state that is declared with `index=True`, and `LISTED` for all
its grains. A grain has at most one value in an index. `Write.index` changes it in the step that saves the states.

An entry of an index is `<kind>/<name>/<value> 0 <identity>`, and all entries of a store are in the order of their
bytes. So a search is one range of entries. `dbgrains/state/search/index` makes the values, whose bytes have the order
of what was saved. A 0 in them is followed by 255, so that no value looks like the end of a shorter one.

A record says which indexes its last writer has kept: a program that doesn't know an index may write, too. An index is
complete once all records of the kind have been looked at, and until such a program comes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, runtime_checkable

import msgspec

from dbgrains.model.identity import encoded

if TYPE_CHECKING:
    from dbgrains.interfaces.state_store import FencedContext, KeyRange

LISTED: Final = "*"
"""Name of the index that has all grains of a kind, with an empty value. No state can have that name."""

VERSION_MARK: Final = "~"
"""Begins each version of an index behind the id of a write."""

INDEX_LABEL: Final = "index:"
"""Begins the label of a member that has the versions of the indexes of a kind."""

BASE_MARK: Final = "~+"
"""In that label, precedes the base versions of indexes with upgrade functions. A base version ignores those."""

END_OF_VALUE: Final = b"\x00"


class Index(NamedTuple):
    kind: str
    """Name of the kind, percent-encoded."""
    name: str
    version: str
    """A few characters that change with the type, the default and the upgrade functions of the state."""

    @property
    def beginning(self) -> bytes:
        """The first bytes of each of its entries."""
        return f"{self.kind}/{self.name}/".encode()

    @property
    def end(self) -> bytes:
        """The smallest bytes behind all its entries."""
        return f"{self.kind}/{self.name}0".encode()  # 0 follows / in ASCII


class FindGrains(msgspec.Struct, frozen=True):
    """A search for grains of a kind, which members can ask each other: the first entries in a range of an index."""

    kind: str
    name: str
    version: str
    first: bytes
    until: bytes
    count: int = 0
    descending: bool = False
    counts: bool = False
    """Count the entries instead of reading them. This field and `descending` need `Feature.FIND_PAGES`."""

    def after(self, entry: bytes) -> FindGrains:
        """The rest of this search after an entry. The range never grows, whatever the entry is."""
        if self.descending:
            return msgspec.structs.replace(self, until=min(self.until, entry))
        return msgspec.structs.replace(self, first=max(self.first, entry + b"\x00"))

    @property
    def index(self) -> Index:
        return Index(encoded(self.kind), self.name, self.version)


class FoundGrains(msgspec.Struct, frozen=True):
    """The reply to a `FindGrains`: index entries, or their number."""

    entries: list[bytes]
    total: int = 0


class IndexProgress(msgspec.Struct):
    """Progress of a member that adds the grains of a kind to their indexes."""

    looked_at: int = 0
    added: int = 0
    is_running: bool = True
    problem: str = ""
    """The reason why it has ended early."""


@dataclass(frozen=True, slots=True)
class IndexWrite:
    """The part of a write that is for the indexes of the kind."""

    versions: str = ""
    """The versions of all indexes that the writer keeps, each behind a `VERSION_MARK`."""
    values: Mapping[str, bytes | None] = field(default_factory=dict)
    """New values by the names of their indexes. None removes the entry."""


def entry_of(grain: str, name: str, value: bytes) -> bytes:
    """The entry of a grain, which is given as `key_form` names it, in one index of its kind."""
    kind, _, identity = grain.partition("/")
    return b"%b/%b/%b%b%b" % (kind.encode(), name.encode(), value, END_OF_VALUE, identity.encode())


def identity_in(entry: bytes) -> str:
    """The identity in an entry, percent-encoded."""
    return entry.rpartition(END_OF_VALUE)[2].decode()


def split_write_id(stored: str) -> tuple[str, str]:
    """The id of the last write of a record, and the versions of the indexes that it has kept."""
    id, mark, versions = stored.partition(VERSION_MARK)
    return id, mark + versions


def joined(versions: Iterable[str]) -> str:
    """Versions of indexes as `IndexWrite` has them."""
    return "".join(f"{VERSION_MARK}{version}" for version in sorted(versions))


def versions_in(versions: str) -> frozenset[str]:
    return frozenset(versions.split(VERSION_MARK)) - {""}


def lacks(kept: str, versions: str) -> bool:
    """True if the writer that has `kept` these indexes didn't know one of `versions`."""
    return not versions_in(versions) <= versions_in(kept)


@runtime_checkable
class IndexedStore(Protocol):
    """A StateStore that knows `Write.index`, and finds records by it."""

    async def find(self, index: Index, entries: KeyRange, count: int) -> Sequence[bytes] | None:
        """The first `count` entries in a range, `SCAN_MAX` at most. None while the index is not complete."""

    async def keep_indexes(self, activation: FencedContext, versions: str) -> None:
        """Called before an activation writes: the indexes of its kind that are not among `versions`, which its program
        keeps, are not complete any more."""

    def not_indexed(self, kind: str, versions: str) -> AsyncIterator[tuple[int, Sequence[str]]]:
        """Look at all records of a kind, part by part. Each part is the number of records that were looked at, and the
        identities of those that were last written without one of these indexes."""

    async def add_to_indexes(self, record: FencedContext, version: int, index: IndexWrite) -> bool:
        """Change the entries of a record, active or not. False, and no change, if it has another version."""

    async def complete(self, kind: str, versions: Mapping[str, str], members: Collection[str]) -> str:
        """Note that these indexes, given by name, are complete. `members` are all that may write now, by their ids.

        Returns the id of another member that may still write, and then nothing is noted; '' if there is none. Without
        `versions` it only asks for that.
        """


@runtime_checkable
class PagedIndexStore(Protocol):
    """Optional methods of an IndexedStore, for `find(..., descending=True)` and `count()`."""

    async def find_descending(self, index: Index, entries: KeyRange, count: int) -> Sequence[bytes] | None:
        """The last `count` entries in a range, last first, `SCAN_MAX` at most. None while the index is incomplete."""

    async def count_entries(self, index: Index, entries: KeyRange) -> int | None:
        """The number of entries in a range. None while the index is incomplete."""
