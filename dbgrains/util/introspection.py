"""Read the annotations and signatures of user code in the same way on every supported Python version.

Python 3.14 evaluates annotations when they are first read (PEP 649). That has two consequences:

- An annotation may name a class that is defined later, or imported only for type checkers. `inspect.signature` and
  `__annotations__` then raise NameError. Here such a name becomes a `ForwardRef`, and only resolving it can fail.
- Annotations see the finished class, so a method `set` hides the builtin in `set[str]`. Here they see `class_scope`.
"""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable, Mapping
from types import CellType, FunctionType, SimpleNamespace
from typing import Any

if sys.version_info >= (3, 14):
    from annotationlib import Format, call_annotate_function, get_annotations

    def signature(function: Callable[..., Any]) -> inspect.Signature:
        """Like `inspect.signature`, but undefined names in annotations are no error."""
        return inspect.signature(function, annotation_format=Format.FORWARDREF)

    def annotations_of(owner: Any) -> dict[str, Any]:
        """The annotations that a function or class itself declares. They may contain forward references."""
        annotate = getattr(owner, "__annotate__", None)
        if not isinstance(annotate, FunctionType) or "__classdict__" not in annotate.__code__.co_freevars:
            return get_annotations(owner, format=Format.FORWARDREF)
        # The compiler passes the class namespace in this closure cell. Evaluating the annotations as strings instead
        # would lose the other cells: the local variables of enclosing functions.
        closure = tuple(
            CellType(class_scope(cell.cell_contents)) if name == "__classdict__" else cell
            for name, cell in zip(annotate.__code__.co_freevars, annotate.__closure__ or (), strict=True)
        )
        scoped = FunctionType(annotate.__code__, annotate.__globals__, closure=closure)
        return call_annotate_function(scoped, Format.FORWARDREF, owner=owner)

else:
    signature = inspect.signature
    annotations_of = inspect.get_annotations


def class_scope(namespace: Mapping[str, Any]) -> dict[str, Any]:
    """The names of a class body that an annotation can mean: all but methods, state fields and other descriptors."""
    return {name: value for name, value in namespace.items() if not hasattr(type(value), "__get__")}


def type_hints(owner: Any, names: Mapping[str, Any] | None = None, *, include_extras: bool = True) -> dict[str, Any]:
    """Like `typing.get_type_hints`, with `names` as local names. Raises NameError for an undefined name."""
    if not isinstance(owner, type) and hasattr(function := inspect.unwrap(owner), "__globals__"):
        owner = SimpleNamespace(
            __annotations__=annotations_of(owner),
            __globals__=function.__globals__,
            __type_params__=getattr(owner, "__type_params__", ()),
        )
    return typing.get_type_hints(owner, localns=None if names is None else dict(names), include_extras=include_extras)


def resolve(annotation: Any, owner: Any, names: Mapping[str, Any] | None = None) -> Any:
    """Resolve the forward references in one annotation of `owner`. Raises NameError for an undefined name."""
    holder = type("holder", (), {"__annotations__": {"it": annotation}, "__module__": owner.__module__})
    scope = {one.__name__: one for one in getattr(owner, "__type_params__", ())} | dict(names or {})
    return typing.get_type_hints(holder, getattr(owner, "__globals__", None), scope, include_extras=True)["it"]
