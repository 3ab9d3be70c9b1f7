"""Reads the record of 0.8.0, which has one entry for each layout, and repeats a class at each of its paths."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property
from hashlib import sha256
from typing import Final, NamedTuple, TypeAlias

import msgspec

from dbgrains.migration.schemas.history import History
from dbgrains.migration.schemas.schema import Form, Layout, Role, Schema, Subject, UpgradeFunction, digest_of
from dbgrains.model.types import (
    ITEM,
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
)
from dbgrains.serialization.stored import decode_stored

OLD_SCHEMA: Final = "schema "
"""Starts the name of each entry."""

_OBJECTS_MAX: Final = 500
"""0.8.0 has recorded all further objects of a type as `other`."""


class _OldDefault(msgspec.Struct):
    digests: dict[str, str] = {}
    is_generated: bool = False


class _OldField(msgspec.Struct):
    name: str
    keys: tuple[str, ...]
    type: _OldType
    default: _OldDefault | None = None


class _OldType(msgspec.Struct):
    name: str
    parts: tuple[_OldType, ...] = ()
    fields: tuple[_OldField, ...] = ()
    choices: dict[str, str] = {}
    limits: dict[str, str] = {}
    is_positional: bool = False
    omits_defaults: bool = False
    ancestor: str = ""
    """The path of the type that a `recursive` one repeats."""

    @property
    def object_count(self) -> int:
        inner = (*self.parts, *(field.type for field in self.fields))
        return (self.name == "object") + sum(one.object_count for one in inner)


class _OldLayout(msgspec.Struct):
    subject: Subject
    type: _OldType
    form: str = ""
    """Empty for a state that is only known to have been removed."""
    key_type: str = ""
    maxlen: int = 0
    default: _OldDefault | None = None
    stores_default: bool = False
    version: int = 1
    upgrades: dict[int, _OldType] = {}
    siblings: tuple[str, ...] = ()
    """The names of all states of the kind."""


class _OldEntry(msgspec.Struct):
    schema: _OldLayout
    number: int
    """The number of its first deployment."""
    oldest_version: int
    accepted: tuple[str, ...] = ()
    resumed: int | None = None
    """The number of the last deployment that has returned to it."""

    @property
    def is_abandoned_state(self) -> bool:
        return self.schema.subject.role is Role.STATE and not self.schema.form


_DECODER: Final = msgspec.json.Decoder(_OldEntry)


class OldRecord:
    def __init__(self, entries: dict[str, bytes]) -> None:
        self.entries = entries
        """By the digest that a member of 0.8.0 reports for the layout."""

    @property
    def digest(self) -> str:
        """Changes when 0.8.0 writes to the record again, as after a rollback."""
        return digest_of({name: sha256(data).hexdigest() for name, data in self.entries.items()})

    def histories(self) -> dict[str, History]:
        by_kind = defaultdict[str, list[_OldEntry]](list)
        for entry in self._decoded.values():
            if not entry.is_abandoned_state:
                by_kind[entry.schema.subject.kind].append(entry)
        return {kind: _history_of(kind, entries) for kind, entries in by_kind.items()}

    def abandoned_paths(self) -> set[str]:
        return {entry.schema.subject.path for entry in self._decoded.values() if entry.is_abandoned_state}

    def schema_with(self, kind: str, digests: Collection[str]) -> Schema:
        """The schema that has the layouts with these digests, as far as they are recorded."""
        return _schema_of(kind, (self._decoded[digest].schema for digest in digests if digest in self._decoded))

    @cached_property
    def _decoded(self) -> dict[str, _OldEntry]:
        return {
            name: decode_stored(_DECODER, data, f"the recorded schema {name}") for name, data in self.entries.items()
        }


def _history_of(kind: str, entries: Sequence[_OldEntry]) -> History:
    """Replay the deployments of a kind. Each has recorded only the layouts that it has changed."""
    deployments = defaultdict[int, list[_OldEntry]](list)
    for entry in entries:
        for number in {entry.number, entry.number if entry.resumed is None else entry.resumed}:
            deployments[number].append(entry)
    history, current = History(), dict[Subject, _OldEntry]()
    for _, changed in sorted(deployments.items()):
        current |= {entry.schema.subject: entry for entry in changed}
        state_names = next((entry.schema.siblings for entry in changed if entry.schema.siblings), None)
        if state_names is not None:
            current = {
                one: entry for one, entry in current.items() if one.role is not Role.STATE or one.name in state_names
            }
        _add_deployment(history, kind, current)
    return history


def _add_deployment(history: History, kind: str, entries: Mapping[Subject, _OldEntry]) -> None:
    """A migration has removed the entries of some states. Their names remain, with an unknown type."""
    schema = _schema_of(kind, (entry.schema for entry in entries.values()))
    states = {Subject(Role.STATE, kind, name) for entry in entries.values() for name in entry.schema.siblings}
    migrated = states - entries.keys()
    layouts = [*schema.layouts.values(), *(Layout(subject, Scalar.UNKNOWN) for subject in migrated)]
    recorded = history.add(Schema(kind, layouts, schema.classes))
    recorded.retired = migrated
    recorded.accepted |= {risk_id for entry in entries.values() for risk_id in entry.accepted}
    recorded.oldest_versions = {
        one.name: entry.oldest_version for one, entry in entries.items() if entry.oldest_version > 1
    }


def _schema_of(kind: str, old_layouts: Iterable[_OldLayout]) -> Schema:
    classes: dict[str, Object] = {}

    def convert(old: _OldType) -> Type:
        return _Converter(classes, is_cut_off=old.object_count >= _OBJECTS_MAX).convert(old, "", {})

    layouts = [
        Layout(
            old.subject,
            convert(old.type),
            form=Form(old.form) if old.form else None,
            key_type=Scalar(old.key_type) if old.key_type else None,
            maxlen=old.maxlen,
            default=_default_of(old.default),
            stores_default=old.stores_default,
            version=old.version,
            upgrades={step: UpgradeFunction("", convert(taken)) for step, taken in old.upgrades.items()},
        )
        for old in old_layouts
    ]
    return Schema(kind, layouts, classes)


class _Enclosing(NamedTuple):
    name: str
    type: _OldType


_Ancestors: TypeAlias = Mapping[str, _Enclosing]
"""The objects around a type, by their paths."""


class _Converter:
    """Converts one type, and adds its objects to `classes`."""

    def __init__(self, classes: dict[str, Object], *, is_cut_off: bool) -> None:
        self._classes, self._is_cut_off = classes, is_cut_off

    def convert(self, old: _OldType, path: str, ancestors: _Ancestors) -> Type:
        converted = self._without_limits(old, path, ancestors)
        return Limited(converted, old.limits) if old.limits else converted

    def _without_limits(self, old: _OldType, path: str, ancestors: _Ancestors) -> Type:
        if old.name == "object":
            return self._reference_to(old, path, ancestors)
        if old.name == "recursive":
            return Reference(ancestors[old.ancestor].name) if old.ancestor in ancestors else Scalar.UNKNOWN
        if old.name == "choice":
            return Choice({name: json.loads(text) for name, text in old.choices.items()})
        if old.name == "union":
            return Union(tuple(self.convert(member, path, ancestors) for member in old.parts))
        if parts := [self.convert(part, path + ITEM, ancestors) for part in old.parts]:
            return Entries(*parts) if old.name == "dict" else Items(parts[0], is_set=old.name == "set")
        if old.name == "other" and self._is_cut_off:
            return Scalar.UNKNOWN
        return Scalar.NONE if old.name == "NoneType" else Scalar(old.name)

    def _reference_to(self, old: _OldType, path: str, ancestors: _Ancestors) -> Reference:
        """0.8.0 has no class names. Objects are taken for one class if they and their direct children look alike."""
        name = digest_of(_outline_of(old, 2, {**ancestors, path: _Enclosing("", old)}))[:8]
        if name not in self._classes:
            self._classes[name] = Object(())  # its fields may refer to it
            fields = (self._field_of(field, path, {**ancestors, path: _Enclosing(name, old)}) for field in old.fields)
            self._classes[name] = Object(tuple(fields), old.is_positional, old.omits_defaults)
        return Reference(name)

    def _field_of(self, old: _OldField, parent: str, ancestors: _Ancestors) -> Field:
        converted = self.convert(old.type, f"{parent}.{old.name}", ancestors)
        return Field(old.name, converted, _default_of(old.default), () if old.keys == (old.name,) else old.keys)


def _outline_of(old: _OldType, depth: int, ancestors: _Ancestors) -> object:
    """A type down to `depth` levels of objects. It is the same wherever the recursion has cut the type off."""
    if old.name not in ("object", "recursive"):
        return [old.name, old.choices, old.limits, sorted(str(_outline_of(one, depth, ancestors)) for one in old.parts)]
    if not depth:
        return "object"
    one = ancestors[old.ancestor].type if old.name == "recursive" and old.ancestor in ancestors else old
    fields = [[field.keys, field.default, _outline_of(field.type, depth - 1, ancestors)] for field in one.fields]
    return [one.is_positional, one.omits_defaults, [field.name for field in one.fields], fields]


def _default_of(old: _OldDefault | None) -> Default | None:
    if old is None:
        return None
    parts = dict(old.digests)
    return Default(parts.pop("", ""), parts, old.is_generated)
