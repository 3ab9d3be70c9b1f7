"""The replicated gossip state and its merge.

The state maps owner → key → entry. Only the owner writes its entries, and it numbers all its writes with one counter. A
replica at *version* v of an owner has that owner's first v writes, except for those overwritten since. One number per
owner therefore describes exactly what a replica lacks. Two rules maintain this invariant:

* A delta is ignored if it starts after the receiver's version (`Delta.since`), because that would leave a gap.
* Entries are sent in sequence order, so a truncated delta is still a valid prefix.

As a result, replicas converge even if deltas are reordered or duplicated.

Start with `merge`. States are immutable. `GossipReplica` holds one process's state and builds its messages, and
`protocol` chooses the peers and reacts to updates.
"""

import hashlib
from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from dbgrains.config import GossipConfig

HASHES_END: Final = 1 << 64

TOMBSTONES_MAX: Final = 10_000


@dataclass(frozen=True, slots=True)
class StateEntry:
    sequence: int
    """The owner's write counter at the time of the write."""

    value: object
    received_at: float = field(default=0.0, compare=False)
    """The local `Clock.now` at receipt. Clocks of different machines are never compared."""


@dataclass(frozen=True, slots=True)
class OwnerEntries:
    version: int = 0
    """The largest sequence number among the entries."""

    entries: Mapping[str, StateEntry] = frozendict()


type State = Mapping[str, OwnerEntries]

NO_ENTRIES: Final = OwnerEntries()

NO_STATE: Final[State] = frozendict()


@dataclass(frozen=True, slots=True)
class Delta:
    """The entries that one owner wrote after version `since`, in sequence order."""

    owner: str
    since: int
    entries: tuple[tuple[str, StateEntry], ...]


@dataclass(frozen=True, slots=True)
class Update:
    """An entry that is new to this replica."""

    owner: str
    key: str
    entry: StateEntry


@dataclass(frozen=True, slots=True)
class Digest:
    """The sender's versions of all owners whose hash is in [low, high).

    An owner in that range that is not listed is unknown to the sender. Owners are identified by an 8-byte hash, because
    a member id takes about 40 bytes.
    """

    low: int
    high: int
    hashes: tuple[int, ...]
    versions: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class DeltaRequest:
    """Requests an owner's entries after `version`."""

    owner_hash: int
    version: int


def hash_of(owner: str) -> int:
    """The hash that identifies an owner in digests. It is stable across processes."""
    return int.from_bytes(hashlib.blake2b(owner.encode(), digest_size=8).digest())


def write(state: State, owner: str, values: Mapping[str, object], now: float) -> State:
    """Return the state after `owner` has written `values`, in order. Only the owner may call this."""
    held = state.get(owner, NO_ENTRIES)
    version = held.version
    entries = dict(held.entries)
    for key, value in values.items():
        version += 1
        entries[key] = StateEntry(version, value, now)
    return {**state, owner: OwnerEntries(version, entries)}


def merge(state: State, deltas: Iterable[Delta], now: float) -> tuple[State, tuple[Update, ...]]:
    """Return `state` with the newer entries of `deltas`, and those entries. `state` itself is not changed.

    A delta that starts after the version held here is skipped, because applying it would hide the entries in between.
    """
    merged: dict[str, OwnerEntries] | None = None
    updates: list[Update] = []
    for item in deltas:
        known = state if merged is None else merged
        held = known.get(item.owner, NO_ENTRIES)
        if held.version < item.since:
            continue
        fresh = [(key, entry) for key, entry in item.entries if entry.sequence > held.version]
        if not fresh:
            continue
        entries = dict(held.entries)
        for key, entry in fresh:
            received = StateEntry(entry.sequence, entry.value, received_at=now)
            entries[key] = received
            updates.append(Update(item.owner, key, received))
        if merged is None:
            merged = dict(state)
        _, newest = fresh[-1]
        merged[item.owner] = OwnerEntries(newest.sequence, entries)
    return (state if merged is None else merged), tuple(updates)


def delta_of(owner: str, held: OwnerEntries, since: int) -> Delta:
    """The entries that a replica at version `since` of this owner lacks."""
    entries = [(key, entry) for key, entry in held.entries.items() if entry.sequence > since]
    if len(entries) > 1:
        entries.sort(key=_sequence)
    return Delta(owner, since, tuple(entries))


