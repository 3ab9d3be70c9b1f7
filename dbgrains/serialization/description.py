"""Describer: converts annotations to `Type`s. The result must not depend on the version of pydantic or Python.

Nor may it differ from what an earlier release has recorded, or the type would seem to have changed. So inside a model,
a frozendict is an opaque class, and a sentinel and a `ReadOnly` item are `Any`.
"""

import datetime
import enum
import json
import types
import typing
import uuid
from collections import abc, deque
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from itertools import count
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from dbgrains.model.type_edits import sort_of
from dbgrains.model.types import (
    LOWER_LIMITS,
    NAME_LIMIT,
    UNKNOWN_DEFAULT,
    UPPER_LIMITS,
    Choice,
    Default,
    Entries,
    Field,
    Items,
    Limited,
    Object,
    Reference,
    Scalar,
    Type,
    Union,
    members_of,
    with_limits,
)
from dbgrains.serialization import nodes, records
from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.aliases import names_surely_read
from dbgrains.serialization.annotated import AnnotatedNode
from dbgrains.serialization.defaults import WITHOUT_VALUES, Defaults
from dbgrains.serialization.models import Model
from dbgrains.serialization.plain import plain_of
from dbgrains.serialization.references import is_grain_class, kind_of
from dbgrains.serialization.tree import node_of

_LIMITS: Final = (*LOWER_LIMITS, *UPPER_LIMITS, "pattern", "multiple_of")

_SCALARS: Final[Mapping[type, Scalar]] = {
    types.NoneType: Scalar.NONE, bool: Scalar.BOOL, int: Scalar.INT, float: Scalar.FLOAT, str: Scalar.STR,
    bytes: Scalar.BYTES, bytearray: Scalar.BYTES, memoryview: Scalar.BYTES, Decimal: Scalar.DECIMAL,
    uuid.UUID: Scalar.UUID, datetime.datetime: Scalar.DATETIME, datetime.date: Scalar.DATE, datetime.time: Scalar.TIME,
    datetime.timedelta: Scalar.TIMEDELTA,
}  # fmt: skip
"""A subclass comes before its base."""

_SECRETS: Final = {"SecretStr": Scalar.STR, "SecretBytes": Scalar.BYTES}


def scalar_of(cls: type) -> Scalar:
    found = next((scalar for base, scalar in _SCALARS.items() if issubclass(cls, base)), None)
    return found or _SECRETS.get(cls.__name__, Scalar.OTHER)


def json_of(value: object) -> Any:
    """The form of a value in a `Choice`."""
    return json.loads(json.dumps(msgspec.to_builtins(value, enc_hook=plain_of)))


def stored_limits_of(node: AnnotatedNode) -> dict[str, str]:
    """Outside models, stored data loads even if it violates pydantic's constraints."""
    return dict(_limits_in(marker for marker in node.metadata if node.in_model or isinstance(marker, msgspec.Meta)))


