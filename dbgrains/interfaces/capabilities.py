"""Finds the optional methods and attributes of a backend, and completes a custom store that lacks some.

A backend is a store, an identity storage, a lookup or a provider. Custom ones have no base class, and may have been
written for any release, so everything beyond their first protocol is optional.

State stores and reminder stores have many optional methods. All code therefore calls their *full* interface,
`FullStateStore` or `FullReminderStore`. Built-in stores inherit from it, and `completed` adapts a custom store to it.
To add an optional method:

1. Add it to the full interface with `@default`. The default does the same work in another way, or raises ConfigError.
   For any other backend, declare the method in a protocol, and call it on the result of `capability`.
2. For a protocol, assign the built-in backends to it in `tests/typing/backends.py`, so that a rename fails there.
3. List the feature that needs it in `docs/design/backends.md`.

`isinstance` with a runtime protocol is no substitute: it misses the methods that a wrapper forwards with `__getattr__`.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cache, lru_cache
from inspect import get_annotations
from types import FunctionType
from typing import Any, Final, Literal, Protocol, cast, overload

from dbgrains.config.durability import Durability

_IS_DEFAULT: Final = "__dbgrains_default__"


def default[F: Callable[..., object]](method: F) -> F:
    """Mark a method of a full interface, which runs for the stores that have no such method of their own."""
    setattr(method, _IS_DEFAULT, True)
    return method


def _own_member(backend: object, name: str) -> Any:
    """None if the member is missing, or only a default.

    A default that a wrapper has forwarded is bound to the inner store. It would bypass the wrapper's other methods.
    """
    member = getattr(backend, name, None)
    return None if hasattr(member, _IS_DEFAULT) else member


class _Completed:
    """Adapts a custom store to a full interface.

    Members are found on each use. Copying them at the start would be too early for a wrapper that creates its inner
    store in `start`.
    """

    __slots__ = ("_custom_store", "_defaults")

    def __init__(self, custom: object, interface: type) -> None:
        self._custom_store = custom
        self._defaults = vars(interface)

    def __getattr__(self, name: str) -> Any:
        if name not in self._defaults:
            return getattr(self._custom_store, name)
        if (member := _own_member(self._custom_store, name)) is not None:
            return member
        fallback = self._defaults[name]
        return fallback.__get__(self) if isinstance(fallback, FunctionType | property) else fallback

    def __repr__(self) -> str:
        return repr(self._custom_store)


def completed[T](store: object, interface: Callable[..., T]) -> T:
    """Return `store` with the full `interface`. That is a class, but mypy rejects an abstract one for `type[T]`."""
    full = cast("type", interface)
    return cast("T", store if issubclass(type(store), full) else _Completed(store, full))


def as_given(store: object) -> object:
    """The store that the application has passed, for the result of `completed`."""
    return store._custom_store if type(store) is _Completed else store


def capability[T](
    backend: object, protocol: Callable[..., T], *, if_has: Callable[..., object] | None = None
) -> T | None:
    """Return `backend` as a `protocol`, or None if it lacks a member that this protocol adds to its bases.

    With `if_has`, only that method of the protocol is required. Compare the result with None, because a backend may be
    falsy. `protocol` is a class, but mypy rejects it for `type[T]`.
    """
    cls: type = type(backend)
    if _defines(cls, protocol):
        return cast("T", backend)
    names = _members_of(protocol) if if_has is None else [if_has.__name__]
    return cast("T", backend) if all(_own_member(backend, name) is not None for name in names) else None


@lru_cache(maxsize=256)
def _defines(cls: type, protocol: Callable[..., object]) -> bool:
    """The fast path of the built-in stores, for which each query and each SQL transaction calls `capability`."""
    return all(isinstance(_own_member(cls, name), FunctionType) for name in _members_of(protocol))


@cache
def _members_of(protocol: Callable[..., object]) -> Sequence[str]:
    methods = [name for name, member in vars(protocol).items() if isinstance(member, FunctionType | property)]
    return [name for name in (*methods, *get_annotations(protocol)) if not name.startswith("__")]


Flag = Literal[
    # Identity storages that hold state, with the meanings of `FullStateStore`
    "forgets_grains",
    "drops_ranges",
    "_forgets_inactive_grains",
    "_forgets_in_part",
    # Subscriber stores
    "can_open_early",
    # Lookups
    "_allows_rebalancing",
    "_stores_no_records",  # even if it has a `storage`
    # The database behind any backend
    "is_in_this_process",
]


def flag_of(backend: object, name: Flag) -> bool:
    """False for a backend without this attribute, and for None."""
    return bool(getattr(backend, name, False))


def has_member(backend: object, name: Literal["operations", "find_keys", "registry", "deployment"]) -> bool:
    """For the counters of an identity storage, a message log's search, a provider's registry and a Redis address."""
    return getattr(backend, name, None) is not None


def durability_of(backend: object) -> Durability | None:
    """None unless the backend is on Redis."""
    return getattr(backend, "durability", None)


class RenewsOnRequest(Protocol):
    """See `renew_leases_of`."""

    def _renew_now(self) -> None: ...


class ReleasesOnLeave(Protocol):
    """See `release_on_leave_of`."""

    async def _release_on_leave(self, kind: str, grants: Sequence[tuple[str, int]]) -> None: ...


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
