"""PidCache: places of activations on other members, as last seen.

A place is only a hint. If the activation is not there any more, the member that gets the call says so, and the place is
forgotten. So the rules here are about memory, not about correctness: the number of places is bounded, the least
recently used place goes first, a place that is asked for after its time to live is forgotten, and the places on a
member that left go at once.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dbgrains.messaging.relay import relay_name
from dbgrains.model.identity import key_form

if TYPE_CHECKING:
    from dbgrains.remote.endpoint import Endpoint

USE_NOTED_S: Final = 1.0
"""Uses of one place within this time count as one; at most a tenth of the time to live."""


class PidCache:
    """Places in the order of their use, bounded in number, with a time to live since the last use."""

    def __init__(self, count_max: int, ttl_s: float, now: Callable[[], float]) -> None:
        self._count_max = count_max
        self._ttl_s = ttl_s
        self._now = now
        self.places: dict[str, OrderedDict[str, CachedLocation]] = {}
        """Places by kind and identity. Each inner dict is in the order of use, the least recently used place first."""
        self._note_s = min(USE_NOTED_S, ttl_s / 10)
        self.hits = 0
        self._by_member: dict[str, dict[int, CachedLocation]] = {}
        self._size = 0
        self._misses = self._evicted = self._expired = self._forgotten = 0

    def get(self, kind: str, identity: str) -> CachedLocation | None:
        """Return the last known place of an identity, and count this as use of it."""
        places = self.places.get(kind)
        place = places.get(identity) if places is not None else None
        if place is None:
            self._misses += 1
            return None
        now = self._now()
        if now - place.used_at > self._note_s and not self._use(place, now):
            return None
        self.hits += 1
        return place

    def peek(self, kind: str, identity: str, member_id: str | None = None) -> CachedLocation | None:
        """Return the place of an identity; with `member_id` only if it names that member. Not counted as use."""
        places = self.places.get(kind)
        place = places.get(identity) if places is not None else None
        return place if place is not None and member_id in (None, place.member_id) else None

    def _use(self, place: CachedLocation, now: float) -> bool:
        """Note the use of a place from `places`. Returns False if it has expired; it is removed then."""
        if now - place.used_at > self._ttl_s:
            self._remove(place)
            self._expired += 1
            self._misses += 1
            return False
        place.used_at = now
        self.places[place.kind].move_to_end(place.identity)
        return True

    def put(self, kind: str, identity: str, address: str, member_id: str, host_id: str = "") -> CachedLocation:
        """Remember that the identity is active on a member, or on `host_id` behind that member, which relays."""
        places = self.places.get(kind)
        old = places.get(identity) if places is not None else None
        if old is not None and (old.member_id, old.address, old.host_id) == (member_id, address, host_id):
            old.used_at = self._now()
            self.places[kind].move_to_end(identity)
            return old
        if old is not None:
            self._remove(old)
            self._forgotten += 1
        elif self._size >= self._count_max:
            self._evict()
        places = self.places.get(kind)
        if places is None:
            places = self.places[kind] = OrderedDict()
        place = places[identity] = CachedLocation(kind, identity, address, member_id, self._now(), host_id)
        self._by_member.setdefault(member_id, {})[id(place)] = place
        self._size += 1
        return place

    def forget(self, kind: str, identity: str, member_id: str | None = None) -> bool:
        """Forget a place; with `member_id` only if it names that member. Returns whether it was forgotten."""
        place = self.peek(kind, identity, member_id)
        if place is None:
            return False
        self._remove(place)
        self._forgotten += 1
        return True

    def forget_member(self, member_id: str) -> int:
        """Forget all places on a member and return their number. Takes time for those places only."""
        gone = self._by_member.pop(member_id, {})
        for place in gone.values():
            del self.places[place.kind][place.identity]
        for kind in [kind for kind, places in self.places.items() if not places]:
            del self.places[kind]
        self._size -= len(gone)
        self._forgotten += len(gone)
        return len(gone)

    def statistics(self) -> PidCacheStatistics:
        return PidCacheStatistics(
            size=self._size,
            hits=self.hits,
            misses=self._misses,
            evicted=self._evicted,
            expired=self._expired,
            forgotten=self._forgotten,
        )

    def __len__(self) -> int:
        return self._size

    def _evict(self) -> None:
        heads = [next(iter(places.values())) for places in self.places.values() if places]
        self._remove(min(heads, key=lambda place: place.used_at))
        self._evicted += 1

    def _remove(self, place: CachedLocation) -> None:
        self._size -= 1
        places = self.places[place.kind]
        del places[place.identity]
        if not places:
            del self.places[place.kind]
        on_member = self._by_member[place.member_id]
        del on_member[id(place)]
        if not on_member:
            del self._by_member[place.member_id]

    def __repr__(self) -> str:
        return f"PidCache({self._size} places on {len(self._by_member)} members)"


class CachedLocation:
    """Last known place of one activation. A call that was sent there refers to it."""

    __slots__ = ("address", "endpoint", "host_id", "identity", "kind", "last_id", "member_id", "target", "used_at")

    def __init__(
        self, kind: str, identity: str, address: str, member_id: str, used_at: float, host_id: str = ""
    ) -> None:
        self.kind = kind
        self.identity = identity
        self.address = address
        self.member_id = member_id
        self.host_id = host_id
        """Member that has the activation, if `member_id` only relays to it; empty otherwise."""
        self.target = place_name(kind, identity, host_id)
        """Name of the identity on that member, not of the activation. If the activation has ended, the next one starts
        there, and calls on their way keep their order."""
        self.endpoint: Endpoint | None = None
        """Connection to that member, after a first call went there. Usable while it is not `down`."""
        self.last_id = 0
        """Id of the last request that was sent there."""
        self.used_at = used_at

    def __repr__(self) -> str:
        host = f"{self.host_id} by way of " if self.host_id else ""
        return f"CachedLocation({self.kind}/{self.identity} on {host}{self.member_id} at {self.address})"


def place_name(kind: str, identity: str, host_id: str = "", *, via_activator: bool = False) -> str:
    """Return the name under which a member takes requests for an identity, or relays them to `host_id`.

    The forms of the name are in `activator.serve_grain_names`.
    """
    name = f"{'@enter' if via_activator else '@place'}/{key_form(kind, identity)}"
    return relay_name(host_id, name) if host_id else name


@dataclass(frozen=True, slots=True)
class PidCacheStatistics:
    """Counts since the cache was made, and its present `size`."""

    size: int
    hits: int
    misses: int
    evicted: int
    expired: int
    forgotten: int
    """Places removed because the activation was not there, or because its member left."""