class Describer:
    """Describes stored annotations, and collects their classes."""

    _describes_extra_items = True
    """A TypedDict with extra items is also a dict of them, so that an edit of their type shows. In a contract, that
    would differ from what 0.11.0 reports for the same class.
    """

    def __init__(self, defaults: Defaults) -> None:
        self.defaults = defaults
        self.classes: dict[str, Object] = {}
        self.nodes: dict[str, nodes.Node] = {}
        """The node of each class, by its name."""
        self._names: dict[Hashable, str] = {}
        self._undescribed = deque[tuple[str, Model | records.Record]]()
        """A queue, because classes may nest deeper than the stack."""

    def type_of(self, annotation: object) -> Type:
        """Raises what the annotation does, such as a NameError for a class that is not defined yet."""
        described = self._of_node(self._tree_of(annotation))
        while self._undescribed:
            name, node = self._undescribed.popleft()
            self.classes[name] = self._of_class(node)
        return described

    def add_class(self, name: str, described: Object) -> Reference:
        name = self._unused_name(name)
        self.classes[name] = described
        return Reference(name)

    def unless_secret(self, annotation: object, default: Default) -> Default:
        """The default of a secret type may be written as a plain string, which has a digest."""
        return _unless_secret(node_of(annotation, is_stored=True), default)

    def _tree_of(self, annotation: object) -> nodes.Node:
        return node_of(annotation, is_stored=True, writes_defaults=True)

    def _of_node(self, node: nodes.Node, enclosing: frozenset[nodes.Node] = frozenset()) -> Type:
        if node in enclosing:  # an alias that contains itself
            return Scalar.UNKNOWN

        def inner(part: nodes.Node) -> Type:
            return self._of_node(part, enclosing | {node})

        match node:
            case AnnotatedNode():
                return self._constrained(inner(node.inner), node)
            case nodes.Wrapper():
                return inner(node.inner)
            case nodes.Union():
                members = [*map(inner, node.members), *[Scalar.ANY] * _has_sentinel(node)]
                return _union_of(members, is_optional=node.is_optional)
            case Model() if node.is_root:
                return inner(node.fields[0].node)
            case records.Record(extra_items=nodes.Node() as item) if self._describes_extra_items and not node.in_model:
                return Union((self._reference_to(node), Entries(Scalar.STR, inner(item))))
            case Model() | records.Record():
                return self._reference_to(node)
            case nodes.Items() if node.is_fixed:
                return self._of_tuple(map(inner, node.items))
            case nodes.Items():
                return Items(inner(node.items[0]), is_set=issubclass(node.cls, abc.Set))
            case nodes.Entries() if not (node.in_model and node.cls is frozendict):
                return Entries(inner(node.key), inner(node.item))
        return self._of_leaf(node)

    def _of_tuple(self, items: Iterable[Type]) -> Object:
        return Object(tuple(Field(str(position), item) for position, item in enumerate(items)), is_positional=True)

    def _constrained(self, inner: Type, node: AnnotatedNode) -> Type:
        return _with_stored_limits(inner, stored_limits_of(node))

    def _of_leaf(self, node: nodes.Node) -> Type:
        if node.cls is typing.Literal:
            return _of_literal(typing.get_args(node.annotation))
        if isinstance(node, nodes.Untyped) or not isinstance(node.cls, type):
            return Scalar.ANY
        if issubclass(node.cls, enum.Enum):
            return Choice({name: json_of(member.value) for name, member in node.cls.__members__.items()})
        return scalar_of(node.cls)

    def _reference_to(self, node: Model | records.Record) -> Reference:
        # A dataclass has one node for each enclosing model. They differ if a model gives it aliases or constraints.
        is_validated = isinstance(node, Model) or node.in_model
        identity = (node.cls, repr(node.annotation), is_validated, tuple(field.keys for field in node.fields))
        if identity not in self._names:
            name = self._names[identity] = self.add_class(node.cls.__name__, Object(())).name
            self.nodes[name] = node
            self._undescribed.append((name, node))
        return Reference(self._names[identity])

    def _unused_name(self, name: str) -> str:
        numbered = (f"{name} {number}" for number in count(2))
        return next(member for member in numbered if member not in self.classes) if name in self.classes else name

    def _of_class(self, node: Model | records.Record) -> Object:
        fields = tuple(self._of_field(node, field) for field in node.fields)
        if isinstance(node, Model):
            return Object(fields)
        if node.tag_field:
            fields = (Field(node.tag_field, _of_literal([node.struct.tag]), UNKNOWN_DEFAULT), *fields)
        return Object(fields, node.is_array, omits_defaults=node.struct is not None and node.struct.omit_defaults)

    def _of_field(self, owner: nodes.Node, field: records.Field) -> Field:
        keys = _keys_of(owner, field)
        has_alias_path = len(field.keys) > 1  # its value is nested below its first key
        is_read_only = isinstance(owner, records.Record) and owner.in_model and owner.is_read_only(field.name)
        default = self.defaults.of_field(owner.cls, field.name)
        return Field(
            field.name,
            Scalar.ANY if has_alias_path or is_read_only else self._of_node(field.node),
            None if default is None else _unless_secret(field.node, default),
            aliases=() if keys == (field.name,) else keys,
        )


