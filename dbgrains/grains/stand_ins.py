"""Stand-ins: classes that take the place of types in annotations, where msgspec doesn't take them.

| type | read by |
|---|---|
| a union of models with a discriminator, `EmailStr` and the like | pydantic |
| an enum whose values are neither all text nor all ints | the plain forms of its members |
| a dataclass, NamedTuple, TypedDict, Struct or attrs class with a field of such a type, or with `Self` | its fields |
| a generic alias that msgspec would take for another type | as the type that it names |
| any JSON: `JsonValue`, or a union that names itself | as `Any` |

msgspec writes all of them by itself. Start with `for_msgspec`.
"""

from __future__ import annotations

import dataclasses
import enum
import types
import typing
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, lru_cache
from importlib import import_module
from typing import Any, Final

import msgspec

from dbgrains.grains.annotations import (
    COLLECTIONS,
    QUALIFIERS,
    SCALARS,
    TEXTS,
    StandIn,
    is_only_annotation,
    knows_pydantic,
    name_of,
)
from dbgrains.remote.type_parts import fields_of, is_json_value, named_by, with_parts

_JSON: Final = (str, int, float, bool, types.NoneType)

_UNIONS: Final = (typing.Union, types.UnionType)

_ABSENT: Final = object()

_bytes_of: Final = msgspec.msgpack.Encoder(enc_hook=repr).encode


def for_msgspec(annotation: Any) -> Any:
    """`annotation` with a `StandIn` for each type that msgspec doesn't take."""
    own = _stand_in(annotation)
    return changed(annotation, for_msgspec) if own is None else own


def changed(annotation: Any, change: Callable[[Any], Any]) -> Any:
    """`with_parts`, also for the type that a NewType or an alias names."""
    if (named := named_by(annotation)) is not None:
        inner = change(named)
        return annotation if inner is named else inner
    return with_parts(annotation, change)


def with_self(annotation: Any, cls: type) -> Any:
    """`annotation` of a method or field of `cls`, with that class in the place of `Self`."""
    return cls if annotation is typing.Self else changed(annotation, lambda part: with_self(part, cls))


def _stand_in(annotation: Any) -> Any:
    """The type that takes the place of `annotation` as a whole; None when msgspec takes it."""
    if isinstance(annotation, type) and not typing.get_args(annotation):
        return _stand_in_of_class(annotation)
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated and any(getattr(one, "discriminator", None) for one in arguments[1:]):
        return _read_by_pydantic(annotation)
    if is_json_value(annotation):
        return Any
    if origin in _UNIONS and has_names(annotation) and _is_json(annotation):
        return _with_any(annotation)
    if arguments and (named := named_by(annotation)) is not None and _is_misread(annotation, named):
        return for_msgspec(named)
    return None


def _is_misread(alias: Any, named: Any) -> bool:
    """True if msgspec takes a generic alias for another type: it fills variables as they come, and not in models."""
    try:
        return bool(alias.__value__[typing.get_args(alias)] != named)
    except TypeError:  # msgspec refuses it
        return False


def has_names(annotation: Any) -> bool:
    """True if there are types in `annotation` that are only named, as in `list["Item"]`.

    When names have been looked up, one that is left is that of the union around it.
    """
    return any(isinstance(part, str | typing.ForwardRef) for part in _parts_of(annotation))


def is_read_here(annotation: Any) -> bool:
    """True if pydantic would not read what is sent for a class in `annotation`, as a field of a model."""
    return any(
        isinstance(part, type) and not typing.get_args(part) and _is_read_here(part) for part in _parts_of(annotation)
    )


@lru_cache(maxsize=4096)
def _is_read_here(cls: Any) -> bool:
    if getattr(_stand_in_of_class(cls), "reader", None) is not None or issubclass(cls, msgspec.Struct):
        return True
    if dataclasses.is_dataclass(cls):  # one of pydantic's, which is sent by the names of its fields
        return any(field.validation_alias for field in getattr(cls, "__pydantic_fields__", {}).values())
    is_extended = issubclass(cls, (*SCALARS, *COLLECTIONS)) and cls not in (bool, *SCALARS, *COLLECTIONS)
    return is_extended and not issubclass(cls, enum.Enum) and not knows_pydantic(cls)


def _is_json(annotation: Any) -> bool:
    """True if the bytes of each value tell its type."""
    if typing.get_origin(annotation) in (*_UNIONS, dict, list):
        return all(map(_is_json, typing.get_args(annotation)))
    return annotation in _JSON or isinstance(annotation, typing.ForwardRef)


