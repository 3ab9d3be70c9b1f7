"""Describes defaults, so that a change of one can be noticed. It calls no factory that may have side effects."""

import dataclasses
import datetime
import enum
import time
from collections import Counter, OrderedDict, abc, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from hashlib import sha256
from types import CodeType, FunctionType
from typing import Any, Final
from uuid import UUID

import msgspec

from dbgrains.model.types import GENERATED_DEFAULT, UNKNOWN_DEFAULT, Default
from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.annotations import field_names, is_typed_dict
from dbgrains.serialization.field_options import declaration_of
from dbgrains.serialization.plain import packed, plain_of
from dbgrains.serialization.records import hides_value
from dbgrains.util.introspection import code_of, uses_only_literals

PARTS_MAX: Final = 100
"""A default with more parts has one digest for all of them."""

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

_RECENT_S: Final = 2 * 86_400
"""Covers a date, and a naive time of any zone."""

_AN_OBJECT, _A_CONSTANT = "object", "function"
"""They stand for an object apart from its fields, and for the result of a factory that is not called."""


class Defaults:
    """`texts_of` yields a text for a value and for each of its parts, with the part's path."""

    def __init__(self, texts_of: Callable[[object], Iterator[tuple[str, str]]]) -> None:
        self._texts_of = texts_of

    def of_value(self, value: object) -> Default:
        texts = dict(self._texts_of(value))
        if len(texts) > PARTS_MAX:
            return Default(_digest(sorted(texts.items())))
        return Default(texts.pop("", ""), texts)

    def of_factory(self, factory: Callable[..., object]) -> Default:
        if isinstance(factory, type):
            return self._of_class(factory)
        if not isinstance(factory, FunctionType) or (code := code_of(factory)) is None:
            return GENERATED_DEFAULT
        if code.co_freevars or code.co_argcount:
            return GENERATED_DEFAULT
        if uses_only_literals(factory) and not any(isinstance(constant, CodeType) for constant in code.co_consts):
            with suppress(Exception):  # the like of `lambda: ["read"]` cannot have a side effect
                return self.of_value(factory())
        is_constant = all(_names_a_constant(name, factory.__globals__) for name in code.co_names)
        return self.of_value(_A_CONSTANT) if is_constant else GENERATED_DEFAULT

    def of_field(self, cls: Any, name: str) -> Default | None:
        """For a dataclass, model, Struct, attrs class, NamedTuple or TypedDict. None if the field is required."""
        if is_typed_dict(cls):
            return None if name in cls.__required_keys__ else UNKNOWN_DEFAULT
        declared = declaration_of(cls, name)
        default = getattr(declared, "default", dataclasses.MISSING)
        factory = getattr(declared, "default_factory", None)
        if type(default).__name__ == "Factory":  # of attrs or msgspec
            factory = getattr(default, "factory", None)
        if callable(factory):
            found = self.of_factory(factory)
            return UNKNOWN_DEFAULT if _is_secret(declared) and not found.is_generated else found
        if _is_required(declared, default):
            return UNKNOWN_DEFAULT if getattr(declared, "init", None) is False else None
        return UNKNOWN_DEFAULT if _is_secret(declared) else self.of_value(default)

    def _of_class(self, cls: type) -> Default:
        """What calling `cls` without arguments would return."""
        if cls in EMPTY_VALUES:
            return self.of_value(EMPTY_VALUES[cls])
        if (names := field_names(cls)) is None:
            return GENERATED_DEFAULT
        parts: dict[str, str] = {}
        for name in names:
            field = self.of_field(cls, name) or UNKNOWN_DEFAULT
            if field.is_generated:
                return GENERATED_DEFAULT
            parts |= {f".{name}{path}": text for path, text in {"": field.value, **field.parts}.items() if text}
        return Default(self.of_value(_AN_OBJECT).value, parts)