class CallDescriber(Describer):
    """Describes the annotations of arguments and results. Calls are validated more strictly than stored data."""

    _describes_extra_items = False

    def __init__(self) -> None:
        super().__init__(WITHOUT_VALUES)

    def _tree_of(self, annotation: object) -> nodes.Node:
        return node_of(annotation)

    def _of_tuple(self, items: Iterable[Type]) -> Object:
        return replace(super()._of_tuple(items), rejects_unknown=True)

    def _constrained(self, inner: Type, node: AnnotatedNode) -> Type:
        return with_limits(inner, dict(_limits_in(node.metadata, (*_LIMITS, "tz"))))

    def _of_leaf(self, node: nodes.Node) -> Type:
        if (leaf := super()._of_leaf(node)) is not Scalar.OTHER:
            return leaf
        name = f"a reference to {kind_of(node.cls)!r}" if is_grain_class(node.cls) else node.cls.__name__
        return Limited(leaf, {NAME_LIMIT: name})

    def _of_class(self, node: Model | records.Record) -> Object:
        if isinstance(node, Model):
            rejects_unknown = node.extra == "forbid"
        else:
            rejects_unknown = node.struct.forbid_unknown_fields if node.struct else issubclass(node.cls, tuple)
        return replace(super()._of_class(node), rejects_unknown=rejects_unknown)

    def _of_field(self, owner: nodes.Node, field: records.Field) -> Field:
        """Inside a model, pydantic also enforces a `Field(gt=0)` that is the default of a dataclass's field."""
        described = super()._of_field(owner, field)
        limits = dict(_limits_in([field.info])) if owner.in_model else {}
        return replace(described, type=with_limits(described.type, limits))


def _keys_of(owner: nodes.Node, field: records.Field) -> tuple[str, ...]:
    """The key under which a field is written, then pydantic's aliases, and then its name if that is read too."""
    keys = [field.keys[0]]
    if owner.in_model and field.info is not None:
        alias = field.info.validation_alias
        keys += [alias] if isinstance(alias, str) else api.alias_choices(field.info)
    if field.name in names_surely_read(owner):
        keys.append(field.name)
    return tuple(dict.fromkeys(map(str, keys)))


def _unless_secret(node: nodes.Node, default: Default) -> Default:
    is_secret = any(api.is_secret(alternative.cls) for alternative in node.alternatives)
    return UNKNOWN_DEFAULT if is_secret and not default.is_generated else default


def _has_sentinel(union: nodes.Union) -> bool:
    return any(type(argument) is sentinel for argument in typing.get_args(union.annotation))


def _union_of(types: Iterable[Type], *, is_optional: bool) -> Union:
    """The members are sorted, because `typing` may return a cached union with another order."""
    members = sorted((member for type_ in types for member in members_of(type_)), key=sort_of)
    return Union((*members, Scalar.NONE) if is_optional else tuple(members))


def _of_literal(values: Iterable[object]) -> Choice:
    return Choice({str(value): value for value in map(json_of, values)})


def _limits_in(metadata: Iterable[Any], names: Sequence[str] = _LIMITS) -> Iterator[tuple[str, str]]:
    for marker in metadata:
        if api.is_field_info(marker):
            yield from _limits_in(marker.metadata, names)
            continue
        for name in names:
            if (limit := getattr(marker, name, None)) is not None:
                yield name, str(getattr(limit, "pattern", limit))  # a pattern may be compiled


def _with_stored_limits(inner: Type, limits: dict[str, str]) -> Type:
    """Pydantic's own types get no limits, because its versions define them in different ways."""
    if isinstance(inner, Union):
        return Union(tuple(_with_stored_limits(member, limits) for member in inner.members))
    return inner if inner is Scalar.OTHER else with_limits(inner, limits)