def truncate(
    deltas: Iterable[Delta], count_max: int, bytes_max: int, size_of: Callable[[object], int]
) -> tuple[Delta, ...]:
    """Return the longest prefix of `deltas` that fits in one message, but at least one entry."""
    taken: list[Delta] = []
    bytes_left = bytes_max
    for item in deltas:
        if len(taken) >= count_max or bytes_left <= 0:
            break
        size = sum([size_of(entry.value) for _, entry in item.entries])
        if size <= bytes_left:
            bytes_left -= size
            taken.append(item)
            continue
        # This delta ends the message, with as many of its entries as fit.
        entries: list[tuple[str, StateEntry]] = []
        for key, entry in item.entries:
            entry_size = size_of(entry.value)
            is_first = not taken and not entries
            if entry_size > bytes_left and not is_first:
                break
            bytes_left -= entry_size
            entries.append((key, entry))
        if entries:
            taken.append(Delta(item.owner, item.since, tuple(entries)))
        break
    return tuple(taken)


class GossipIndex:
    """The owners of a state, sorted by hash, for building and comparing digests.

    Most versions are equal on both sides of an exchange. Keeping them in one dict lets a set difference find the rest
    without a Python loop over all owners.
    """

    __slots__ = ("_hash_of", "_hashes", "_versions", "owners")

    def __init__(self, state: State = NO_STATE) -> None:
        self.owners: dict[int, str] = {}
        self._hash_of: dict[str, int] = {}
        self._hashes: list[int] = []
        self._versions: dict[int, int] = {}
        for owner, owned in state.items():
            self.set_version(owner, owned.version)

    def set_version(self, owner: str, version: int) -> None:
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
        """A digest of at most `count_max` owners. Consecutive values of `turn` cycle through the hash ranges."""
        hashes = self._hashes
        low, high = 0, HASHES_END
        parts = (len(hashes) + count_max - 1) // count_max  # rounded up
        if parts > 1:
            part = turn % parts
            begin, end = part * count_max, (part + 1) * count_max
            low = hashes[begin] if part else 0
            high = hashes[end] if end < len(hashes) else HASHES_END
            hashes = hashes[begin:end]
        return Digest(low, high, tuple(hashes), tuple(map(self._versions.__getitem__, hashes)))

    def compare(self, digest: Digest) -> tuple[list[tuple[str, int]], tuple[DeltaRequest, ...]]:
        """Return the owners for which we are ahead, each with the sender's version, and requests for those where we
        lag.
        """
        ahead: list[tuple[str, int]] = []
        wanted: list[DeltaRequest] = []
        owners, ours = self.owners, self._versions
        theirs = dict(zip(digest.hashes, digest.versions, strict=True))
        for item, version in sorted(theirs.items() - ours.items()):
            held = ours.get(item, 0)
            if held < version:
                wanted.append(DeltaRequest(item, held))
            elif held > version:
                ahead.append((owners[item], version))
        # The sender has no entries of the owners that are in its digest's range but not in the digest.
        begin = bisect_left(self._hashes, digest.low)
        end = bisect_left(self._hashes, digest.high)
        ahead += [(owners[item], 0) for item in self._hashes[begin:end] if item not in theirs]
        return ahead, tuple(wanted)


def _sequence(item: tuple[str, StateEntry]) -> int:
    return item[1].sequence


