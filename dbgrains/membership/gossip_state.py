"""Gossip state and its merge.

The state is a map: owner → key → entry (sequence number, value, when it was received here). Only the owner of an entry
raises its number, and each owner counts all its keys with one counter. So a member that holds an owner's state at
*version* v holds everything that the owner had written up to its v-th write, except what was overwritten since. One
number per owner therefore says exactly what a member lacks. Two rules keep that true:

* news of an owner begins where the receiver's version ends (`News.since`); if it begins later, something in between
  is missing and the news is not taken;
* entries travel in the order in which they were written, so a message that is cut short still holds the first ones.

So members can exchange entries in any order, and more than once, and end with the same state.

Start reading with `merge`. `GossipReplica` is one process's copy of the state and prepares its messages; `agreement`
tells whether all members publish the same. Nothing here sends or waits. States are never changed: functions return new
ones. `protocol` decides which members are asked and what follows from an entry.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, TypeAlias

from dbgrains.config import GossipConfig

HASHES_END: Final = 1 << 64


@dataclass(frozen=True, slots=True)
class StateEntry:
    """Value that an owner published under one key."""

    sequence: int
    """Counter of the owner when it wrote the value."""

    value: object
    received_at: float = field(default=0.0, compare=False)
    """Time when it was received here, in `Clock.now` time. Times of other machines are never compared."""


@dataclass(frozen=True, slots=True)
class OwnerEntries:
    version: int = 0
    """Largest sequence number among the entries."""

    entries: Mapping[str, StateEntry] = field(default_factory=lambda: MappingProxyType({}))


State: TypeAlias = Mapping[str, OwnerEntries]

NOTHING: Final = OwnerEntries()

NO_STATE: Final[State] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class News:
    """Entries that one owner wrote after its version `since`, in order."""

    owner: str
    since: int
    entries: tuple[tuple[str, StateEntry], ...]


@dataclass(frozen=True, slots=True)
class Update:
    """An entry that was not known here before."""

    owner: str
    key: str
    entry: StateEntry


@dataclass(frozen=True, slots=True)
class Digest:
    """Versions that the sender holds, of the owners whose hash is in [low, high).

    An owner in that range that is not mentioned is unknown to the sender. Owners are named by a hash of 8 bytes,
    because an id has 40.
    """

    low: int
    high: int
    hashes: tuple[int, ...]
    versions: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Wanted:
    """Request for the entries of an owner after `version`."""

    owner_hash: int
    version: int


def hash_of(owner: str) -> int:
    """Hash that names an owner in digests; the same in every process."""
    return int.from_bytes(hashlib.blake2b(owner.encode(), digest_size=8).digest())


def write(state: State, owner: str, values: Mapping[str, object], now: float) -> State:
    """State after `owner` has written `values`, in their order. Only the owner itself may do that."""
    held = state.get(owner, NOTHING)
    version = held.version
    entries = dict(held.entries)
    for key, value in values.items():
        version += 1
        entries[key] = StateEntry(version, value, now)
    return {**state, owner: OwnerEntries(version, entries)}


def merge(state: State, news: Iterable[News], now: float) -> tuple[State, tuple[Update, ...]]:
    merged: dict[str, OwnerEntries] | None = None
    updates: list[Update] = []
    for item in news:
        known = state if merged is None else merged
        held = known.get(item.owner, NOTHING)
        if held.version < item.since:
            continue
        fresh = [(key, entry) for key, entry in item.entries if entry.sequence > held.version]
        if not fresh:
            continue
        entries = dict(held.entries)
        for key, entry in fresh:
            entry = entries[key] = StateEntry(entry.sequence, entry.value, now)
            updates.append(Update(item.owner, key, entry))
        if merged is None:
            merged = dict(state)
        merged[item.owner] = OwnerEntries(fresh[-1][1].sequence, entries)
    return (state if merged is None else merged), tuple(updates)


def news_of(owner: str, held: OwnerEntries, since: int) -> News:
    """Entries that a member lacks if it holds version `since` of this owner."""
    entries = [(key, entry) for key, entry in held.entries.items() if entry.sequence > since]
    if len(entries) > 1:
        entries.sort(key=_sequence)
    return News(owner, since, tuple(entries))


def cut(news: Iterable[News], count_max: int, bytes_max: int, size_of: Callable[[object], int]) -> tuple[News, ...]:
    """Return as much of `news` as fits into one message: the first part, and at least one entry."""
    kept: list[News] = []
    room = bytes_max
    for item in news:
        if len(kept) >= count_max or room <= 0:
            break
        size = sum([size_of(entry.value) for _, entry in item.entries])
        if size > room:
            entries: list[tuple[str, StateEntry]] = []
            for key, entry in item.entries:
                if (size := size_of(entry.value)) > room and (kept or entries):
                    break
                room -= size
                entries.append((key, entry))
            if entries:
                kept.append(News(item.owner, item.since, tuple(entries)))
            break
        room -= size
        kept.append(item)
    return tuple(kept)


class GossipIndex:
    """Owners of a state by hash, sorted, so that ranges of them can be compared.

    The index stands beside the state and is told of its changes. The versions are in one dict by hash: most of what two
    members compare is equal, and comparing dicts finds that out without looking at each owner.
    """

    __slots__ = ("_hash_of", "_hashes", "_versions", "owners")

    def __init__(self, state: State = NO_STATE) -> None:
        self.owners: dict[int, str] = {}
        self._hash_of: dict[str, int] = {}
        self._hashes: list[int] = []
        self._versions: dict[int, int] = {}
        for owner, owned in state.items():
            self.held(owner, owned.version)

    def held(self, owner: str, version: int) -> None:
        key = self._hash_of.get(owner)
        if key is None:
            key = self._hash_of[owner] = hash_of(owner)
            self.owners[key] = owner
            insort(self._hashes, key)
        self._versions[key] = version

    def remove(self, owner: str) -> None:
        key = self._hash_of.pop(owner, None)
        if key is not None:
            del self.owners[key], self._versions[key]
            del self._hashes[bisect_left(self._hashes, key)]

    def digest(self, turn: int, count_max: int) -> Digest:
        """Versions of `count_max` owners; the next `turn` gives the next range, and starts again at the end."""
        hashes = self._hashes
        low, high = 0, HASHES_END
        parts = -(-len(hashes) // count_max)
        if parts > 1:
            part = turn % parts
            begin, end = part * count_max, (part + 1) * count_max
            low = hashes[begin] if part else 0
            high = hashes[end] if end < len(hashes) else HASHES_END
            hashes = hashes[begin:end]
        return Digest(low, high, tuple(hashes), tuple(map(self._versions.__getitem__, hashes)))

    def compare(self, digest: Digest) -> tuple[list[tuple[str, int]], tuple[Wanted, ...]]:
        """Two lists: owners of which more is known here, with the version that the other side holds; and entries that
        are wanted here."""
        ahead: list[tuple[str, int]] = []
        wanted: list[Wanted] = []
        owners, ours = self.owners, self._versions
        theirs = dict(zip(digest.hashes, digest.versions, strict=True))
        for item, version in sorted(theirs.items() - ours.items()):
            held = ours.get(item, 0)
            if held < version:
                wanted.append(Wanted(item, held))
            elif held > version:
                ahead.append((owners[item], version))
        begin = bisect_left(self._hashes, digest.low)
        end = bisect_left(self._hashes, digest.high)
        ahead += [(owners[item], 0) for item in self._hashes[begin:end] if item not in theirs]
        return ahead, tuple(wanted)


def _sequence(item: tuple[str, StateEntry]) -> int:
    return item[1].sequence


class GossipReplica:
    """One process's copy of all entries, and the own version that each peer is known to hold.

    What it returns for a message fits into one message.
    """

    __slots__ = ("_committed", "_config", "_index", "_my_id", "_size_of", "_turn", "state", "withheld")

    def __init__(self, my_id: str, config: GossipConfig, size_of: Callable[[object], int]) -> None:
        self.state: State = {}
        self.withheld: frozenset[str] = frozenset()
        """Owners whose entries are not passed on."""
        self._my_id = my_id
        self._config = config
        self._size_of = size_of
        self._index = GossipIndex()
        self._committed: dict[str, int] = {}
        self._turn = 0

    def value_of(self, owner: str, key: str, default: object = None) -> object:
        entry = self.state.get(owner, NOTHING).entries.get(key)
        return default if entry is None else entry.value

    def write(self, values: Mapping[str, object], now: float) -> list[Update]:
        self.state = write(self.state, self._my_id, values, now)
        own = self.state[self._my_id]
        self._index.held(self._my_id, own.version)
        entries = own.entries
        return [Update(self._my_id, key, entries[key]) for key in values]

    def merge(self, news: Iterable[News], now: float) -> tuple[Update, ...]:
        self.state, updates = merge(self.state, news, now)
        for update in updates:  # an owner's in their order: the last one is the version that is held now
            self._index.held(update.owner, update.entry.sequence)
        return updates

    def forget(self, owners: Collection[str]) -> None:
        """Remove these owners and what is known of them as peers."""
        self.state = {held: owned for held, owned in self.state.items() if held not in owners}
        for owner in owners:
            self._index.remove(owner)
            self._committed.pop(owner, None)

    # --- an exchange --------------------------------------------------------------------------------------

    def own_news(self, since: int = 0) -> tuple[News, ...]:
        """Entries that this process wrote after its version `since`; empty when it never wrote any."""
        own = self.state.get(self._my_id)
        return () if own is None else self._cut([news_of(self._my_id, own, since)])

    def request_for(self, peer: str) -> tuple[tuple[News, ...], Digest]:
        """Own entries that the peer lacks, and a digest for it to compare. Each call takes the next range of owners."""
        self._turn += 1
        news = self.own_news(self._committed.get(peer, 0))
        return news, self._index.digest(self._turn, self._config.digest_max)

    def reply_to(self, digest: Digest) -> tuple[tuple[News, ...], tuple[Wanted, ...]]:
        """Entries that the sender of the digest lacks, own ones first, and those that are lacking here."""
        ahead, wanted = self._index.compare(digest)
        if self._my_id in self.state:
            ahead.sort(key=lambda item: item[0] != self._my_id)
        return self._news(ahead), wanted

    def wanted_by(self, peer: str, wanted: Iterable[Wanted]) -> tuple[News, ...]:
        ahead = []
        for item in wanted:
            owner = self._index.owners.get(item.owner_hash)
            if owner == self._my_id:
                self._committed[peer] = item.version
            if owner is not None:
                ahead.append((owner, item.version))
        return self._news(ahead)

    def received(self, peer: str, news: Iterable[News]) -> None:
        own = next((item for item in news if item.owner == self._my_id), None)
        if own is not None and own.entries:
            self._committed[peer] = own.entries[-1][1].sequence

    def not_received(self, peer: str) -> None:
        """Note that it is unknown what the peer has received: it gets all own entries again."""
        self._committed.pop(peer, None)

    def _news(self, ahead: Iterable[tuple[str, int]]) -> tuple[News, ...]:
        state = self.state
        passed_on = ((owner, since) for owner, since in ahead if owner in state and owner not in self.withheld)
        return self._cut(news_of(owner, state[owner], since) for owner, since in passed_on)

    def _cut(self, news: Iterable[News]) -> tuple[News, ...]:
        return cut(news, self._config.max_send, self._config.message_bytes_max, self._size_of)

    def __repr__(self) -> str:
        return f"GossipReplica({self._my_id}, {len(self.state)} owners)"


@dataclass(frozen=True, slots=True)
class Agreement:
    """Values that all members publish, one per key that was asked for."""

    values: tuple[object, ...]


def agreement(
    state: State,
    members: Collection[str],
    keys: Sequence[str],
    read: Callable[[object], object] = lambda value: value,
) -> Agreement | None:
    """The values that all `members` hold for `keys`; None while a member publishes none or another value.

    Each member publishes its own value. A member that joins without a value ends an agreement, and so does one that
    changes its value; the agreement can come back. The answer is about the state that is known here.

    `read` takes from a value what has to be equal. Without members there is no agreement.
    """
    common: tuple[object, ...] | None = None
    for member_id in members:
        entries = state.get(member_id, NOTHING).entries
        said = []
        for key in keys:
            entry = entries.get(key)
            if entry is None:
                return None
            said.append(read(entry.value))
        if common is None:
            common = tuple(said)
        elif common != tuple(said):
            return None
    return None if common is None else Agreement(common)
