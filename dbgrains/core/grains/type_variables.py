"""Substitutes the type variables of a generic grain class in its annotations."""

import typing
from collections.abc import (
    Mapping,
)
from typing import Any


class OpenTypeError(Exception):
    """A type variable is unbound."""


def type_variables(cls: type) -> Mapping[type, Mapping[Any, Any]]:
    """The bindings of the type variables of `cls` and each of its base classes."""
    found: dict[type, dict[object, object]] = {owner: {} for owner in cls.__mro__}
    for owner in cls.__mro__:  # a class comes before its bases
        for base in vars(owner).get("__orig_bases__", ()):
            origin = typing.get_origin(base)
            if origin in found:
                variables = getattr(origin, "__parameters__", ())
                given = (_replaced(arg, found[owner]) for arg in typing.get_args(base))
                found[origin].update(zip(variables, given, strict=False))
    return found


def _replaced(annotation: Any, variables: Mapping[object, object]) -> object:
    if isinstance(annotation, typing.TypeVar):
        return variables.get(annotation, annotation)
    if isinstance(annotation, type) or not getattr(annotation, "__parameters__", ()):
        return annotation
    return annotation[tuple(variables.get(variable, variable) for variable in annotation.__parameters__)]


def filled(annotation: object, variables: Mapping[object, object]) -> Any:
    """Substitute the type variables in `annotation`. Raises OpenTypeError if one is unbound."""
    replaced = _replaced(annotation, variables)
    left = (replaced,) if isinstance(replaced, typing.TypeVar) else getattr(replaced, "__parameters__", ())
    if left and not isinstance(replaced, type):
        raise OpenTypeError(left[0])
    return replaced
