"""Token floors: lower bounds that keep fencing tokens increasing after the database has lost its data.

If the database loses everything and its clock is also set back, it would issue tokens smaller than those in use. Each
lease renewal therefore carries the largest token that the member has seen, and a shard issues no grants until all live
members have renewed. One member that has seen the token is enough. Members also gossip their largest tokens, because
the largest may have gone to a member that has since crashed, while the others were cut off from the database.

A member publishes a token only if no other member has, so usually only one or two members publish each.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

TOKEN_MAX: Final = 2**53 - 2**50
"""The largest valid token. Redis scripts must be able to increment it, and Lua numbers are exact only below 2^53."""


@dataclass(frozen=True, slots=True)
class TokenFloors:
    """The largest token that a member has seen, per shard."""

    by_shard: tuple[int, ...]


def merge_floors(published: Iterable[object], shards: int) -> tuple[int, ...]:
    """The largest published token of each shard, or 0 for a shard without any."""
    floors = (0,) * shards
    for value in published:
        if isinstance(value, TokenFloors) and len(value.by_shard) == shards:
            floors = tuple(map(max, floors, (token if token <= TOKEN_MAX else 0 for token in value.by_shard)))
    return floors


def floors_to_publish(seen: Sequence[int], published: Sequence[int]) -> TokenFloors | None:
    """The floors that a member should publish, or None if the published ones already cover what it has seen."""
    if all(ours <= theirs for ours, theirs in zip(seen, published, strict=True)):
        return None
    return TokenFloors(tuple(seen))
