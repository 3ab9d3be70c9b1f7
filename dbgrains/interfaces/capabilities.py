"""Capabilities: the optional methods and attributes that a backend has.

A backend is a store, an identity storage, a lookup or a provider. Custom ones have no base class, and may have been
written for any release, so everything beyond their first protocol is optional. To add an optional method:

1. Declare it in a protocol, and call it on the result of `capability`. A plain flag is a field of `Capabilities`.
2. Assign the built-in backends to that protocol in `tests/typing/backends.py`, so that renaming the method fails there.
3. List the feature that needs it in `docs/design/backends.md`.

Do not check a store with `isinstance` and a runtime protocol. That is slow, and it misses the methods that a wrapper
forwards with `__getattr__`.
"""

from __future__ import annotations

import weakref
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cache, cached_property, partial
from inspect import get_annotations
from types import FunctionType
from typing import Any, Final, Literal, Protocol, cast, overload

from dbgrains.config.durability import Durability


def _has(name: str) -> cached_property[bool]:
    """Declare a capability that is true if the backend has this attribute."""
    return cached_property(lambda record: record._read(name, None) is not None)


def _value_of[T](name: str, default: T) -> cached_property[T]:
    """Declare a capability that the backend states in an attribute."""
    return cached_property(lambda record: record._read(name, default))


class Capabilities:
    """The optional attributes of one backend. Get it from `capabilities_of`.

    Each field is read once, on its first use. Reading all of them when the cluster is constructed would be too early
    for a wrapper that creates its inner store in `start`.
    """

    # State stores, and identity storages that hold state
    forgets_grains = _value_of("forgets_grains", default=False)
    forgets_inactive_grains = _value_of("_forgets_inactive_grains", default=False)  # see `past_activation`
    forgets_in_part = _value_of("_forgets_in_part", default=False)  # `Write._keeps_keys` and `Write._keeps_reminders`
    drops_ranges = _value_of("drops_ranges", default=False)

    # Identity storages
    counts_operations = _has("operations")

    # Reminder stores
    requests_max: cached_property[int | None] = _value_of("requests_max", default=None)

    # Subscriber stores
    can_open_early = _value_of("can_open_early", default=False)

    # Message logs
    finds_keys = _has("find_keys")

    # Lookups, providers and their registries
    allows_rebalancing = _value_of("_allows_rebalancing", default=False)
    stores_no_records = _value_of("_stores_no_records", default=False)  # even if it has a `storage`
    has_registry = _has("registry")

    # The database behind any backend
    durability: cached_property[Durability | None] = _value_of("durability", default=None)
    is_in_this_process = _value_of("is_in_this_process", default=False)
    has_redis_deployment = _has("deployment")

    def __init__(self, get_backend: Callable[[], object]) -> None:
        self._get_backend = get_backend
        self._implements: dict[object, bool] = {}

    def _read[T](self, name: str, default: T) -> T:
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


def capability[T](
    backend: object, protocol: Callable[..., T], *, if_has: Callable[..., object] | None = None
) -> T | None:
    """Return `backend` as a `protocol`, or None if it lacks a member that this protocol adds to its bases.

    With `if_has`, only that method of the protocol is required. The answer is cached like a field of `Capabilities`.
    Compare it with None, because a backend may be falsy. `protocol` is a class, but mypy rejects it for `type[T]`.
    """
    record = capabilities_of(backend)
    known, key = record._implements, if_has or protocol
    if key not in known:
        names = _members_of(protocol) if if_has is None else [if_has.__name__]
        known[key] = all(record._read(name, None) is not None for name in names)
    return cast("T", backend) if known[key] else None


@cache
def _members_of(protocol: Callable[..., object]) -> Sequence[str]:
    methods = [name for name, member in vars(protocol).items() if isinstance(member, FunctionType | property)]
    return [name for name in (*methods, *get_annotations(protocol)) if not name.startswith("__")]


class RenewsOnRequest(Protocol):
    """See `renew_leases_of`."""

    def _renew_now(self) -> None: ...


class ReleasesOnLeave(Protocol):
    """See `release_on_leave_of`."""

    async def _release_on_leave(self, kind: str, grants: Sequence[tuple[str, int]]) -> None: ...


# The following attributes can change while a backend runs, so they are not part of the record.


def obstacle_to_several_writes(backend: object) -> str:
    """The reason why a built-in backend cannot use its `write_several`, or empty. Redis knows it once it is open."""
    return str(getattr(backend, "_why_not_several", ""))


def storage_of(lookup: object) -> Any:
    """The identity storage of a lookup, or None if it has none."""
    return getattr(lookup, "storage", None)


def trouble_of(lookup: object) -> str:
    """The reason why a lookup cannot grant activations now. Empty if it can, or if it is not a `StoredLookup`."""
    return str(getattr(lookup, "trouble", "") or "")


LookupGauge = Literal["latency_s", "lease_left_s", "shard_states"]


@overload
def gauge_of(lookup: object, name: Literal["latency_s", "lease_left_s"]) -> float | None: ...
@overload
def gauge_of(lookup: object, name: Literal["shard_states"]) -> Mapping[str, int] | None: ...
def gauge_of(lookup: object, name: LookupGauge) -> object:
    """The current value of a measurement that `DbIdentityLookup` has. None for a lookup without it."""
    return getattr(lookup, name, None)


def renew_leases_of(lookup: object) -> None:
    """Ask `DbIdentityLookup` to renew its leases immediately. Any other lease is renewed at its usual interval."""
    if (renewing := capability(lookup, RenewsOnRequest)) is not None:
        renewing._renew_now()


def release_on_leave_of(lookup: object) -> Callable[[str, Sequence[tuple[str, int]]], Awaitable[None]] | None:
    """The method with which a built-in lookup takes back many grants of a leaving member, or None.

    It gets a kind, and pairs of identity and token. The grants must be free by the time that the lookup has stopped.
    """
    releasing = capability(lookup, ReleasesOnLeave)
    return None if releasing is None else releasing._release_on_leave


def renewal_latency_of(lookup: object, provider: object) -> float | None:
    """The duration of the last lease renewal. If the lookup has no leases, the member's registration is its lease."""
    latency_s = gauge_of(lookup, "latency_s")
    if latency_s is None:
        latency_s = getattr(provider, "_renewal_latency_s", None)  # a custom provider has none
    return latency_s
