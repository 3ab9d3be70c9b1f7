"""Finds the message classes that the annotation of a grain's `on_receive` names."""

from __future__ import annotations

import inspect
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from dbgrains.grains.kind import ClusterKind, GrainKind
from dbgrains.introspection import type_hints


def message_classes(kind: ClusterKind) -> list[type]:
    if not isinstance(kind, GrainKind):
        return []
    try:
        hints = type_hints(inspect.unwrap(kind._base.on_receive))
        return [cls for name, hint in hints.items() if name != "return" for cls in _classes_in(hint)]
    except Exception:  # noqa: BLE001 - the annotation may be meant only for type checkers
        return []


def _classes_in(hint: object) -> list[type]:
    hint = getattr(hint, "__value__", hint)  # the alias of a `type` statement
    origin = get_origin(hint)
    if origin is Annotated:
        return _classes_in(get_args(hint)[0])
    if origin in (Union, UnionType):
        return [cls for one in get_args(hint) for cls in _classes_in(one)]
    return [hint] if isinstance(hint, type) and hint not in (object, Any) else []
