"""Judges the removals of one deployment by its additions.

A removal alone is harmless, because its values stay stored and nothing takes their place. Beside an addition, its data
may have been meant to go there. Then it is a finding if the two look related, and otherwise a question.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from dbgrains.migration.schemas.edits import AddedByUpgrade, Edits, RemovedByUpgrade, StateAdded, StateRemoved
from dbgrains.migration.schemas.risks import Cause, Risk, conversion_advice, rename_risk
from dbgrains.migration.schemas.schema import Role, Schema, Subject
from dbgrains.model.type_edits import FieldAdded, FieldRemoved, can_read, sort_of
from dbgrains.model.types import Choice, Classes, Field, Scalar, Type, classes_used_by, members_of, without_limits

Removal = FieldRemoved | RemovedByUpgrade

ADDITIONS_NAMED_MAX: Final = 3

_NUMBERS: Final = (Scalar.INT, Scalar.FLOAT, Scalar.DECIMAL)

_COPY_ADVICE: Final = "keep it, and copy its values in `on_started` before you remove it"


class _Addition(NamedTuple):
    subject: Subject
    edit: FieldAdded | AddedByUpgrade
    names: set[str]
    """The name of the field, and those of all fields inside it."""


class Losses:
    """`edits` are those of one deployment, from the schema `old` to `new`."""

    def __init__(self, old: Schema, new: Schema, edits: Edits) -> None:
        self._old = old
        self._additions = [
            _Addition(subject, edit, _names_in(edit.field, new.classes))
            for subject, its_edits in edits.items()
            for edit in its_edits
            if isinstance(edit, FieldAdded | AddedByUpgrade)
        ]

    def risk_of(self, subject: Subject, removal: Removal) -> Risk | None:
        """A finding if a removed field seems renamed or moved, a question beside other additions, or else None."""
        additions = [added for added in self._additions if _share_data(subject, added.subject)]
        if not additions:
            return None
        removed_names = _names_in(removal.field, self._old.classes)
        destinations = [added for added in additions if _seems_moved(removal.field.name, removed_names, added)]
        if isinstance(removal, RemovedByUpgrade):  # the function can copy it anywhere, but only within its own state
            has_left_state = bool(destinations) and all(added.subject != subject for added in destinations)
            return _moved(subject, removal, destinations) if has_left_state else None
        if successors := [added.field.key for added in _successors(removal, additions)]:
            return renamed(subject, removal.path, removal.field.key, successors)
        if destinations:
            return _moved(subject, removal, destinations)
        return question(subject, removal.path, [added.edit.path for added in additions])


def renamed(subject: Subject, path: str, old: str, candidates: Sequence[str]) -> Risk:
    """The risk that the state or the field at `path` has got one of these names."""
    names, is_clear = list(map(repr, candidates)), len(set(candidates)) == 1
    if path == subject.path:
        advice = f"declare {candidates[0] if is_clear else 'the right one'} with name={old!r}"
        return rename_risk(
            subject, path, lambda new: f"it seems to have been renamed to {new}, which starts empty", names, advice
        )

    def wording(new: str) -> str:
        return f"{old!r} seems to have been renamed to {new}, which does not get its stored value"

    aliases = " or ".join(f'`validation_alias=AliasChoices("{old}", "{new}")`' for new in dict.fromkeys(candidates))
    advice = (
        f'keep its stored name: in a dataclass with `field(metadata={{"stored_as": "{old}"}})`, and in a model with '
        + aliases
    )
    return rename_risk(subject, path, wording, names, advice)


def question(subject: Subject, path: str, added: Sequence[str]) -> Risk:
    """Ask the operator whether the data of the removed `path` belongs in one of the `added` paths."""
    named = list(dict.fromkeys(added))
    listed = ", ".join(named[:ADDITIONS_NAMED_MAX]) + (" and more" if len(named) > ADDITIONS_NAMED_MAX else "")
    consequence = (
        f"it was removed while {listed} {'was' if len(named) == 1 else 'were'} added. Does its data belong there?"
    )
    is_whole_state = path == subject.path
    return Risk(
        subject, path, Cause.REMOVED, consequence, _COPY_ADVICE if is_whole_state else conversion_advice(subject)
    )


def _moved(subject: Subject, removal: Removal, targets: Sequence[_Addition]) -> Risk:
    def wording(path: str) -> str:
        return f"it seems to have moved to {path}, which does not get its stored value"

    advice = conversion_advice(subject) if all(target.subject == subject for target in targets) else _COPY_ADVICE
    return rename_risk(subject, removal.path, wording, [target.edit.path for target in targets], advice)


def _seems_moved(name: str, all_names: set[str], addition: _Addition) -> bool:
    """True if the removed field `name`, or what it contained, reappears in `addition`.

    `all_names` has that name and those of the fields inside it. Unrelated classes often share a few, such as `id`.
    """
    if name in addition.names or addition.edit.field.name in all_names:
        return True
    inner_names = all_names - {name}
    return len(inner_names & addition.names) > len(inner_names) / 2


def _share_data(one: Subject, other: Subject) -> bool:
    """Data can move between the states of a kind, but not from one method to another."""
    return one == other or one.role is other.role is Role.STATE


def _names_in(field: Field, classes: Classes) -> set[str]:
    """The name of a field, and the names of the fields of all classes that it contains."""
    inner = (nested for described in classes_used_by([field.type], classes).values() for nested in described.fields)
    return {part.name for part in (field, *inner)}


def _successors(removal: FieldRemoved, additions: Sequence[_Addition]) -> Iterator[FieldAdded]:
    """The additions in the place of `removal` that may be meant to hold its values."""
    for _, added, _ in additions:
        if not isinstance(added, FieldAdded) or added.parent != removal.parent:
            continue
        old, new = removal.field, added.field
        if isinstance(removal, StateRemoved) and isinstance(added, StateAdded):
            if removal.form is added.form and may_replace(old.type, new.type):
                yield added
        elif may_replace(old.type, new.type) or new.name.startswith(old.name) or old.name.startswith(new.name):
            yield added  # as when `tag` becomes `tags`


def may_replace(old: Type, new: Type) -> bool:
    """True if a field of the `new` type may be meant to hold the values of the `old` one. None is no sign of that."""
    olds, news = (
        [without_limits(member) for member in members_of(union) if member is not Scalar.NONE] for union in (old, new)
    )
    return any(_is_similar(candidate, other) for candidate in olds for other in news)


def _is_similar(old: Type, new: Type) -> bool:
    if isinstance(old, Scalar) and isinstance(new, Choice):  # as when a flag becomes a status
        return True
    if isinstance(old, Choice) and new is Scalar.STR:
        return True
    return sort_of(old) == sort_of(new) or (old in _NUMBERS and new in _NUMBERS) or can_read(old, new)
