"""Computes the digests by which 0.8.0 compares a command's code with a member's. Every detail is fixed by that release.

They cannot be derived from a `Schema`, because 0.8.0 cuts off recursive and large types by the serializer's nodes.
"""

from __future__ import annotations

import asyncio
import json
from collections import abc
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Literal, get_args

import msgspec
from msgspec.structs import replace

from dbgrains.core.cluster.internals import internals
from dbgrains.core.grains.codec import TypedArguments
from dbgrains.migration.schemas.old_record import OBJECTS_MAX, OldDefault, OldField, OldLayout, OldType
from dbgrains.migration.schemas.program import describe
from dbgrains.migration.schemas.schema import Layout, Role, Schema, Subject, digest_of
from dbgrains.model.types import ITEM, Choice, Default, Scalar, Type
from dbgrains.serialization import nodes, records
from dbgrains.serialization.annotated import AnnotatedNode
from dbgrains.serialization.defaults import DIGESTED
from dbgrains.serialization.description import Describer, json_of, stored_limits_of
from dbgrains.serialization.models import Model
from dbgrains.state.access.declared import declared_states

if TYPE_CHECKING:
    from dbgrains.core.cluster.cluster import CoreCluster


async def old_digests_of(program: CoreCluster, settings: Collection[str]) -> dict[Subject, str]:
    """Omits the subjects that cannot be described. The defaults at the paths in `settings` are ignored."""
    description, digests = describe(program), {}
    for schema in description.schemas.values():
        for subject, layout in schema.layouts.items():
            if subject in description.failures:
                continue
            with suppress(RecursionError):  # 0.8.0 omits a type that nests too deeply
                old = _without_settings(_old_layout_of(program, schema, layout), settings)
                digests[subject] = digest_of(msgspec.to_builtins(old, str_keys=True))
            await asyncio.sleep(0)  # linked models take long, and the member is serving calls
    return digests


def _old_layout_of(program: CoreCluster, schema: Schema, layout: Layout) -> OldLayout:
    subject = layout.subject
    if subject.role is Role.MESSAGE:
        return OldLayout(subject, _type_of(internals(program).serializers._application_classes()[subject.name]))
    kind = program.kinds[subject.kind]
    if subject.role is not Role.STATE:
        assert kind.contract is not None
        arguments = {**kind.contract.methods, **kind.contract.workflows}[subject.name].arguments
        assert isinstance(arguments, TypedArguments)
        return OldLayout(subject, _type_of_parameters(arguments))
    cls: type | None = kind.class_with_states
    assert cls is not None
    state = declared_states(cls)[subject.name]
    return OldLayout(
        subject,
        _type_of(state.annotation),
        form=layout.form or "",
        key_type=layout.key_type or "",
        maxlen=layout.maxlen,
        default=_old_default(layout.default),
        stores_default=layout.stores_default,
        version=layout.version,
        upgrades={step: _type_of(state.codec.parameter_type(function)) for step, function in state.upgrades.items()},
        state_names=tuple(sorted(schema.states)),
    )


def _type_of_parameters(arguments: TypedArguments) -> OldType:
    describer, fields = Describer(DIGESTED), []
    for one in arguments.parameters:
        default = None if one.required else describer.unless_secret(one.annotation, DIGESTED.of_value(one.default))
        fields.append(OldField(one.name, (one.name,), _type_of(one.annotation, f".{one.name}"), _old_default(default)))
    return OldType("object", fields=tuple(fields), is_positional=True)


def _type_of(annotation: object, path: str = "") -> OldType:
    describer = _OldDescriber()
    return describer.expand(describer._tree_of(annotation), path)


