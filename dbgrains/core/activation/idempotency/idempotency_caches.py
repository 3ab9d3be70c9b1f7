"""IdempotencyCaches: gives an activation an `IdempotencyCache` for its first keyed call, and drops an empty one.

A cache is empty once its calls have ended and their replies have expired. That is immediately for a job, and for a
`@transaction`, which stores its key. So a grain does not stay larger because it once had such a call.
"""

from functools import cached_property, partial
from math import inf
from typing import Final

from dbgrains.actor.future import Future
from dbgrains.core.activation.idempotency.deduplication import CacheSettings, IdempotencyCache
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.config import ClusterConfig

DROP_DELAY_S: Final = 1.0
"""Empty caches are dropped together after this time, so that a busy grain does not get a new cache for each call."""


class IdempotencyCaches:
    """The caches of one kind's activations on one member, by identity."""

    def __init__(self, system: ActorSystem, config: ClusterConfig) -> None:
        self._system = system
        self._config = config
        self._caches: dict[str, IdempotencyCache] = {}
        self.get = self._caches.get
        self._evicted_until: dict[str, float] = {}
        """All that remains of a dropped cache: `IdempotencyCache.evicted_until`, if it has dropped a reply."""
        self._emptied: set[str] = set()

    @cached_property
    def _settings(self) -> CacheSettings:
        system, config = self._system, self._config
        return CacheSettings(
            config.idempotency_count_max, config.idempotency_ttl_s, system.clock.now, system.loop.call_later
        )

    def create(self, identity: str) -> IdempotencyCache:
        system = self._system
        cache = self._caches[identity] = IdempotencyCache(
            self._settings,
            new_future=partial(Future, system),
            copy=system.copy_for_wire,
            on_empty=partial(self._drop_later, identity),
            evicted_until=self._evicted_until.pop(identity, -inf),
        )
        return cache

    def close(self, identity: str) -> None:
        """Discard everything that is known of an activation's keys."""
        self._evicted_until.pop(identity, None)
        if (cache := self._caches.pop(identity, None)) is not None:
            cache.close()

    def _drop_later(self, identity: str) -> None:
        if not self._emptied:
            self._system.loop.call_later(DROP_DELAY_S, self._drop_empty)
        self._emptied.add(identity)

    def _drop_empty(self) -> None:
        emptied, self._emptied = self._emptied, set()
        for identity in emptied:
            if (cache := self._caches.get(identity)) is not None and cache.is_empty:
                self.close(identity)
                if cache.evicted_until > -inf:
                    self._evicted_until[identity] = cache.evicted_until
