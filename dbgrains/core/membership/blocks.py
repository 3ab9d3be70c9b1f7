"""The replicated block list: the member ids that have been blocked.

Each id has one versioned entry, either blocked or cleared. A higher version wins. At equal versions, blocked wins over
cleared, and the earlier block wins so that the original reason is kept. Merging is therefore order-independent.

Each member expires an entry by its own clock, so others may still gossip it afterwards. `BlockListReplica` keeps a
tombstone with the expired version, and accepts only higher ones.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from heapq import nsmallest
from typing import Final

GOSSIPED_MAX: Final = 500
"""Only this many of the newest entries are published. Older ones have reached all members by then."""

ENTRY_BYTES: Final = 512
"""Space reserved for one entry in a gossip message: two ids and a reason."""

ENTRIES_MAX: Final = 10_000

TOMBSTONES_MAX: Final = 10_000

REASON_MAX: Final = 200
"""Maximum length of a reason, in characters."""


@dataclass(frozen=True, slots=True)
class BlockEntry:
    version: int
    blocked: bool
    """False if the block was cleared."""

    since: float
    """Unix time on the wall clock of `by`."""

    reason: str
    by: str
    """The id of the member that wrote the entry."""

    def supersedes(self, other: BlockEntry) -> bool:
        """True if this entry wins over `other`, an entry for the same member id."""
        return self._weight > other._weight

    @property
    def _weight(self) -> tuple[int, bool, float, str, str]:
        return self.version, self.blocked, -self.since, self.reason, self.by


type Blocks = Mapping[str, BlockEntry]

type Changes = list[tuple[str, BlockEntry]]


def blocked(blocks: Blocks, member_id: str, *, reason: str, by: str, wall: float, after: int = 0) -> Blocks:
    """Return the entries after `by` has blocked a member. An existing block keeps its reason.

    `after` is the version of the member's tombstone, if any.
    """
    before = blocks.get(member_id)
    if before is not None and before.blocked:
        return blocks
    version = 1 + (after if before is None else before.version)
    return _bounded(
        {**blocks, member_id: BlockEntry(version=version, blocked=True, since=wall, reason=reason[:REASON_MAX], by=by)}
    )


def cleared(blocks: Blocks, member_id: str, *, by: str, wall: float) -> Blocks:
    before = blocks.get(member_id)
    if before is None or not before.blocked:
        return blocks
    return {**blocks, member_id: BlockEntry(version=before.version + 1, blocked=False, since=wall, reason="", by=by)}


def merged(blocks: Blocks, others: Iterable[tuple[str, BlockEntry]], expired: Mapping[str, int]) -> Blocks:
    """Merge `others` into `blocks`, ignoring `expired` versions. Returns `blocks` itself if nothing changed."""
    result: dict[str, BlockEntry] | None = None
    for member_id, entry in others:
        if entry.version <= expired.get(member_id, 0):
            continue
        known = blocks if result is None else result
        before = known.get(member_id)
        if before is None or entry.supersedes(before):
            if result is None:
                result = dict(blocks)
            result[member_id] = entry
    return blocks if result is None else _bounded(result)


def gossiped(blocks: Blocks, bytes_max: int = GOSSIPED_MAX * ENTRY_BYTES) -> tuple[tuple[str, BlockEntry], ...]:
    """The entries to publish, sorted by id so that equal block lists give equal values.

    They must fit in one message of `bytes_max`. Otherwise they would block all of this member's later gossip entries.
    """
    count = min(GOSSIPED_MAX, bytes_max // ENTRY_BYTES)
    latest = sorted(blocks.items(), key=lambda item: (-item[1].since, item[0]))[:count]
    return tuple(sorted(latest))


def ids(blocks: Blocks) -> frozenset[str]:
    return frozenset(member_id for member_id, entry in blocks.items() if entry.blocked)


def _bounded(blocks: dict[str, BlockEntry]) -> Blocks:
    surplus = len(blocks) - ENTRIES_MAX
    if surplus > 0:
        for member_id in nsmallest(surplus, blocks, key=lambda member_id: (blocks[member_id].since, member_id)):
            del blocks[member_id]
    return blocks


class BlockListReplica:
    """One member's copy of the block list. `block`, `clear` and `merge` return the entries that changed."""

    __slots__ = ("_expired", "_received_at", "blocks", "ids")

    def __init__(self) -> None:
        self.blocks: Blocks = {}
        self.ids: frozenset[str] = frozenset()
        self._received_at: dict[str, float] = {}
        self._expired: dict[str, int] = {}

    def block(self, member_id: str, reason: str, by: str, now: float, wall: float) -> Changes:
        after = self._expired.get(member_id, 0)
        return self._replace(
            blocked(self.blocks, member_id, reason=reason, by=by, wall=wall, after=after), now
        )  # fmt: skip

    def clear(self, member_id: str, by: str, now: float, wall: float) -> Changes:
        return self._replace(cleared(self.blocks, member_id, by=by, wall=wall), now)

    def merge(self, published: object, now: float) -> Changes:
        if not isinstance(published, tuple):
            return []
        return self._replace(merged(self.blocks, published, self._expired), now)

    def expire(self, horizon: float) -> list[str]:
        """Replace the entries received by `horizon` with tombstones, and return their ids."""
        old = [id_ for id_ in self.blocks if self._received_at[id_] <= horizon]
        for id_ in old:
            self._expired[id_] = self.blocks[id_].version
            del self._received_at[id_]
        while len(self._expired) > TOMBSTONES_MAX:
            del self._expired[next(iter(self._expired))]
        if old:
            self.blocks = {id_: entry for id_, entry in self.blocks.items() if id_ in self._received_at}
            self.ids = ids(self.blocks)
        return old

    def _replace(self, blocks: Blocks, now: float) -> Changes:
        before = self.blocks
        if blocks is before:
            return []
        self.blocks = blocks
        self.ids = ids(blocks)
        changes = [(id_, entry) for id_, entry in blocks.items() if before.get(id_) != entry]
        for id_, _ in changes:
            self._received_at[id_] = now
        for id_ in before.keys() - blocks.keys():  # dropped by the size limit
            del self._received_at[id_]
        return changes
