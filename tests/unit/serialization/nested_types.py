"""Types and values that are built of a leaf, such as a date, and of layers around it, such as a list in a model."""

import dataclasses
import datetime
import enum
import ipaddress
import math
import pathlib
import types
import typing
import uuid
from collections import Counter, OrderedDict, deque
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import attrs
import msgspec
import pydantic
import typing_extensions
from pydantic import BaseModel, Field

from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.codec import AnnotationCodec

T = TypeVar("T")
K = TypeVar("K")


class Colour(enum.Enum):
    RED = "red"


class Rate(enum.Enum):
    LOW = 0.07


class Sku(str):
    __slots__ = ()


class Model(BaseModel, arbitrary_types_allowed=True):
    pass


class Patch(BaseModel):
    name: str = "none"
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    hidden: int = Field(0, exclude=True)


class Card(BaseModel):
    kind: Literal["card"] = "card"


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"


def _reordered():
    made = OrderedDict(a=1, b=2)
    made.move_to_end("a")
    return made


AT = datetime.datetime.fromisoformat("2026-01-02T03:04:05.000006+09:00")

LEAVES = {
    "text": (str, "é\0 "),
    "bytes": (bytes, b"YWJj"),
    "large_int": (int, 2**70),
    "infinity": (float | None, math.inf),
    "decimal": (Decimal, Decimal("1.50")),
    "date": (datetime.date, AT.date()),
    "moment": (datetime.datetime, AT),
    "aware_moment": (pydantic.AwareDatetime, AT),
    "duration": (datetime.timedelta, datetime.timedelta(days=-400, microseconds=1)),
    "enum": (Colour, Colour.RED),
    "enum_of_floats": (Rate, Rate.LOW),
    "own_text": (Sku, Sku("tea")),
    "path": (pathlib.Path, pathlib.Path("a/b")),
    "address": (ipaddress.IPv4Address, ipaddress.IPv4Address("192.0.2.1")),
    "secret": (pydantic.SecretStr, pydantic.SecretStr("s3")),
    "positive": (pydantic.PositiveInt, 3),
    "json": (pydantic.JsonValue, {"a": [1, None]}),
    "counter": (Counter[datetime.date], Counter({AT.date(): 2})),
    "reordered": (OrderedDict[str, int], _reordered()),
    "patch": (Patch, Patch(hidden=1)),
    "payment": (Annotated[Card | Cash, Field(discriminator="kind")], Cash()),
}


def _class(bases, fields, defaults=None, **options):
    content = {"__annotations__": fields, "__module__": __name__, **(defaults or {})}
    return types.new_class("Made", bases, options, lambda names: names.update(content))


def _with_field(*bases, decorator=lambda cls: cls, name="item", **options):
    def layer(annotation, value):
        cls = decorator(_class(bases, {name: annotation}, **options))
        return cls, cls(**{name.lstrip("_"): value})

    return layer


def _generic(*bases, decorator=lambda cls: cls, inherits=False, **options):
    def layer(annotation, value):
        cls = decorator(_class((*bases, Generic[T]), {"item": T}, **options))[annotation]
        cls = decorator(_class((cls,), {})) if inherits else cls
        return cls, cls(item=value)

    return layer


def _aliased_field(annotation, value):
    cls = _class((Model,), {"item": annotation}, {"item": Field(alias="Item")})
    return cls, cls(Item=value)


def _root(annotation, value):
    cls = pydantic.RootModel[annotation]
    return cls, cls(value)


def _own_list(annotation, value):
    cls = _class((list[annotation],), {})
    return cls, cls([value])


def _page_in_generic_dataclass(annotation, value):
    page = _class((Model, Generic[K]), {"item": K})
    cls = dataclasses.dataclass(_class((Generic[T],), {"page": page[T]}))
    return cls[annotation], cls(page[annotation](item=value))


def _beside(other, other_value):
    def layer(annotation, value):
        cls = dataclasses.make_dataclass("Pair", [("item", annotation), ("other", other)])
        return cls, cls(value, other_value)

    return layer