def looks_generated(value: Any) -> bool:
    """True if a value contains the current time or a generated UUID."""
    if (names := field_names(type(value))) is not None:
        return any(looks_generated(getattr(value, name, None)) for name in names)
    if isinstance(value, Mapping | list | tuple):
        return any(map(looks_generated, value.values() if isinstance(value, Mapping) else value))
    if isinstance(value, datetime.date):
        return abs(value.toordinal() - datetime.datetime.now().astimezone().toordinal()) * 86_400 < _RECENT_S
    if isinstance(value, str):
        with suppress(ValueError):
            return looks_generated(datetime.datetime.fromisoformat(value))
    if isinstance(value, int | float):
        return time.time() - _RECENT_S < value <= time.time()
    return isinstance(value, UUID) and value.version is not None


def _names_a_constant(name: str, scope: Mapping[str, object]) -> bool:
    return name in _CONSTANT_NAMES or (name.isupper() and not callable(scope.get(name)))  # `ULID` is a class


def _is_required(declared: Any, default: object) -> bool:
    if api.is_field_info(declared):
        return bool(declared.is_required())
    is_attrs_nothing = isinstance(default, enum.Enum) and type(default).__module__.startswith("attr.")
    return default is dataclasses.MISSING or default is msgspec.NODEFAULT or is_attrs_nothing


def _is_secret(declared: object) -> bool:
    """A field of a secret type may have a plain string as its default."""
    has_secret_type = "Secret" in str(getattr(declared, "annotation", None) or getattr(declared, "type", ""))
    return has_secret_type or hides_value(declared)


def _public_fields(value: object, names: list[str]) -> Iterator[tuple[str, object]]:
    return ((name, getattr(value, name, None)) for name in names if not _is_secret(declaration_of(type(value), name)))


def _digests(value: Any, path: str = "") -> Iterator[tuple[str, str]]:
    if api.is_secret(value):
        return
    if (names := field_names(type(value))) is not None:
        yield path, _digest(_AN_OBJECT)
        for name, field in _public_fields(value, names):
            yield from _digests(field, f"{path}.{name}")
    elif isinstance(value, abc.Set):
        yield path, _digest(sorted(_digest(list(_digests(item))) for item in value))
    elif isinstance(value, Mapping):
        items = {_digest(list(_digests(key))): item for key, item in value.items()}
        yield path, _digest(sorted(items))
        for key, item in items.items():
            yield from _digests(item, f"{path}[{key}]")
    elif isinstance(value, list | tuple | deque):
        yield path, _digest([None] * len(value))
        for position, item in enumerate(value):
            yield from _digests(item, f"{path}[{position}]")
    else:
        with suppress(TypeError, ValueError):  # a placeholder that cannot be stored
            yield path, _digest(_scalar(value))


def _scalar(value: object) -> object:
    """Equal numbers get one form, so that `0` may become `0.0`."""
    value = value.value if isinstance(value, enum.Enum) else value
    if type(value) in (int, float, Decimal):
        return ["number", str(Decimal(str(value)).normalize())]
    return value


def _digest(plain: object) -> str:
    return sha256(packed(plain, plain_of)).hexdigest()[:8]


def _readable_texts(value: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Shows numbers, flags, enums, durations and sizes. Anything else may be a secret, or today's date."""
    if isinstance(value, enum.Enum):
        yield path, str(value.value)
    elif type(value) in (int, float, Decimal):
        yield path, f"{Decimal(str(value)).normalize():f}"
    elif value is None or isinstance(value, bool | datetime.timedelta):
        yield path, str(value)
    elif (names := field_names(type(value))) is not None:
        yield path, "..."
        for name, field in _public_fields(value, names):
            yield from _readable_texts(field, f"{path}.{name}")
    elif isinstance(value, list | tuple | deque | abc.Set | Mapping):
        yield path, f"{len(value)} items"
        for position, item in enumerate(value if isinstance(value, abc.Sequence) else ()):
            yield from _readable_texts(item, f"{path}[{position}]")
    else:
        yield path, "..."


DIGESTED: Final = Defaults(_digests)
"""For the database: 32-bit digests of everything but secrets."""

READABLE: Final = Defaults(_readable_texts)
"""For a file that people read and share."""

WITHOUT_VALUES: Final = Defaults(lambda _: iter(()))
"""For contracts, which only need to know whether a field is required."""