def _with_any(annotation: Any) -> Any:
    return Any if isinstance(annotation, typing.ForwardRef) else changed(annotation, _with_any)


# --- classes --------------------------------------------------------------------------------------------------


@lru_cache(maxsize=4096)
def _stand_in_of_class(cls: Any) -> Any:
    if isinstance(cls, StandIn):
        return None
    if is_only_annotation(cls):
        return _read_by_pydantic(cls)
    if issubclass(cls, enum.Enum):
        return None if _is_plain_enum(cls) else _read_by(_EnumReader(cls), cls)
    config = getattr(cls, "__struct_config__", None)
    if (config is not None and (config.array_like or config.tag)) or not _has_odd_field(cls):
        return None
    return _read_by(_ObjectReader(cls), cls)


def _read_by(reader: _EnumReader | _ObjectReader, cls: Any) -> type:
    return StandIn(name_of(cls), (), {"stands_for": cls, "reader": reader})


def _is_plain_enum(cls: type[enum.Enum]) -> bool:
    kinds = {type(member.value) for member in cls}
    return issubclass(cls, enum.Flag) or len(kinds) == 0 or kinds in ({str}, {int})


def _has_odd_field(cls: Any) -> bool:
    """True if msgspec doesn't take the type of a field, of `cls` or of a class within it."""
    todo, seen = [cls], {cls}
    while todo:
        for field in fields_of(todo.pop()).values():
            for part in _parts_of(field):
                if not isinstance(part, type) or typing.get_args(part):
                    if part is typing.Self or _stand_in(part) is not None:
                        return True
                elif part not in seen:
                    seen.add(part)
                    if fields_of(part):
                        todo.append(part)
                    elif _stand_in_of_class(part) is not None:
                        return True
    return False


def _parts_of(annotation: Any) -> Iterator[Any]:
    yield annotation
    if (named := named_by(annotation)) is not None:
        yield from _parts_of(named)
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin not in (None, typing.Literal, Callable):
        for argument in arguments[:1] if origin is typing.Annotated else arguments:
            yield from _parts_of(argument)


@lru_cache(maxsize=1024)
def _read_by_pydantic(annotation: Any) -> type:
    def schema(_: type, __: Any, handler: Any) -> Any:
        return handler.generate_schema(annotation)

    return StandIn(name_of(annotation), (), {"__get_pydantic_core_schema__": classmethod(schema), "of": annotation})


class _EnumReader:
    """Finds the member of an enum by the plain form of its value."""

    def __init__(self, cls: type[enum.Enum]) -> None:
        self._cls = cls

    @property
    def parts(self) -> tuple[Any, ...]:
        """The types within the values. TypeError when members can't be sent, or not be told apart."""
        assert self._members
        return ()

    @cached_property
    def _members(self) -> Mapping[bytes, enum.Enum]:
        found: dict[bytes, enum.Enum] = {}
        for member in self._cls:
            for encode in (msgspec.msgpack.encode, msgspec.json.encode):
                known = found.setdefault(encode(member.value, enc_hook=_text_of), member)
                if known is not member:
                    raise TypeError(f"the values of {known.name} and {member.name} are sent alike")
        return found

    def read(self, plain: Any, _: Callable[[Any, Any], Any]) -> Any:
        """The member. ValueError when there is none."""
        for encode in (msgspec.msgpack.encode, msgspec.json.encode):
            if (member := self._members.get(encode(plain))) is not None:
                return member
        raise ValueError(f"Invalid enum value {plain!r:.80}")


