"""Reads the layout record, an older format with one entry for each layout, which repeats a class at each path."""

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from hashlib import sha256
from typing import Final, NamedTuple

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

OBJECTS_MAX: Final = 500
"""The layout record has all further objects of a type as `other`."""


class OldDefault(msgspec.Struct, omit_defaults=True):
    digests: dict[str, str] = {}
    is_generated: bool = False


class OldField(msgspec.Struct, omit_defaults=True):
    name: str
    keys: tuple[str, ...]
    type: OldType
    default: OldDefault | None = None


class OldType(msgspec.Struct, omit_defaults=True):
    name: str
    parts: tuple[OldType, ...] = ()
    fields: tuple[OldField, ...] = ()
    choices: dict[str, str] = {}
    limits: dict[str, str] = {}
    is_positional: bool = False
    omits_defaults: bool = False
    ancestor: str = ""
    """The path of the type that a `recursive` one repeats."""

    @property
    def object_count(self) -> int:
        inner = (*self.parts, *(field.type for field in self.fields))
        return (self.name == "object") + sum(part.object_count for part in inner)


class OldLayout(msgspec.Struct, omit_defaults=True):
    subject: Subject
    type: OldType
    form: str = ""
    """Empty for a state that is only known to have been removed."""
    key_type: str = ""
    maxlen: int = 0
    default: OldDefault | None = None
    stores_default: bool = False
    version: int = 1
    upgrades: dict[int, OldType] = {}
    state_names: tuple[str, ...] = msgspec.field(default=(), name="siblings")
    """The names of all states of the kind."""


class _OldEntry(msgspec.Struct):
    schema: OldLayout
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
        """By the digest of the layout."""

    @property
    def digest(self) -> str:
        """Changes when the layout record is written again, as after a rollback."""
        return digest_of({name: sha256(data).hexdigest() for name, data in self.entries.items()})

    def histories(self) -> dict[str, History]:
        by_kind = defaultdict[str, list[_OldEntry]](list)
        for entry in self._decoded.values():
            if not entry.is_abandoned_state:
                by_kind[entry.schema.subject.kind].append(entry)
        return {kind: _history_of(kind, entries) for kind, entries in by_kind.items()}

    def abandoned_paths(self) -> set[str]:
        return {entry.schema.subject.path for entry in self._decoded.values() if entry.is_abandoned_state}

    @cached_property
    def _decoded(self) -> dict[str, _OldEntry]:
        return {
            name: decode_stored(_DECODER, data, f"the recorded schema {name}") for name, data in self.entries.items()
        }


def _history_of(kind: str, entries: Sequence[_OldEntry]) -> History:
    """Rebuild the schemas of a kind from the layout record, by replaying its deployments in order.

    Each deployment has recorded only the states and methods that it has changed. The others carry over.
    """
    history = History()
    deployed: dict[Subject, _OldEntry] = {}
    for changed in _by_deployment(entries):
        deployed |= {entry.schema.subject: entry for entry in changed}
        deployed = {subject: entry for subject, entry in deployed.items() if not _has_removed(changed, subject)}
        _add_deployment(history, kind, deployed)
    return history


def _by_deployment(entries: Sequence[_OldEntry]) -> list[list[_OldEntry]]:
    """Group entries by deployment, oldest first. An entry to which a rollback has returned belongs to that one too."""
    by_number = defaultdict[int, list[_OldEntry]](list)
    for entry in entries:
        by_number[entry.number].append(entry)
        if entry.resumed is not None and entry.resumed != entry.number:
            by_number[entry.resumed].append(entry)
    return [by_number[number] for number in sorted(by_number)]


def _has_removed(deployment: Sequence[_OldEntry], subject: Subject) -> bool:
    """True if a deployment has removed a state. Its entries show that, because they list all states of their kind."""
    state_names = next((entry.schema.state_names for entry in deployment if entry.schema.state_names), ())
    return subject.role is Role.STATE and bool(state_names) and subject.name not in state_names


