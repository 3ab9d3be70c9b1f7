"""Compares two schemas of a kind. `model/type_edits` compares their types, and this module the options of states."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from dbgrains.migration.schemas.schema import Form, Layout, Role, Schema, Subject
from dbgrains.model.type_edits import Edit, FieldAdded, FieldRemoved, KeyChanged, edits_between
from dbgrains.model.types import UNKNOWN_DEFAULT, Default, Field, Scalar, without_limits

Edits: TypeAlias = Mapping[Subject, Sequence[Edit]]


@dataclass(frozen=True)
class StateAdded(FieldAdded):
    """A state counts as a field of its kind."""

    form: Form | None


@dataclass(frozen=True)
class StateRemoved(FieldRemoved):
    form: Form | None


@dataclass(frozen=True)
class AddedByUpgrade(Edit):
    """A field that old values get from an upgrade function."""

    field: Field


@dataclass(frozen=True)
class RemovedByUpgrade(Edit):
    """A field that an upgrade function gets, and does not return."""

    field: Field


@dataclass(frozen=True)
class StateDefaultChanged(Edit):
    default: Default
    was_stored: bool
    """True if each write has stored the old default."""


@dataclass(frozen=True)
class FormChanged(Edit):
    old: Form
    new: Form


@dataclass(frozen=True)
class KeyTypeChanged(Edit):
    old: Scalar
    new: Scalar


@dataclass(frozen=True)
class MaxlenLowered(Edit):
    old: int
    new: int


@dataclass(frozen=True)
class BytesChanged(Edit):
    """The type of a state has become `bytes`, or has ceased to be that. Such a state is stored without an encoding."""


@dataclass(frozen=True)
class VersionLowered(Edit):
    old: int


@dataclass(frozen=True)
class UpgradeAdded(Edit):
    """For a version that the old schema had already left behind."""

    step: int
    old_version: int


@dataclass(frozen=True)
class UpgradeRemoved(Edit):
    step: int


@dataclass(frozen=True)
class UpgradeReplaced(Edit):
    step: int
    old_version: int
    old_name: str
    new_name: str


def edits_of(old: Schema, new: Schema) -> Edits:
    """The edits of each subject that has any. Adding or removing a method or a message class is none."""
    found = {subject: list(_of_subject(subject, old, new)) for subject in old.layouts | new.layouts}
    return {subject: edits for subject, edits in found.items() if edits}


def _of_subject(subject: Subject, old: Schema, new: Schema) -> Iterator[Edit]:
    before, after = old.layouts.get(subject), new.layouts.get(subject)
    if before and after:
        is_same = old.subject_digests[subject] == new.subject_digests[subject]
        if not is_same and before.is_described and after.is_described:
            yield from _of_layouts(subject, old, new)
    elif before and subject.role is Role.STATE:
        yield StateRemoved(subject.path, subject.kind, _as_field(before), before.form)
    elif after and subject.role is Role.STATE:
        yield StateAdded(subject.path, subject.kind, _as_field(after), after.form)


def _as_field(state: Layout) -> Field:
    return Field(state.subject.name, state.reader_of(1), state.default or UNKNOWN_DEFAULT)


def _of_layouts(subject: Subject, old: Schema, new: Schema) -> Iterator[Edit]:
    before, after = old.layouts[subject], new.layouts[subject]
    if before.form and after.form and before.form is not after.form:
        yield FormChanged(subject.path, before.form, after.form)
        return
    if before.version > after.version:
        yield VersionLowered(subject.path, before.version)
        return
    if subject.role is Role.STATE:
        yield from _of_options(before, after)
        yield from _of_upgrades(before, after)
    edits = edits_between(old.graph_of(subject), new.reader_graph_of(subject, before.version))
    # Old code declines a value of a newer version, so it cannot lose a field under a new key.
    yield from (edit for edit in edits if not (isinstance(edit, KeyChanged) and after.version > before.version))
    if after.first_upgrade(before.version) is not None:
        yield from _by_upgrade(edits_between(old.graph_of(subject), new.graph_of(subject)), edits)


def _by_upgrade(to_result: Sequence[Edit], to_parameter: Sequence[Edit]) -> Iterator[Edit]:
    """The fields that only an upgrade adds or removes, from the old type's edits to its result and to its parameter."""
    known = {edit.path for edit in to_parameter if isinstance(edit, FieldAdded | FieldRemoved)}
    for edit in to_result:
        if isinstance(edit, FieldAdded) and edit.path not in known:
            yield AddedByUpgrade(edit.path, edit.field)
        elif isinstance(edit, FieldRemoved) and edit.path not in known:
            yield RemovedByUpgrade(edit.path, edit.field)


def _of_options(old: Layout, new: Layout) -> Iterator[Edit]:
    path = new.subject.path
    if old.key_type and new.key_type and old.key_type is not new.key_type:
        yield KeyTypeChanged(path, old.key_type, new.key_type)
    if new.maxlen < old.maxlen:
        yield MaxlenLowered(path, old.maxlen, new.maxlen)
    written, read = without_limits(old.type), without_limits(new.reader_of(old.version))
    if read is not Scalar.ANY and (written is Scalar.BYTES) != (read is Scalar.BYTES):
        yield BytesChanged(path)
    if old.default and new.default and _is_other_default(old.default, new.default):
        yield StateDefaultChanged(path, new.default, was_stored=old.stores_default)


def _is_other_default(old: Default, new: Default) -> bool:
    """False if the old default was generated, because no program can have relied on its value."""
    return not old.is_generated and (new.is_generated or new.differs_from(old))


def _of_upgrades(old: Layout, new: Layout) -> Iterator[Edit]:
    path = new.subject.path
    for step, before in old.upgrades.items():
        if (after := new.upgrades.get(step)) is None:
            yield UpgradeRemoved(path, step)
        elif before.name and after.name and before.name != after.name:
            yield UpgradeReplaced(path, step, old.version, before.name, after.name)
    for step in sorted(new.upgrades.keys() - old.upgrades.keys()):
        if step < old.version:
            yield UpgradeAdded(path, step, old.version)