class _ObjectReader:
    """Makes an object of its fields."""

    def __init__(self, cls: Any) -> None:
        self._cls = cls

    @property
    def parts(self) -> tuple[Any, ...]:
        fields = _own_fields(self._cls).values()
        return tuple(for_msgspec(with_self(_unqualified(field), self._cls)) for field in fields)

    def read(self, plain: Any, load: Callable[[Any, Any], Any]) -> Any:
        """The object. ValueError when `plain` does not fit."""
        found = msgspec.convert(plain, self.twin, dec_hook=load, str_keys=True)
        values = {name: value for name in self.twin.__struct_fields__ if (value := getattr(found, name)) is not _ABSENT}
        cls = self._cls
        for name, annotation in self._late_fields.items():
            with suppress(Exception):  # it was not sent, or is no data, as a cache or a client
                values[name] = msgspec.convert(plain[name], annotation, dec_hook=load, str_keys=True)
        try:
            if self._late_fields:
                return _dataclass_object(cls, values)
            if any(one.converter or not one.init or one.name[0] == "_" for one in getattr(cls, "__attrs_attrs__", ())):
                return _attrs_object(cls, values)
            return cls(**{_argument_of(cls, name): value for name, value in values.items()})
        except TypeError as error:
            raise ValueError(str(error)) from None

    @cached_property
    def _late_fields(self) -> Mapping[str, Any]:
        """Types of the fields of a dataclass that are no arguments of its class; none if it needs its `__init__`."""
        cls = self._cls
        if not hasattr(cls, "__dataclass_fields__") or hasattr(cls, "__pydantic_fields__"):
            return {}
        if any(isinstance(hint, dataclasses.InitVar) for hint in fields_of(cls).values()):
            return {}
        late = [field.name for field in dataclasses.fields(cls) if not field.init]
        return {name: for_msgspec(with_self(_unqualified(fields_of(cls)[name]), cls)) for name in late}

    @cached_property
    def twin(self) -> Any:
        """A Struct with the same fields, of types that msgspec takes."""
        cls = self._cls
        encoded = getattr(cls, "__struct_encode_fields__", ())
        absent = msgspec.field(default_factory=lambda: _ABSENT)
        return msgspec.defstruct(
            cls.__name__,
            [(name, field, absent) for name, field in zip(_own_fields(cls), self.parts, strict=True)],
            array_like=issubclass(cls, tuple),
            rename=dict(zip(getattr(cls, "__struct_fields__", ()), encoded, strict=True)),
        )


def _argument_of(cls: Any, name: str) -> str:
    """The name under which the class takes a field. A dataclass of pydantic's may take only an alias."""
    own = next(vars(one) for one in cls.__mro__ if "__init__" in vars(one))  # a subclass may be a plain dataclass
    alias = getattr(own.get("__pydantic_fields__", {}).get(name), "validation_alias", None)
    alias = next((one for one in getattr(alias, "choices", [alias]) if isinstance(one, str)), name)
    return alias if getattr(cls, "__pydantic_config__", {}).get("validate_by_alias", True) else name


def _dataclass_object(cls: Any, values: Mapping[str, Any]) -> Any:
    """A dataclass object, made as msgspec makes one: without `__init__`, which would reset some fields."""
    made = object.__new__(cls)
    field: Any
    for field in dataclasses.fields(cls):
        value = values.get(field.name, field.default)
        if value is dataclasses.MISSING and field.default_factory is not dataclasses.MISSING:
            value = field.default_factory()
        if value is not dataclasses.MISSING:
            object.__setattr__(made, field.name, value)
        elif field.init:
            raise ValueError(f"Object missing required field `{field.name}`")
    if hasattr(cls, "__post_init__"):
        made.__post_init__()
    return made


def _attrs_object(cls: Any, values: Mapping[str, Any]) -> Any:
    """An attrs object, made as msgspec makes one: without `__init__`, which would convert its values again."""
    attrs = import_module("attr")
    made = object.__new__(cls)
    with suppress(AttributeError):
        if "_attrs_cached_hash" in cls.__hash__.__code__.co_names:  # the setting `cache_hash`
            object.__setattr__(made, "_attrs_cached_hash", None)
    for field in cls.__attrs_attrs__:
        value = values.get(field.name, field.default)
        if value is attrs.NOTHING:
            if field.init:
                raise ValueError(f"Object missing required field `{field.name}`")
            continue
        if field.name not in values:
            if isinstance(value, attrs.Factory):
                value = value.factory(made) if value.takes_self else value.factory()
            value = field.converter(value) if callable(field.converter) else value
        elif field.converter:
            with suppress(Exception):  # it need not take its own results
                converted = field.converter(value)
                if _bytes_of(converted) == _bytes_of(value):  # it only gives the class back, as `tuple` does
                    value = converted
        object.__setattr__(made, field.name, value)
    attrs.validate(made)
    if hasattr(cls, "__attrs_post_init__"):
        made.__attrs_post_init__()
    return made


def _unqualified(field: Any) -> Any:
    """The type in `Required[...]` and the like."""
    return _unqualified(typing.get_args(field)[0]) if typing.get_origin(field) in QUALIFIERS else field


def _own_fields(cls: Any) -> Mapping[str, Any]:
    fields = fields_of(cls)
    if dataclasses.is_dataclass(cls):
        return {field.name: fields[field.name] for field in dataclasses.fields(cls) if field.init}
    return fields


def _text_of(value: Any) -> str:
    if isinstance(value, TEXTS):
        return str(value)
    raise TypeError(f"{type(value).__qualname__} cannot be the value of an enum that is sent")
