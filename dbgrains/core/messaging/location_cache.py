"""Caches which member hosts each remote grain.

A cached location is only a hint. If it is stale, the member that gets the call rejects it, and the entry is dropped. So
the removal rules (LRU, a TTL, and all entries of a member that leaves) limit memory and do not affect correctness.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from dbgrains.core.messaging.relay import relay_name
from dbgrains.model.identity import key_form
lazy from dbgrains.remote.endpoint import Endpoint

TOUCH_INTERVAL_S: Final = 1.0
"""An entry's LRU position is updated at most this often, or every tenth of the TTL if that is shorter."""

SWEEP_COUNT_MAX: Final = 1000
"""Expired entries that one insertion removes. It bounds the pause after a burst has expired."""


class LocationCache:
    """An LRU cache of locations, with a TTL since the last use."""

    def __init__(self, count_max: int, ttl_s: float, now: Callable[[], float]) -> None:
        self._count_max = count_max
        self._ttl_s = ttl_s
        self._now = now
        self.locations: dict[str, OrderedDict[str, CachedLocation]] = {}
        """By kind and identity, least recently used first."""
        self._touch_interval_s = min(TOUCH_INTERVAL_S, ttl_s / 10)
        self._sweep_at = 0.0
        """No entry expires before this time."""
        self.hits = 0
        self._by_member: dict[str, dict[int, CachedLocation]] = {}
        self._size = 0
        self._misses = self._evicted = self._expired = self._forgotten = 0

    def get(self, kind: str, identity: str) -> CachedLocation | None:
        """The grain's cached location. Counts as a use."""
        locations = self.locations.get(kind)
        location = locations.get(identity) if locations is not None else None
        if location is None:
            self._misses += 1
            return None
        now = self._now()
        if now - location.used_at > self._touch_interval_s and not self._touch(location, now):
            return None
        self.hits += 1
        return location

    def peek(self, kind: str, identity: str, member_id: str | None = None) -> CachedLocation | None:
        """The grain's cached location, without counting a use. With `member_id`, only if it is on that member."""
        locations = self.locations.get(kind)
        location = locations.get(identity) if locations is not None else None
        return location if location is not None and member_id in (None, location.member_id) else None

    def _touch(self, location: CachedLocation, now: float) -> bool:
        """Record a use of the entry. If it has expired, remove it and return False."""
        if now - location.used_at > self._ttl_s:
            self._remove(location)
            self._expired += 1
            self._misses += 1
            return False
        location.used_at = now
        self.locations[location.kind].move_to_end(location.identity)
        return True

    def put(self, kind: str, identity: str, address: str, member_id: str, host_id: str = "") -> CachedLocation:
        """Cache that the grain is on `member_id`, or on `host_id` with `member_id` as the relay."""
        now = self._now()
        if now > self._sweep_at:
            self._sweep(now)
        locations = self.locations.get(kind)
        old = locations.get(identity) if locations is not None else None
        if old is not None and (old.member_id, old.address, old.host_id) == (member_id, address, host_id):
            old.used_at = now
            self.locations[kind].move_to_end(identity)
            return old
        if old is not None:
            self._remove(old)
            self._forgotten += 1
        elif self._size >= self._count_max:
            self._remove(self._least_recently_used())
            self._evicted += 1
        locations = self.locations.get(kind)
        if locations is None:
            locations = self.locations[kind] = OrderedDict()
        location = locations[identity] = CachedLocation(kind, identity, address, member_id, now, host_id)
        self._by_member.setdefault(member_id, {})[id(location)] = location
        self._size += 1
        return location

    def forget(self, kind: str, identity: str, member_id: str | None = None) -> bool:
        """Drop an entry, and return whether there was one. With `member_id`, only if it is on that member."""
        location = self.peek(kind, identity, member_id)
        if location is None:
            return False
        self._remove(location)
        self._forgotten += 1
        return True

    def forget_member(self, member_id: str) -> int:
        """Drop all entries of a member, without scanning the others. Returns their number."""
        removed = self._by_member.pop(member_id, {})
        for location in removed.values():
            del self.locations[location.kind][location.identity]
        for kind in [kind for kind, locations in self.locations.items() if not locations]:
            del self.locations[kind]
        self._size -= len(removed)
        self._forgotten += len(removed)
        return len(removed)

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

    def _sweep(self, now: float) -> None:
        """Remove expired entries. `get` never meets those of grains that are called only once."""
        for _ in range(min(self._size, SWEEP_COUNT_MAX)):
            oldest = self._least_recently_used()
            self._sweep_at = oldest.used_at + self._ttl_s
            if now <= self._sweep_at:
                return
            self._remove(oldest)
            self._expired += 1

    def _least_recently_used(self) -> CachedLocation:
        heads = [next(iter(locations.values())) for locations in self.locations.values() if locations]
        return min(heads, key=lambda location: location.used_at)

    def _remove(self, location: CachedLocation) -> None:
        self._size -= 1
        locations = self.locations[location.kind]
        del locations[location.identity]
        if not locations:
            del self.locations[location.kind]
        on_member = self._by_member[location.member_id]
        del on_member[id(location)]
        if not on_member:
            del self._by_member[location.member_id]


class Target(NamedTuple):
    """The member that a route sends its calls to."""

    member_id: str
    address: str
    host_id: str = ""
    """The member to which `member_id` relays the calls. Empty if they are for `member_id` itself."""

    @classmethod
    def of(cls, location: Target | CachedLocation) -> Target:
        return cls(location.member_id, location.address, location.host_id)


class CachedLocation:
    """The last known location of one grain."""

    __slots__ = ("address", "endpoint", "host_id", "identity", "kind", "last_id", "member_id", "target", "used_at")

    def __init__(
        self, kind: str, identity: str, address: str, member_id: str, used_at: float, host_id: str = ""
    ) -> None:
        self.kind = kind
        self.identity = identity
        self.address = address
        self.member_id = member_id
        self.host_id = host_id
        """The member that hosts the activation, if `member_id` only relays to it. Otherwise empty."""
        self.target = target_name(kind, identity, host_id)
        """The name of the identity on that member, not of one activation. After a deactivation the grain is reactivated
        there, so calls in flight keep their order."""
        self.endpoint: Endpoint | None = None
        """The connection to that member, cached by the first call. Valid until it is `down`."""
        self.last_id = 0
        """The ID of the last request that was sent there."""
        self.used_at = used_at


def target_name(kind: str, identity: str, host_id: str = "", *, via_activator: bool = False) -> str:
    """The target name under which a member accepts requests for a grain, or relays them to `host_id`.

    `activation/grain_names` describes the forms of the name.
    """
    name = f"{'@enter' if via_activator else '@place'}/{key_form(kind, identity)}"
    return relay_name(host_id, name) if host_id else name


@dataclass(frozen=True, slots=True)
class PidCacheStatistics:
    """The cache's current `size`, and counters since it was created."""

    size: int
    hits: int
    misses: int
    evicted: int
    expired: int
    forgotten: int
    """Entries removed because they were stale, or because their member left."""
