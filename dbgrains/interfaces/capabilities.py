"""Capabilities: the optional methods and attributes that a backend has.

A backend is a store, an identity storage, a lookup or a provider. Custom ones have no base class, and may have been
written for any release, so everything beyond their first protocol is optional. To add an optional method, declare it in
`Capabilities`, check it with `capabilities_of`, and list the feature that needs it in `docs/design/backends.md`.

Do not check a store with `isinstance` and a runtime protocol. That is slow, and from Python 3.12 on it misses the
methods that a wrapper forwards with `__getattr__`.
"""

from __future__ import annotations

import weakref
from collections.abc import Awaitable, Callable, Sequence
from functools import cached_property, partial
from typing import Any, Final, Literal, TypeAlias, TypeVar

from dbgrains.config.durability import Durability

T = TypeVar("T")


def _has(*names: str) -> cached_property[bool]:
    """Declare a capability that is true if the backend has all of these methods or attributes."""
    return cached_property(lambda record: all(record._read(name, None) is not None for name in names))


def _value_of(name: str, default: T) -> cached_property[T]:
    """Declare a capability that the backend states in an attribute."""
    return cached_property(lambda record: record._read(name, default))


class Capabilities:
    """The optional features of one backend. Get it from `capabilities_of`.

    Each field is read once, on its first use. Reading all of them when the cluster is constructed would be too early
    for a wrapper that creates its inner store in `start`.
    """

    # State stores, and identity storages that hold state. `state_store` and `state_index` specify the methods.
    stores_state = _has("open", "write", "read", "scan", "count")
    reads_inactive_grains = _has("look")
    samples_grains = _has("sample_grains")
    writes_reminders = _has("keeps")
    shares_transactions = _has("begin")
    forgets_grains = _value_of("forgets_grains", default=False)
    forgets_inactive_grains = _value_of("_forgets_inactive_grains", default=False)  # see `past_activation`
    drops_ranges = _value_of("drops_ranges", default=False)
    has_indexes = _has("find", "keep_indexes", "not_indexed", "add_to_indexes", "complete")
    tracks_index_versions = _has("keep_indexes")
    finds_descending = _has("find_descending")
    counts_index_entries = _has("count_entries")

    # Identity storages
    creates_reminder_store = _has("reminder_store")
    writes_replicated = _has("write_replicated")
    counts_operations = _has("operations")

    # Reminder stores
    deduplicates_jobs = _has("add")
    reads_jobs_in_bulk = _has("_get_many")
    lists_grains = _has("grains")
    passes_time = _has("pass_time")
    counts_idle_time = _has("_idle_us")
    requests_max: cached_property[int | None] = _value_of("requests_max", default=None)

    # Subscriber stores
    can_open_early = _value_of("can_open_early", default=False)

    # Lookups, providers and their registries
    allows_rebalancing = _value_of("_allows_rebalancing", default=False)
    stores_no_records = _value_of("_stores_no_records", default=False)  # even if it has a `storage`
    has_registry = _has("registry")
    checks_permissions = _has("check_rights")
    renews_on_request = _has("_renew_now")
    releases_on_leave = _has("_release_on_leave")

    # The database behind any backend
    durability: cached_property[Durability | None] = _value_of("durability", default=None)
    is_in_this_process = _value_of("is_in_this_process", default=False)
    has_redis_deployment = _has("deployment")

    def __init__(self, get_backend: Callable[[], object]) -> None:
        self._get_backend = get_backend

    def _read(self, name: str, default: object) -> Any:
        return getattr(self._get_backend(), name, default)


_RECORDS: Final[dict[int, Capabilities]] = {}
"""The record of each live backend. The key is its `id`, because a backend that is a dataclass may not be hashable."""


def capabilities_of(backend: object) -> Capabilities:
    """The record of `backend`, which is valid as long as the backend exists. `None` has no capabilities."""
    key = id(backend)
    if key not in _RECORDS:
        try:
            _RECORDS[key] = Capabilities(weakref.ref(backend, partial(_RECORDS.pop, key)))
        except TypeError:
            # None, or a class with `__slots__`. Without a weak reference, a stored record would keep it alive forever.
            return Capabilities(lambda: backend)
    return _RECORDS[key]


# The following attributes of a lookup can change while it runs, so they are not part of the record.


def storage_of(lookup: object) -> Any:
    """The identity storage of a lookup, or None if it has none."""
    return getattr(lookup, "storage", None)


def trouble_of(lookup: object) -> str:
    """The reason why a lookup cannot grant activations now. Empty if it can, or if it is not a `StoredLookup`."""
    return str(getattr(lookup, "trouble", "") or "")


LookupGauge: TypeAlias = Literal["latency_s", "lease_left_s", "shard_states"]


def gauge_of(lookup: object, name: LookupGauge) -> Any:
    """The current value of a measurement that `DbIdentityLookup` has. None for a lookup without it."""
    return getattr(lookup, name, None)


def renew_leases_of(lookup: Any) -> None:
    """Ask `DbIdentityLookup` to renew its leases immediately. Any other lease is renewed at its usual interval."""
    if capabilities_of(lookup).renews_on_request:
        lookup._renew_now()


def release_on_leave_of(lookup: Any) -> Callable[[str, Sequence[tuple[str, int]]], Awaitable[None]] | None:
    """The method with which a built-in lookup takes back many grants of a leaving member, or None.

    It gets a kind, and pairs of identity and token. The grants must be free by the time that the lookup has stopped.
    """
    return lookup._release_on_leave if capabilities_of(lookup).releases_on_leave else None


def renewal_latency_of(lookup: object, provider: object) -> float | None:
    """The duration of the last lease renewal. If the lookup has no leases, the member's registration is its lease."""
    latency_s: float | None = gauge_of(lookup, "latency_s")
    if latency_s is None:
        latency_s = getattr(provider, "_renewal_latency_s", None)  # a custom provider has none
    return latency_s
