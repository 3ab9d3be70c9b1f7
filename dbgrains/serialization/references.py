"""Grain references in values. They are sent as kind and identity, and call on behalf of their receiver."""

import dataclasses
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

import msgspec
lazy from pydantic_core import core_schema

from dbgrains.model.identity import ClusterIdentity, check_name

GENERATED: Final = "generated"
"""The value of `__dbgrains_grain__` in the base of the generated clients."""

_CALLER: ContextVar[Any] = ContextVar("dbgrains_caller")


@dataclasses.dataclass(frozen=True)
class CheckedReference:
    """A placeholder for a reference in a value that is decoded only to check it."""

    grain_class: type
    cluster_identity: ClusterIdentity


class _NoCaller:
    def grain(self, cls: Any, identity: str) -> CheckedReference:
        return CheckedReference(cls, ClusterIdentity(kind_of(cls), check_name("identity", identity)))


NO_CALLER: Final = _NoCaller()
"""The caller for `in_name_of` when a value is decoded only to check it."""


def is_grain_class(cls: Any) -> bool:
    """True for a subclass of `Grain`, or a generated client. As an annotation it means a reference to such a grain."""
    return isinstance(cls, type) and any(hasattr(base, "__dbgrains_grain__") for base in cls.__bases__)


def kind_of(cls: Any) -> str:
    """The kind of a class for which `is_grain_class` holds."""
    kind: str = (cls.CONTRACT if _is_generated_client(cls) else cls.contract()).kind
    return kind


def _is_generated_client(cls: Any) -> bool:
    return getattr(cls, "__dbgrains_grain__", None) == GENERATED


def in_name_of(caller: object, decode: Callable[..., object], *arguments: Any) -> Any:
    """Return `decode(*arguments)`. `caller.grain` creates the grain references in the value."""
    token = _CALLER.set(caller)  # faster than `with`, and every call decodes
    try:
        return decode(*arguments)
    finally:
        _CALLER.reset(token)


def reference(cls: Any, plain: object) -> Any:
    """Decode a reference to a grain of class `cls`."""
    try:
        kind, identity = msgspec.convert(plain, tuple[str, str])
    except msgspec.ValidationError as error:
        form = f'["{kind_of(cls)}", "IDENTITY"]'
        raise ValueError(f"{error}; a reference to a grain is `cluster.grain(...)`, in JSON {form}") from None
    if (of_kind := _class_of_kind(cls, kind)) is None:
        raise ValueError(f"Expected a reference to a grain of kind {kind_of(cls)!r}, got one of kind {kind!r}")
    if (caller := _CALLER.get(None)) is None:
        raise ValueError("a reference to a grain can only be read within a cluster")
    is_client = _is_generated_client(of_kind) and caller is not NO_CALLER
    return of_kind(caller, identity) if is_client else caller.grain(of_kind, identity)


def reference_in_model(cls: type) -> Any:
    """The schema with which pydantic reads a field that is annotated with the grain class `cls`."""

    def read(value: object) -> Any:
        identity = getattr(value, "cluster_identity", None)  # the references of a `SyncCluster` are not instances
        is_reference = isinstance(identity, ClusterIdentity) and _class_of_kind(cls, identity.kind) is not None
        return value if is_reference or isinstance(value, cls) else reference(cls, value)

    return core_schema.no_info_plain_validator_function(read)


def _class_of_kind(cls: Any, kind: str) -> Any:
    if kind_of(cls) == kind:
        return cls
    return next(filter(None, (_class_of_kind(derived, kind) for derived in cls.__subclasses__())), None)
