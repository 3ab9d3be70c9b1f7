"""Compares two schemas of a kind. `model/type_edits` compares their types, and this module the options of states."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from dbgrains.migration.schemas.schema import Form, Layout, Role, Schema, Subject
from dbgrains.model.type_edits import Edit, FieldAdded, FieldRemoved, KeyChanged, TypeChanged, edits_between
from dbgrains.model.types import (
    UNKNOWN_DEFAULT,
    Default,
    Entries,
    Field,
    Items,
    Object,
    Scalar,
    Type,
    TypeGraph,
    members_of,
    without_limits,
)

type Edits = Mapping[Subject, Sequence[Edit]]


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
    """The edits of one state, method or message class, which one of the two schemas may lack."""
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
    """A state as a field of its kind, so that the rules for renamed fields apply to states too."""
    return Field(state.subject.name, state.reader_of(1), state.default or UNKNOWN_DEFAULT)


def _of_layouts(subject: Subject, old: Schema, new: Schema) -> Iterator[Edit]:
    """The edits of a subject that both schemas have. If its old values cannot load at all, that is the only one."""
    before, after = old.layouts[subject], new.layouts[subject]
    if before.form and after.form and before.form is not after.form:  # such as a State that has become a StateMap
        yield FormChanged(subject.path, before.form, after.form)
    elif before.version > after.version:
        yield VersionLowered(subject.path, before.version)
    else:
        if subject.role is Role.STATE:
            yield from _of_options(before, after)
            yield from _of_upgrades(before, after)
        yield from _of_types(subject, old, new)


def _of_types(subject: Subject, old: Schema, new: Schema) -> Iterator[Edit]:
    """Compare the type that has written the old values with the type that decodes them in the new code.

    If the state has an upgrade function, that is the type of the function's parameter.
    """
    before, after = old.layouts[subject], new.layouts[subject]
    written_type = old.graph_of(subject)
    decoded_type = new.reader_graph_of(subject, before.version)
    edits_to_decoded = edits_between(written_type, decoded_type)
    has_upgrade = after.first_upgrade(before.version) is not None
    if has_upgrade:
        edits_to_decoded = [
            edit for edit in edits_to_decoded if not _takes_plain_data(edit, written_type, decoded_type)
        ]
    # A new key is a risk because old code would miss the field. But old code refuses a value of a newer version.
    has_newer_version = after.version > before.version
    yield from (edit for edit in edits_to_decoded if not (has_newer_version and isinstance(edit, KeyChanged)))
    if has_upgrade:
        edits_to_upgraded = edits_between(written_type, new.graph_of(subject))
        yield from _made_by_upgrade(edits_to_upgraded, edits_to_decoded)


def _takes_plain_data(edit: Edit, written: TypeGraph, taken: TypeGraph) -> bool:
    """True if an upgrade function takes an object as the dict or list that is stored, and so gets all its fields."""
    if not isinstance(edit, TypeChanged) or edit.whole_types is None:
        return False
    if not isinstance(stored := written.resolve(edit.old), Object):
        return False

    def reads_all_fields(item: Type) -> bool:
        reader = TypeGraph(item, taken.classes)
        return not any(edits_between(TypeGraph(field.type, written.classes), reader) for field in stored.fields)

    for member in members_of(edit.whole_types[1]):
        match without_limits(member):
            case Entries(key=Scalar.STR | Scalar.ANY, value=item) if not stored.is_positional:
                return reads_all_fields(item)
            case Items(is_set=False, item=item) if stored.is_positional:
                return reads_all_fields(item)
    return False


def _made_by_upgrade(edits_to_upgraded: Sequence[Edit], edits_to_decoded: Sequence[Edit]) -> Iterator[Edit]:
    """The fields that an upgrade function adds or removes.

    An old value is first decoded, and then upgraded. The arguments are the edits from its type to each of these stages.
    """
    edited_earlier = {edit.path for edit in edits_to_decoded if isinstance(edit, FieldAdded | FieldRemoved)}
    for edit in edits_to_upgraded:
        if isinstance(edit, FieldAdded) and edit.path not in edited_earlier:
            yield AddedByUpgrade(edit.path, edit.field)
        elif isinstance(edit, FieldRemoved) and edit.path not in edited_earlier:
            yield RemovedByUpgrade(edit.path, edit.field)


def _of_options(old: Layout, new: Layout) -> Iterator[Edit]:
    """The edits of a state's declaration, such as `StateList(int, maxlen=9)`, apart from the fields of its type."""
    path = new.subject.path
    if old.key_type and new.key_type and old.key_type is not new.key_type:
        yield KeyTypeChanged(path, old.key_type, new.key_type)
    if new.maxlen < old.maxlen:
        yield MaxlenLowered(path, old.maxlen, new.maxlen)
    if _switches_raw_bytes(old.type, new.reader_of(old.version)):
        yield BytesChanged(path)
    if old.default and new.default and _is_other_default(old.default, new.default):
        yield StateDefaultChanged(path, new.default, was_stored=old.stores_default)


def _switches_raw_bytes(written_as: Type, read_as: Type) -> bool:
    """True if only one of the types is `bytes`. Such a state is stored as it is, and any other as msgpack."""
    if without_limits(read_as) is Scalar.ANY:  # as for an upgrade function without an annotation
        return False
    return (without_limits(written_as) is Scalar.BYTES) != (without_limits(read_as) is Scalar.BYTES)


def _is_other_default(old: Default, new: Default) -> bool:
    """False if the old default was generated, because no program can have relied on its value."""
    return not old.is_generated and (new.is_generated or new.differs_from(old))


def _of_upgrades(old: Layout, new: Layout) -> Iterator[Edit]:
    """The edits of a state's `upgrade={step: function}`, apart from the normal one: a function for a new version."""
    path = new.subject.path
    for step, before in old.upgrades.items():
        if (after := new.upgrades.get(step)) is None:
            yield UpgradeRemoved(path, step)
        elif before.name and after.name and before.name != after.name:
            yield UpgradeReplaced(path, step, old.version, before.name, after.name)
    for step in sorted(new.upgrades.keys() - old.upgrades.keys()):
        if step < old.version:
            yield UpgradeAdded(path, step, old.version)
