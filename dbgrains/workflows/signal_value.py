"""Encodes the value of a signal. Only the run knows its type, so the sender has no annotation."""

from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from msgspec.structs import replace

from dbgrains.core.grains.codec import TypedArguments
from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.classes import MAPPINGS
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.pydantic_api import is_model, is_secret
from dbgrains.serialization.records import Record, excludable_fields
from dbgrains.serialization.references import NO_CALLER
from dbgrains.serialization.stand_ins import with_stand_ins
from dbgrains.serialization.times import has_suffix, without_zones
from dbgrains.serialization.tree import dump, node_of
from dbgrains.workflows.records import Signal
lazy from dbgrains.core.grains.method import GrainMethod
lazy from dbgrains.serialization.nodes import Node

_CODEC: Final = AnnotationCodec(tuple[Any], is_stored=True)


def pack_signal(value: object) -> bytes:
    """Raises TypeError or ValueError if `value` is not serializable."""
    with suppress(ValueError):  # most signals have no secret, and need no search for one
        return _CODEC.pack((with_stand_ins(value),))
    try:
        return _CODEC.pack((with_stand_ins(_with_declared_secrets(value)),))
    except RecursionError:
        raise ValueError("cannot be encoded: it contains itself, or is nested too deeply") from None


def without_zones_of_signal(method: GrainMethod, payload: bytes) -> bytes:
    """The arguments of a call, for its digest. `without_zones` cannot reach into the bytes of a signal among them."""
    arguments = method.arguments
    if not (has_suffix(payload) and isinstance(arguments, TypedArguments)):
        return payload
    signal, *others = arguments.unpack_for(NO_CALLER, payload)
    if not isinstance(signal, Signal):
        return payload
    return arguments.pack((replace(signal, payload=without_zones(signal.payload)), *others))


def _with_declared_secrets(value: Any, *, is_in_dict: bool = False) -> object:
    """Write the secrets that have a type: the signal itself, its items, and the fields that a class annotates."""
    cls: type = type(value)
    if cls is list or cls is tuple:
        return [_with_declared_secrets(item, is_in_dict=is_in_dict) for item in value]
    if cls in MAPPINGS:
        return {key: _with_declared_secrets(item, is_in_dict=True) for key, item in value.items()}
    if is_model(cls) or (is_secret(cls) and not is_in_dict):  # the result of `model_dump` has lost its annotations
        return dump(value)
    tree = _tree_with_secret(cls)
    return value if tree is None else tree.written(value)


@lru_cache(maxsize=1024)
def _tree_with_secret(cls: type) -> Node | None:
    with suppress(TypeError, NameError):  # the encoder may accept a class whose annotations are not supported
        if field_names(cls) is not None:
            tree = node_of(cls, is_untyped=True, writes_defaults=True)
            return tree if any(map(_needs_annotation, tree.walk())) else None
    return None


def _needs_annotation(node: Node) -> bool:
    """True for a class that is refused in an untyped position."""
    if isinstance(node, Record) and node.sentinels:
        return True
    return isinstance(node.cls, type) and (is_secret(node.cls) or bool(excludable_fields(node.cls)))
