"""Encodes the value of a signal. Only the run knows its type, so the sender has no annotation."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.pydantic_api import is_model, is_secret
from dbgrains.serialization.stand_ins import with_stand_ins
from dbgrains.serialization.tree import dump, node_of

if TYPE_CHECKING:
    from dbgrains.serialization.nodes import Node

_CODEC: Final = AnnotationCodec(tuple[Any], is_stored=True)


def pack_signal(value: object) -> bytes:
    """Raises TypeError or ValueError if `value` is not serializable."""
    return _CODEC.pack((with_stand_ins(_with_declared_secrets(value)),))


def _with_declared_secrets(value: Any) -> object:
    """Write the secrets that have a type: the signal itself, its items, and the fields that a class annotates."""
    cls: type = type(value)
    if cls is list or cls is tuple:
        return list(map(_with_declared_secrets, value))
    if is_model(cls) or is_secret(cls):
        return dump(value)
    tree = _tree_with_secret(cls)
    return value if tree is None else tree.written(value)


@lru_cache(maxsize=1024)
def _tree_with_secret(cls: type) -> Node | None:
    with suppress(TypeError, NameError):  # the encoder may accept a class whose annotations are not supported
        if field_names(cls) is not None:
            tree = node_of(cls, is_untyped=True, writes_defaults=True)
            return tree if any(is_secret(one.cls) for one in tree.walk()) else None
    return None