LAYERS = {
    "list": lambda kind, value: (list[kind], [value]),
    "sequence": lambda kind, value: (Sequence[kind], [value]),
    "tuple": lambda kind, value: (tuple[kind, int], (value, 1)),
    "set": lambda kind, value: (frozenset[kind], frozenset([value])),
    "deque": lambda kind, value: (deque[kind], deque([value])),
    "own_list": _own_list,
    "value": lambda kind, value: (Mapping[int, kind], {1: value}),
    "key": lambda kind, value: (dict[kind, int], {value: 1}),
    "ordered": lambda kind, value: (OrderedDict[str, kind], OrderedDict(a=value)),
    "optional": lambda kind, value: (typing.Optional[kind], value),  # noqa: UP045  not all types have `|`
    "annotated": lambda kind, value: (Annotated[kind, msgspec.Meta(title="t")], value),
    "new_type": lambda kind, value: (typing.NewType("New", kind), value),
    "alias": lambda kind, value: (typing.TypeAliasType("Named", kind), value),
    "generic_alias": lambda kind, value: (
        typing.TypeAliasType("By", dict[K, T], type_params=(T, K))[kind, str],
        {"a": value},
    ),
    "dataclass": _with_field(decorator=dataclasses.dataclass(frozen=True)),
    "pydantic_dataclass": _with_field(decorator=pydantic.dataclasses.dataclass),
    "attrs": _with_field(decorator=attrs.define),
    "private_attrs": _with_field(decorator=attrs.define, name="_item"),
    "struct": _with_field(msgspec.Struct, rename="upper"),
    "tagged_struct": _with_field(msgspec.Struct, tag=True),
    "named_tuple": _with_field(NamedTuple),
    "typed_dict": _with_field(typing_extensions.TypedDict),
    "model": _with_field(Model, frozen=True),
    "strict_model": _with_field(Model, strict=True, extra="forbid"),
    "aliased_field": _aliased_field,
    "root_model": _root,
    "generic_dataclass": _generic(decorator=dataclasses.dataclass),
    "generic_struct": _generic(msgspec.Struct),
    "generic_model": _generic(Model),
    "inherited_dataclass": _generic(decorator=dataclasses.dataclass, inherits=True),
    "inherited_model": _generic(Model, inherits=True),
    "page_in_generic_dataclass": _page_in_generic_dataclass,
    "beside_any": _beside(Any, [1]),
    "beside_moment": _beside(datetime.datetime, AT),
    "beside_large_int": _beside(int, 2**70),
    "beside_enum_of_floats": _beside(Rate, Rate.LOW),
}


def _frozen_subclass(annotation, value):
    cls = _class((frozendict[str, annotation],), {})
    return cls, cls(a=value)


def _extra_items(*, inherits):
    def layer(annotation, value):
        cls = _class((typing.TypedDict, Generic[T]), {"name": str}, extra_items=typing.ReadOnly[T])[annotation]
        return _class((cls,), {}) if inherits else cls, {"name": "a", "more": value}

    return layer


def _or_missing(*bases, decorator=lambda cls: cls):
    def layer(annotation, value):
        optional = typing.Union[annotation, pydantic.MISSING]  # noqa: UP007  not all types have `|`
        names = ("item", "absent")
        cls = decorator(_class(bases, dict.fromkeys(names, optional), dict.fromkeys(names, pydantic.MISSING)))
        return cls, cls(item=value)

    return layer


def _beside_class_variable(*bases, decorator=lambda cls: cls):
    def layer(annotation, value):
        cls = decorator(_class(bases, {"item": annotation, "log": typing.ClassVar["OnlyForTypeCheckers"]}))  # noqa: F821
        return cls, cls(item=value)

    return layer


NEW_LAYERS = {
    "frozendict": lambda kind, value: (frozendict[str, kind], frozendict(a=value)),
    "frozendict_as_key": lambda kind, value: (dict[frozendict[str, kind], int], {frozendict(a=value): 1}),
    "own_frozendict": _frozen_subclass,
    "read_only": lambda kind, value: (typing.TypedDict("Fixed", {"a": typing.ReadOnly[kind]}), {"a": value}),
    "closed": lambda kind, value: (
        typing.TypedDict("Closed", {"a": kind, "b": int}, closed=True),
        {"a": value, "b": 1},
    ),
    "extra_items": _extra_items(inherits=False),
    "inherited_extra_items": _extra_items(inherits=True),
    "missing_in_model": _or_missing(Model),
    "missing_in_dataclass": _or_missing(decorator=dataclasses.dataclass),
    "class_variable": _beside_class_variable(decorator=dataclasses.dataclass),
    "class_variable_of_struct": _beside_class_variable(msgspec.Struct),
}
"""They are apart from `LAYERS`, whose bytes are compared with those of releases that lack these types."""


def built(leaf, *layers):
    """An annotation and a value of it, the innermost layer first. None if Python or a library has no such type."""
    annotation, value = LEAVES[leaf]
    try:
        for layer in layers:
            annotation, value = (LAYERS | NEW_LAYERS)[layer](annotation, value)
    except Exception:  # noqa: BLE001  each library has its own errors
        return None
    return annotation, value


def seen(value, *, offsets=True):
    """Return everything about a value that an application can observe."""
    cls = type(value)
    if isinstance(value, BaseModel):
        parts = [*(getattr(value, name) for name in cls.model_fields), sorted(value.model_fields_set)]
    elif names := getattr(cls, "__struct_fields__", None) or getattr(cls, "__dataclass_fields__", None):
        parts = [getattr(value, name, None) for name in names]  # a `ClassVar` is among them
    elif attrs.has(cls):
        parts = attrs.astuple(value, recurse=False)
    elif isinstance(value, list | tuple | frozenset | deque | Mapping):
        parts = value.items() if isinstance(value, Mapping) else value
    elif isinstance(value, datetime.datetime):
        return cls, value, offsets and value.utcoffset()
    else:
        return cls, value, repr(value)
    origin = getattr(cls, "__pydantic_generic_metadata__", {}).get("origin")  # `==` treats `Page[int]` as `Page`
    return origin or cls, [seen(part, offsets=offsets) for part in parts]


def as_result(annotation, value):
    codec = AnnotationCodec(annotation)
    return codec.decode(codec.pack(value))


def as_message(_, value):
    serializers = Serializers()
    serializers.register(type(value))
    wire, payload = serializers.encode(value)
    return serializers.decoder(wire)(payload)
