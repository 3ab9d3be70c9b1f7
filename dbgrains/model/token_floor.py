"""Token floors: fencing tokens that must not be granted again, for a database that lost its data.

A database that lost everything, and whose clock was set back as well, would grant tokens that are smaller than tokens
in use. So with each renewal a member tells it the largest token that it has seen, and a shard stays closed until all
live members have renewed: it is enough that one of them knows the token. Members gossip the largest tokens, because
one may have been granted to a member that is gone by now, while other members were cut off.

A member publishes only tokens that are new to the others: of all members that see a shard's answer, one or two publish
it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

TOKEN_MAX: Final = 2**53 - 2**50
"""Largest valid token. Redis scripts must be able to count on from it: their numbers are exact below 2^53."""


@dataclass(frozen=True, slots=True)
class TokenFloors:
    """Largest tokens that a member has seen, one per shard."""

    by_shard: tuple[int, ...]


def learned(told: Iterable[object], shards: int) -> tuple[int, ...]:
    """Largest token of each shard among all that members have published; 0 for a shard without any."""
    floors = (0,) * shards
    for said in told:
        if isinstance(said, TokenFloors) and len(said.by_shard) == shards:
            floors = tuple(map(max, floors, (token if token <= TOKEN_MAX else 0 for token in said.by_shard)))
    return floors


def news(seen: Sequence[int], told: Sequence[int]) -> TokenFloors | None:
    """Floors to publish, for a member that has seen these tokens; None if others have published as much."""
    if all(ours <= theirs for ours, theirs in zip(seen, told, strict=True)):
        return None
    return TokenFloors(tuple(seen))