class _OldDescriber(Describer):
    """Describes one annotation, and repeats a class at each of its paths."""

    def __init__(self) -> None:
        super().__init__(DIGESTED)
        self._ancestors: dict[nodes.Node, str] = {}
        self._object_count = 0

    def expand(self, node: nodes.Node, path: str) -> OldType:
        if node in self._ancestors:
            return OldType("recursive", ancestor=self._ancestors[node])
        # A class has one node for each enclosing model, so its first repetition may have another node.
        for ancestor, ancestor_path in self._ancestors.items():
            if isinstance(ancestor, Model | records.Record) and ancestor.annotation == node.annotation:
                return OldType("recursive", ancestor=ancestor_path)
        self._ancestors[node] = path
        expanded = self._expand_parts(node, path)
        del self._ancestors[node]
        return expanded

    def _expand_parts(self, node: nodes.Node, path: str) -> OldType:
        match node:
            case AnnotatedNode():
                return _with_limits(self.expand(node.inner, path), stored_limits_of(node))
            case nodes.Wrapper():
                return self.expand(node.inner, path)
            case nodes.Union():
                expanded = (self.expand(member, path) for member in node.members)
                members = [member for one in expanded for member in (one.parts if one.name == "union" else [one])]
                members.sort(key=lambda member: member.name)
                return OldType("union", (*members, *[OldType("NoneType")] * node.is_optional))
            case Model() if node.is_root:
                return self.expand(node.fields[0].node, path)
            case Model() | records.Record():
                return self._expand_class(node, path)
            case nodes.Items() if node.is_fixed:
                items = ((str(position), item) for position, item in enumerate(node.items))
                fields = (OldField(name, (name,), self.expand(item, f"{path}.{name}")) for name, item in items)
                return OldType("object", fields=tuple(fields), is_positional=True)
            case nodes.Items():
                name = "set" if issubclass(node.cls, abc.Set) else "list"
                return OldType(name, (self.expand(node.items[0], path + ITEM),))
            case nodes.Entries():
                return OldType("dict", (self.expand(node.key, path + ITEM), self.expand(node.item, path + ITEM)))
        if node.cls is Literal:
            return _old_literal(get_args(node.annotation))
        return _old_leaf(self._of_leaf(node))

    def _expand_class(self, node: Model | records.Record, path: str) -> OldType:
        self._object_count += 1
        if self._object_count > OBJECTS_MAX:
            return OldType("other")
        described = self._of_class(node)
        field_nodes = {field.name: field.node for field in node.fields if len(field.keys) == 1}
        fields = []
        for field in described.fields:
            if field.name in field_nodes:
                expanded = self.expand(field_nodes[field.name], f"{path}.{field.name}")
            elif isinstance(field.type, Choice):  # the tag of a Struct
                expanded = _old_literal(field.type.values.values())
            else:  # a field with an alias path
                expanded = OldType("any")
            fields.append(OldField(field.name, field.keys, expanded, _old_default(field.default)))
        return OldType(
            "object",
            fields=tuple(fields),
            is_positional=described.is_positional,
            omits_defaults=described.omits_defaults,
        )


def _old_leaf(leaf: Type) -> OldType:
    if isinstance(leaf, Scalar):
        return OldType("NoneType" if leaf is Scalar.NONE else leaf.value)
    assert isinstance(leaf, Choice)
    return OldType("choice", choices={name: json.dumps(value) for name, value in leaf.values.items()})


def _old_literal(values: Iterable[object]) -> OldType:
    """0.8.0 names each value by its JSON."""
    texts = (json.dumps(json_of(value)) for value in values)
    return OldType("choice", choices={text: text for text in texts})


def _old_default(default: Default | None) -> OldDefault | None:
    if default is None:
        return None
    digests = {path: text for path, text in {"": default.value, **default.parts}.items() if text}
    return OldDefault(digests, default.is_generated)


def _with_limits(inner: OldType, limits: dict[str, str]) -> OldType:
    if inner.name == "union":
        return replace(inner, parts=tuple(_with_limits(member, limits) for member in inner.parts))
    return inner if inner.name in ("NoneType", "other") else replace(inner, limits=inner.limits | limits)


def _without_settings(layout: OldLayout, settings: Collection[str]) -> OldLayout:
    def default_at(path: str, default: OldDefault | None) -> OldDefault | None:
        return OldDefault() if default is not None and path in settings else default

    def field_in(parent: str, field: OldField) -> OldField:
        path = f"{parent}.{field.name}"
        return replace(field, type=type_at(path, field.type), default=default_at(path, field.default))

    def type_at(path: str, one: OldType) -> OldType:
        parts = (type_at(path if one.name == "union" else path + ITEM, part) for part in one.parts)
        return replace(one, parts=tuple(parts), fields=tuple(field_in(path, field) for field in one.fields))

    root = layout.subject.path
    return replace(layout, type=type_at(root, layout.type), default=default_at(root, layout.default))