class GossipReplica:
    """One process's copy of the gossip state. Each result that is meant for sending fits in one message."""

    __slots__ = ("_acknowledged", "_config", "_index", "_my_id", "_purged", "_size_of", "_turn", "state", "withheld")

    def __init__(self, my_id: str, config: GossipConfig, size_of: Callable[[object], int]) -> None:
        self.state: State = {}
        self.withheld: frozenset[str] = frozenset()
        """Owners whose entries are not relayed."""
        self._my_id = my_id
        self._config = config
        self._size_of = size_of
        self._index = GossipIndex()
        self._acknowledged: dict[str, int] = {}
        """By peer: the version of this process's entries that it is known to have."""
        self._purged: dict[str, None] = {}
        """Tombstones of purged owners, oldest first. Without them, a late delta would bring the owner back."""
        self._turn = 0

    def value_of(self, owner: str, key: str, default: object = None) -> object:
        entry = self.state.get(owner, NO_ENTRIES).entries.get(key)
        return default if entry is None else entry.value

    def write(self, values: Mapping[str, object], now: float) -> list[Update]:
        self.state = write(self.state, self._my_id, values, now)
        own = self.state[self._my_id]
        self._index.set_version(self._my_id, own.version)
        entries = own.entries
        return [Update(self._my_id, key, entries[key]) for key in values]

    def merge(self, deltas: Iterable[Delta], now: float) -> tuple[Update, ...]:
        self.state, updates = merge(self.state, (delta for delta in deltas if delta.owner not in self._purged), now)
        for update in updates:  # in sequence order per owner, so the last one sets the version
            self._index.set_version(update.owner, update.entry.sequence)
        return updates

    def purge(self, owners: Collection[str]) -> None:
        """Delete these owners' entries, and ignore their deltas from now on."""
        self.state = {held: owned for held, owned in self.state.items() if held not in owners}
        for owner in owners:
            self._index.remove(owner)
            self._acknowledged.pop(owner, None)
            self._purged[owner] = None
        while len(self._purged) > TOMBSTONES_MAX:
            del self._purged[next(iter(self._purged))]

    def revive(self, owner: str) -> None:
        """Accept a purged owner's entries again, because it has contacted this process directly."""
        self._purged.pop(owner, None)

    # --- exchanges ----------------------------------------------------------------------------------------

    def own_deltas(self, since: int = 0) -> tuple[Delta, ...]:
        """This process's entries after version `since`. Empty if it has never written any."""
        own = self.state.get(self._my_id)
        return () if own is None else self._truncate([delta_of(self._my_id, own, since)])

    def request_for(self, peer: str) -> tuple[tuple[Delta, ...], Digest]:
        """This process's entries that the peer has not acknowledged, and a digest of the next range of owners."""
        self._turn += 1
        deltas = self.own_deltas(self._acknowledged.get(peer, 0))
        return deltas, self._index.digest(self._turn, self._config.digest_max)

    def reply_to(self, digest: Digest) -> tuple[tuple[Delta, ...], tuple[DeltaRequest, ...]]:
        """The entries that the digest's sender lacks, ours first, and requests for those that we lack."""
        ahead, wanted = self._index.compare(digest)
        if self._my_id in self.state:
            ahead.sort(key=lambda item: item[0] != self._my_id)
        return self._deltas(ahead), wanted

    def wanted_by(self, peer: str, wanted: Iterable[DeltaRequest]) -> tuple[Delta, ...]:
        ahead = []
        for item in wanted:
            owner = self._index.owners.get(item.owner_hash)
            if owner == self._my_id:
                self._acknowledged[peer] = item.version
            if owner is not None:
                ahead.append((owner, item.version))
        return self._deltas(ahead)

    def acknowledged(self, peer: str, deltas: Iterable[Delta]) -> None:
        own = next((item for item in deltas if item.owner == self._my_id), None)
        if own is not None and own.entries:
            self._acknowledged[peer] = own.entries[-1][1].sequence

    def unacknowledged(self, peer: str) -> None:
        """Record that a request to the peer failed, so that the next one resends all our entries."""
        self._acknowledged.pop(peer, None)

    def _deltas(self, ahead: Iterable[tuple[str, int]]) -> tuple[Delta, ...]:
        state = self.state
        relayed = ((owner, since) for owner, since in ahead if owner in state and owner not in self.withheld)
        return self._truncate(delta_of(owner, state[owner], since) for owner, since in relayed)

    def _truncate(self, deltas: Iterable[Delta]) -> tuple[Delta, ...]:
        return truncate(deltas, self._config.max_send, self._config.message_bytes_max, self._size_of)


@dataclass(frozen=True, slots=True)
class Agreement:
    """The values that all members publish, one for each requested key."""

    values: tuple[object, ...]


def agreement(
    state: State,
    members: Collection[str],
    keys: Sequence[str],
    read: Callable[[object], object] = lambda value: value,
) -> Agreement | None:
    """Return the values that all `members` publish for `keys`, or None if any is missing or differs.

    The result reflects only the local state. An agreement ends when a member changes its value or joins without one,
    and can be reached again. `read` extracts the part of a value to compare. An empty set of members has no agreement.
    """
    common: tuple[object, ...] | None = None
    for member_id in members:
        entries = state.get(member_id, NO_ENTRIES).entries
        values = []
        for key in keys:
            entry = entries.get(key)
            if entry is None:
                return None
            values.append(read(entry.value))
        if common is None:
            common = tuple(values)
        elif common != tuple(values):
            return None
    return None if common is None else Agreement(common)
