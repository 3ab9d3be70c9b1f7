"""Blocked incarnations: how members agree on them.

Each incarnation has one entry, "blocked" or "cleared", with a version; a member that contradicts an entry writes one
with a higher version. Of two entries with the same version "blocked" wins, and of two that block the earlier one,
because its reason is the first. So entries can be merged in any order.

Each member forgets an entry some time after it was received, by its own clock. Some members forget later than others
and still send the entry. So `BlockListReplica`, one member's copy of the list, remembers the versions that it forgot,
and takes only later ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from heapq import nsmallest
from typing import Final, TypeAlias

GOSSIPED_MAX: Final = 500
"""Entries that a member publishes: the latest. All members know the older ones by then."""

ENTRY_BYTES: Final = 512
"""Room for one entry in a message of gossip: two ids and a reason."""

KEPT_MAX: Final = 10_000

FORGOTTEN_MAX: Final = 10_000
"""Versions of forgotten entries that are remembered; the oldest go first."""

REASON_MAX: Final = 200
"""Characters of a reason; it is for people, and travels with each entry."""


@dataclass(frozen=True, slots=True)
class BlockEntry:
    version: int
    blocked: bool
    """False: the block was taken back."""

    since: float
    """Seconds since 1970 by the wall clock of `by`; for people only."""

    reason: str
    by: str
    """Id of the member that wrote the entry."""

    def outweighs(self, other: BlockEntry) -> bool:
        """True if this entry replaces `other`, which is about the same incarnation."""
        return self._weight > other._weight

    @property
    def _weight(self) -> tuple[int, bool, float, str, str]:
        return self.version, self.blocked, -self.since, self.reason, self.by


Blocks: TypeAlias = Mapping[str, BlockEntry]

Changes: TypeAlias = list[tuple[str, BlockEntry]]


def blocked(blocks: Blocks, member_id: str, *, reason: str, by: str, wall: float, after: int = 0) -> Blocks:
    """Entries after `by` has blocked an incarnation. A block that exists keeps its reason; a reason is cut to
    `REASON_MAX`.

    `after` is the version of a forgotten entry about the incarnation.
    """
    before = blocks.get(member_id)
    if before is not None and before.blocked:
        return blocks
    version = 1 + (after if before is None else before.version)
    return _bounded({**blocks, member_id: BlockEntry(version, True, wall, reason[:REASON_MAX], by)})


def cleared(blocks: Blocks, member_id: str, *, by: str, wall: float) -> Blocks:
    before = blocks.get(member_id)
    if before is None or not before.blocked:
        return blocks
    return {**blocks, member_id: BlockEntry(before.version + 1, False, wall, "", by)}


def merged(blocks: Blocks, others: Iterable[tuple[str, BlockEntry]], forgotten: Mapping[str, int]) -> Blocks:
    """Entries of both sides, without those that were `forgotten`. Returns `blocks` itself when there is nothing new."""
    result: dict[str, BlockEntry] | None = None
    for member_id, entry in others:
        if entry.version <= forgotten.get(member_id, 0):
            continue
        known = blocks if result is None else result
        before = known.get(member_id)
        if before is None or entry.outweighs(before):
            if result is None:
                result = dict(blocks)
            result[member_id] = entry
    return blocks if result is None else _bounded(result)


def gossiped(blocks: Blocks, bytes_max: int = GOSSIPED_MAX * ENTRY_BYTES) -> tuple[tuple[str, BlockEntry], ...]:
    """Entries that a member publishes, sorted by id: members that know the same publish the same.

    They must fit into one message of `bytes_max`: all that their member publishes later would wait behind them.
    """
    count = min(GOSSIPED_MAX, bytes_max // ENTRY_BYTES)
    latest = sorted(blocks.items(), key=lambda item: (-item[1].since, item[0]))[:count]
    return tuple(sorted(latest))


def ids(blocks: Blocks) -> frozenset[str]:
    return frozenset(member_id for member_id, entry in blocks.items() if entry.blocked)


def _bounded(blocks: dict[str, BlockEntry]) -> Blocks:
    surplus = len(blocks) - KEPT_MAX
    if surplus > 0:
        for member_id in nsmallest(surplus, blocks, key=lambda member_id: (blocks[member_id].since, member_id)):
            del blocks[member_id]
    return blocks


class BlockListReplica:
    """One member's copy of the block list. Methods that change it return the new entries."""

    __slots__ = ("_forgotten", "_received_at", "blocks", "ids")

    def __init__(self) -> None:
        self.blocks: Blocks = {}
        self.ids: frozenset[str] = frozenset()
        self._received_at: dict[str, float] = {}
        self._forgotten: dict[str, int] = {}

    def block(self, member_id: str, reason: str, by: str, now: float, wall: float) -> Changes:
        after = self._forgotten.get(member_id, 0)
        return self._replace(
            blocked(self.blocks, member_id, reason=reason, by=by, wall=wall, after=after), now
        )  # fmt: skip

    def clear(self, member_id: str, by: str, now: float, wall: float) -> Changes:
        return self._replace(cleared(self.blocks, member_id, by=by, wall=wall), now)

    def merge(self, said: object, now: float) -> Changes:
        """Merge the entries that another member published."""
        if not isinstance(said, tuple):
            return []
        return self._replace(merged(self.blocks, said, self._forgotten), now)

    def forget(self, horizon: float) -> list[str]:
        """Forget entries that were received before `horizon`; returns their ids."""
        old = [id_ for id_ in self.blocks if self._received_at[id_] <= horizon]
        for id_ in old:
            self._forgotten[id_] = self.blocks[id_].version
            del self._received_at[id_]
        while len(self._forgotten) > FORGOTTEN_MAX:
            del self._forgotten[next(iter(self._forgotten))]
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
        for id_ in before.keys() - blocks.keys():  # beyond what is kept
            del self._received_at[id_]
        return changes

    def __repr__(self) -> str:
        return f"BlockListReplica({', '.join(sorted(self.ids))})"
