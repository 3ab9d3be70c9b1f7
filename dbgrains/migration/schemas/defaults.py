"""Describes defaults by digests. It digests no secret, and calls no factory that may have side effects."""

from __future__ import annotations

import dataclasses
import enum
from collections import Counter, OrderedDict, abc, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from hashlib import sha256
from types import CodeType, FunctionType
from typing import Any, Final

import msgspec

from dbgrains.migration.schemas.schema import Default
from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.annotations import field_names, is_typed_dict
from dbgrains.serialization.plain import packed, plain_of
from dbgrains.serialization.records import hides_value
from dbgrains.util.introspection import code_of, uses_only_literals

PARTS_MAX: Final = 100
"""A default with more parts has one digest for all of them."""

UNKNOWN: Final = Default()
"""A constant that is equal to every other."""

GENERATED: Final = Default(is_generated=True)

EMPTY_VALUES: Final[Mapping[object, object]] = {
    **dict.fromkeys((list, tuple, set, frozenset, deque, dict, OrderedDict, Counter), ()),
    **dict.fromkeys((int, float, Decimal), 0),
    str: "",
    bytes: b"",
    bytearray: b"",
    bool: False,
}
"""The results of the standard library's factories."""

_CONSTANT_NAMES: Final = frozenset(
    ("list", "tuple", "set", "frozenset", "deque", "dict", "defaultdict", "int", "float", "str", "Decimal", "timedelta")
)
"""A function with only these names and constants, such as `lambda: list(TAGS)`, generates nothing."""


def of_value(value: object) -> Default:
    digests = dict(_digests(value, ""))
    return Default(digests if len(digests) <= PARTS_MAX else {"": _digest(sorted(digests.items()))})


def of_factory(factory: Callable[..., object]) -> Default:
    if isinstance(factory, type):
        if factory in EMPTY_VALUES:
            return of_value(EMPTY_VALUES[factory])
        if (names := field_names(factory)) is not None:
            fields = {name: of_field(factory, name) or UNKNOWN for name in names}
            digests = {f".{name}{at}": one for name, field in fields.items() for at, one in field.digests.items()}
            return GENERATED if GENERATED in fields.values() else Default({"": _digest("object"), **digests})
    if not isinstance(factory, FunctionType):
        return GENERATED
    code = code_of(factory)
    if code is None or code.co_freevars or code.co_argcount:
        return GENERATED
    if uses_only_literals(factory) and not any(isinstance(one, CodeType) for one in code.co_consts):
        with suppress(Exception):  # the like of `lambda: ["read"]` is a literal, and cannot have a side effect
            return of_value(factory())
    scope = getattr(factory, "__globals__", {})  # `ULID` is a class, and no constant
    is_constant = all(
        name in _CONSTANT_NAMES or (name.isupper() and not callable(scope.get(name))) for name in code.co_names
    )
    return Default({"": _digest("function")}) if is_constant else GENERATED


def of_field(cls: Any, name: str) -> Default | None:
    """The default of a field of a dataclass, model, Struct, attrs class, NamedTuple or TypedDict; None without one."""
    if is_typed_dict(cls):
        return None if name in cls.__required_keys__ else UNKNOWN
    declared = _declaration(cls, name)
    default, factory = getattr(declared, "default", dataclasses.MISSING), getattr(declared, "default_factory", None)
    if type(default).__name__ == "Factory":  # of attrs or msgspec
        factory = getattr(default, "factory", None)
    if callable(factory):
        found = of_factory(factory)
    elif _is_required(declared, default):
        return UNKNOWN if getattr(declared, "init", None) is False else None
    else:
        found = UNKNOWN if _is_secret(declared) else of_value(default)
    return UNKNOWN if _is_secret(declared) and not found.is_generated else found


def _is_required(declared: Any, default: object) -> bool:
    if api.is_field_info(declared):
        return bool(declared.is_required())
    is_attrs_nothing = isinstance(default, enum.Enum) and type(default).__module__.startswith("attr.")
    return default is dataclasses.MISSING or default is msgspec.NODEFAULT or is_attrs_nothing


def _declaration(cls: Any, name: str) -> Any:
    """An object with the `default` of a field, and the other options that its library has."""
    if api.is_model(cls):
        return cls.model_fields[name]
    if dataclasses.is_dataclass(cls):
        field = cls.__dataclass_fields__[name]
        return field.default if api.is_field_info(field.default) else field
    if hasattr(cls, "__attrs_attrs__"):
        return next(field for field in cls.__attrs_attrs__ if field.name == name)
    if issubclass(cls, msgspec.Struct):
        defaults = dict(zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__), strict=False))
    else:
        defaults = cls._field_defaults
    return dataclasses.field(default=defaults.get(name, dataclasses.MISSING))


def _is_secret(declared: object) -> bool:
    """A field of a secret type may have a plain string as its default."""
    has_secret_type = "Secret" in str(getattr(declared, "annotation", None) or getattr(declared, "type", ""))
    return has_secret_type or hides_value(declared)


def _digests(value: Any, at: str) -> Iterator[tuple[str, str]]:
    if api.is_secret(value):
        return
    if (names := field_names(type(value))) is not None:
        yield at, _digest("object")
        for name in names:
            if not _is_secret(_declaration(type(value), name)):
                yield from _digests(getattr(value, name, None), f"{at}.{name}")
    elif isinstance(value, abc.Set):
        yield at, _digest(sorted(_digest(list(_digests(item, ""))) for item in value))
    elif isinstance(value, Mapping):
        items = {_digest(list(_digests(key, ""))): item for key, item in value.items()}
        yield at, _digest(sorted(items))
        for key, item in items.items():
            yield from _digests(item, f"{at}[{key}]")
    elif isinstance(value, list | tuple | deque):
        yield at, _digest([None] * len(value))
        for position, item in enumerate(value):
            yield from _digests(item, f"{at}[{position}]")
    else:
        with suppress(TypeError, ValueError):  # a placeholder that cannot be stored
            yield at, _digest(_scalar(value))


def _scalar(value: object) -> object:
    """Equal numbers get one form, so that `0` may become `0.0`."""
    value = value.value if isinstance(value, enum.Enum) else value
    if type(value) in (int, float, Decimal):
        return ["number", str(Decimal(str(value)).normalize())]
    return value


def _digest(plain: object) -> str:
    return sha256(packed(plain, plain_of)).hexdigest()[:8]