def _add_deployment(history: History, kind: str, entries: Mapping[Subject, _OldEntry]) -> None:
    """Add the schema that consists of these layout entries to `history`, with what they say about its data.

    A state whose values were migrated has no entry. The other entries still name that state, so it is
    added with an unknown type, and marked as having no values left.
    """
    all_states = {Subject(Role.STATE, kind, name) for entry in entries.values() for name in entry.schema.state_names}
    migrated_states = all_states - entries.keys()
    known = _schema_of(kind, (entry.schema for entry in entries.values()))
    layouts = [*known.layouts.values(), *(Layout(subject, Scalar.UNKNOWN) for subject in migrated_states)]
    recorded = history.add(Schema(kind, layouts, known.classes))
    recorded.retired = migrated_states
    recorded.accepted |= {risk_id for entry in entries.values() for risk_id in entry.accepted}
    recorded.oldest_versions = {
        subject.name: entry.oldest_version for subject, entry in entries.items() if entry.oldest_version > 1
    }


def _schema_of(kind: str, old_layouts: Iterable[OldLayout]) -> Schema:
    """Convert the entries of the layout record to a schema, which stores each class once."""
    classes: dict[str, Object] = {}

    def convert(old: OldType) -> Type:
        return _Converter(classes, is_cut_off=old.object_count >= OBJECTS_MAX).convert(old, "", {})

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
    type: OldType


type _Ancestors = Mapping[str, _Enclosing]
"""The objects around a type, by their paths."""


class _Converter:
    """Converts one type, and adds its objects to `classes`."""

    def __init__(self, classes: dict[str, Object], *, is_cut_off: bool) -> None:
        self._classes, self._is_cut_off = classes, is_cut_off

    def convert(self, old: OldType, path: str, ancestors: _Ancestors) -> Type:
        converted = self._without_limits(old, path, ancestors)
        return Limited(converted, old.limits) if old.limits else converted

    def _without_limits(self, old: OldType, path: str, ancestors: _Ancestors) -> Type:
        """Convert a layout's type, whose `name` says what it is, and whose `parts` are its member or item types."""
        if old.name == "object":
            return self._reference_to(old, path, ancestors)
        if old.name == "recursive":  # it stands for an object further up
            return Reference(ancestors[old.ancestor].name) if old.ancestor in ancestors else Scalar.UNKNOWN
        if old.name == "choice":
            return Choice({name: json.loads(text) for name, text in old.choices.items()})
        if old.name == "union":
            return Union(tuple(self.convert(member, path, ancestors) for member in old.parts))
        if parts := [self.convert(part, path + ITEM, ancestors) for part in old.parts]:
            return Entries(*parts) if old.name == "dict" else Items(parts[0], is_set=old.name == "set")
        if old.name == "other" and self._is_cut_off:  # perhaps an object that exceeded the layout's size limit
            return Scalar.UNKNOWN
        return Scalar.NONE if old.name == "NoneType" else Scalar(old.name)

    def _reference_to(self, old: OldType, path: str, ancestors: _Ancestors) -> Reference:
        """Layouts lack class names. Objects count as one class if they and their direct children look alike."""
        name = digest_of(_outline_of(old, 2, {**ancestors, path: _Enclosing("", old)}))[:8]
        if name not in self._classes:
            self._classes[name] = Object(())  # its fields may refer to it
            fields = (self._field_of(field, path, {**ancestors, path: _Enclosing(name, old)}) for field in old.fields)
            self._classes[name] = Object(tuple(fields), old.is_positional, old.omits_defaults)
        return Reference(name)

    def _field_of(self, old: OldField, parent: str, ancestors: _Ancestors) -> Field:
        converted = self.convert(old.type, f"{parent}.{old.name}", ancestors)
        return Field(old.name, converted, _default_of(old.default), () if old.keys == (old.name,) else old.keys)


def _outline_of(old: OldType, depth: int, ancestors: _Ancestors) -> object:
    """A fingerprint of a type, down to `depth` levels of objects, for finding the copies of one class.

    A layout has a recursive class in full at its first position, and as a pointer further down. Both get one outline.
    """
    if old.name not in ("object", "recursive"):
        parts = sorted(str(_outline_of(part, depth, ancestors)) for part in old.parts)
        return [old.name, old.choices, old.limits, parts]
    if depth == 0:
        return "object"
    is_pointer = old.name == "recursive" and old.ancestor in ancestors
    cls = ancestors[old.ancestor].type if is_pointer else old
    fields = [[field.keys, field.default, _outline_of(field.type, depth - 1, ancestors)] for field in cls.fields]
    return [cls.is_positional, cls.omits_defaults, [field.name for field in cls.fields], fields]


def _default_of(old: OldDefault | None) -> Default | None:
    """A layout has one digest for each part of a default, and that of the whole value under the empty path."""
    if old is None:
        return None
    parts = dict(old.digests)
    return Default(parts.pop("", ""), parts, old.is_generated)
