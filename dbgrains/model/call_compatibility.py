"""Decides which edits of a type break calls, and describes them. "Here" is our type, and "there" is the other one.

During a deployment, each version both writes and reads arguments and results. So the types are compared in both
directions, and even a type that only accepts more values is incompatible: the other version rejects those values.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from dbgrains.model.json_schema import JSON_TYPES
from dbgrains.model.type_edits import (
    ChoiceRemoved,
    ChoiceRenumbered,
    Edit,
    EncodingChanged,
    FieldAdded,
    FieldRemoved,
    FieldsReordered,
    FieldsShortened,
    LimitTightened,
    TypeChanged,
    edits_between,
    sort_of,
)
from dbgrains.model.types import (
    ITEM,
    NAME_LIMIT,
    Choice,
    Entries,
    Field,
    Items,
    Limited,
    Object,
    Reference,
    Scalar,
    Type,
    TypeGraph,
    Union,
    members_of,
)

_JSON_NAMES: Final = {scalar: name for name, scalar in JSON_TYPES.items()}


def incompatibility(ours: TypeGraph, theirs: TypeGraph, *, finds_renames: bool) -> str:
    """Describe the first edit that makes a call fail, or changes its values. Empty if there is none.

    `finds_renames` also reports an optional field that seems renamed. That is a guess, so it must never raise an error.
    """
    sent, received = edits_between(ours, theirs), edits_between(theirs, ours)
    found = [*_harms(sent, writer="here", reader="there"), *_harms(received, writer="there", reader="here")]
    if finds_renames:
        found += [*_renames(sent, reader="there"), *_renames(received, reader="here")]
    return found[0] if found else ""


def _harms(edits: Sequence[Edit], *, writer: str, reader: str) -> Iterator[str]:
    return (_at(edit.path, harm) for edit in edits if (harm := _harm_of(edit, writer=writer, reader=reader)))


def _harm_of(edit: Edit, *, writer: str, reader: str) -> str:
    """Empty for a harmless edit. A changed key is harmful only if the other direction then misses a field."""
    match edit:
        case FieldAdded(field=Field(default=None)):
            return f"is required {reader}, and missing {writer}"
        case FieldRemoved(is_rejected=True):
            return f"is sent {writer}, and rejected as unknown {reader}"
        case FieldsShortened(is_rejected=True):
            return f"has {len(edit.names)} items {writer}, and must have fewer {reader}"
        case FieldsReordered():
            return f"has the fields {', '.join(edit.names)} {writer}, and another order {reader}"
        case EncodingChanged():
            return "is an array on one side, and an object on the other"
        case ChoiceRemoved():
            return f"may be {edit.value!r} {writer} only"
        case ChoiceRenumbered():
            return f"sends {edit.name} as {edit.value!r} {writer}, which is another member {reader}"
        case TypeChanged(whole_types=(written, read)) | LimitTightened(whole_types=(written, read)):
            words = {writer: _in_words(written), reader: _in_words(read)}
            return f"is {words['here']} here and {words['there']} there"
    return ""


def _renames(edits: Sequence[Edit], *, reader: str) -> Iterator[str]:
    """If a class loses a field and gains one of the same sort, calls succeed, but the value is probably dropped."""
    additions = [edit for edit in edits if isinstance(edit, FieldAdded)]
    for removed in (edit for edit in edits if isinstance(edit, FieldRemoved)):
        for added in additions:
            if added.parent == removed.parent and _sorts_of(added.field) == _sorts_of(removed.field):
                yield _at(removed.path, f"seems to be renamed to {added.field.key!r} {reader}, so its value is dropped")


def _sorts_of(field: Field) -> set[str]:
    return {sort_of(member) for member in members_of(field.type) if member is not Scalar.NONE}


def _at(path: str, text: str) -> str:
    return f"at {path.replace(ITEM, '[...]')} {text}" if path else text


def _in_words(type_: Type) -> str:
    match type_:
        case Scalar():
            return _JSON_NAMES.get(type_, type_.value)
        case Reference():
            return type_.name
        case Choice():
            return f"one of {', '.join(map(repr, type_.values.values()))}"
        case Union():
            return " or ".join(map(_in_words, type_.members))
        case Items():
            return f"{'set' if type_.is_set else 'array'} of {_in_words(type_.item)}"
        case Entries():
            return f"map from {_in_words(type_.key)} to {_in_words(type_.value)}"
        case Object():
            return "array" if type_.is_positional else "object"
        case Limited():
            bare = type_.limits.get(NAME_LIMIT) or _in_words(type_.type)
            limits = ", ".join(f"{name} {limit}" for name, limit in type_.limits.items() if name != NAME_LIMIT)
            return f"{bare} ({limits})" if limits else bare
