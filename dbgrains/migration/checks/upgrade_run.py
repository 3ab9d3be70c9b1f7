"""UpgradeRun: one call of an upgrade function on a stored value, and whether it has used a certain field."""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import Enum, auto
from functools import partial
from types import CodeType, FunctionType
from typing import Final

from dbgrains.model.types import ITEM
from dbgrains.util.introspection import code_of

_PATH_STEP: Final = re.compile(r"\[\]|[^.\[\]]+")
"""Splits `.lines[].sku` into `lines`, `[]` and `sku`."""

_NUMBER_CHANGE: Final = 1000
"""Large enough to survive rounding, as from cents to dollars."""


class Use(Enum):
    USED = auto()
    IGNORED = auto()
    UNKNOWN = auto()


@dataclass(frozen=True)
class UpgradeRun:
    """The argument and the result are plain data: dicts, lists and scalars."""

    step: int
    """The version that the function takes."""
    argument: object
    result: object
    call_with: Callable[[object], object]
    """Calls the function on other plain data."""

    def use_of(self, relative_path: str) -> Use:
        """Find out if the result depends on a field, such as `.lines[].sku`, by giving that field another value."""
        altered_argument = _altered(self.argument, _PATH_STEP.findall(relative_path))
        if altered_argument == self.argument:
            return Use.UNKNOWN
        try:
            altered_result, repeated_result = self.call_with(altered_argument), self.call_with(self.argument)
        except Exception:  # noqa: BLE001 - the other value may be invalid, as for an enum
            return Use.UNKNOWN
        affected = set(_unequal_places(self.result, altered_result))
        varying = set(_unequal_places(self.result, repeated_result))  # such as a generated id
        return Use.USED if affected - varying else Use.IGNORED


def _altered(plain: object, steps: Sequence[str]) -> object:
    """A copy of `plain` with another value at the path `steps`. It is unchanged if it has no such path."""
    if not steps:
        return _other_value(plain)
    step, *rest = steps
    if isinstance(plain, list) and step == ITEM:
        return [_altered(item, rest) for item in plain]
    if isinstance(plain, dict):
        return {key: _altered(item, rest) if step in (key, ITEM) else item for key, item in plain.items()}
    return plain


def _other_value(plain: object) -> object:
    """A different value of the same type, or `plain` itself if none is easy to make."""
    match plain:
        case bool():
            return not plain
        case int() | float():
            return plain + _NUMBER_CHANGE
        case str():
            return plain + "1"  # a Decimal is stored as a string, and stays valid
        case datetime():
            return plain - timedelta(days=1)
        case list():
            return plain[1:]
    return plain


def _unequal_places(left: object, right: object, place: tuple[object, ...] = ()) -> Iterator[tuple[object, ...]]:
    """The keys and indexes that lead to each part in which two plain values differ."""
    if isinstance(left, dict) and isinstance(right, dict) and left.keys() == right.keys():
        for key in left:
            yield from _unequal_places(left[key], right[key], (*place, key))
    elif isinstance(left, list) and isinstance(right, list) and len(left) == len(right):
        for index in range(len(left)):
            yield from _unequal_places(left[index], right[index], (*place, index))
    elif left != right:
        yield place


def names_in(function: object) -> set[str]:
    """The attributes, keywords and strings in a function's code, and in the functions and methods that it uses.

    A function that sets a field on purpose has its name among them. Each name is also looked up in the function's
    module and in that module's classes, so that `New.from_old(old)` includes the code of `from_old`.
    """
    if isinstance(function, partial):
        return names_in(function.func) | function.keywords.keys()
    scope: dict[str, object] = getattr(function, "__globals__", {})
    namespaces = [scope, *(vars(value) for value in scope.values() if isinstance(value, type))]
    names: set[str] = set()
    pending: list[object] = [code_of(function)]
    while pending:
        match pending.pop():
            case CodeType() as code:
                pending += (*code.co_names, *code.co_consts)  # constants include keywords and nested functions
            case tuple() | frozenset() as constants:
                pending += constants
            case str() as name if name not in names:
                names.add(name)
                pending += (namespace.get(name) for namespace in namespaces)
            case classmethod() | staticmethod() as method:
                pending.append(method.__func__)
            case FunctionType() as helper:
                pending.append(code_of(helper))
    return names
