"""Compares the type that has written a value with the type that reads it, and lists the *edits* between them.

This is the only comparer of types. Stored schemas and the contracts of kinds each decide which edits are harmful. A
type that only accepts more values, such as `int | None` for `int`, is no edit.
"""

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, replace
from typing import Final

from dbgrains.model.types import (
    ITEM,
    LOWER_LIMITS,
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
    TypeGraph,
    members_of,
    references_in,
    without_limits,
)

_WIDER: Final[Mapping[str, tuple[str, ...]]] = {
    Scalar.INT: (Scalar.FLOAT, Scalar.DECIMAL),
    **dict.fromkeys((Scalar.UUID, Scalar.DECIMAL, Scalar.DATE, Scalar.TIME, Scalar.OTHER), (Scalar.STR,)),
    "set": ("list",),
}
"""By `sort_of` a type, the other sorts that read all of its values without a loss."""

_JSON_SCALARS: Final[Mapping[type, Scalar]] = {
    type(None): Scalar.NONE, bool: Scalar.BOOL, int: Scalar.INT, float: Scalar.FLOAT, str: Scalar.STR,
}  # fmt: skip


@dataclass(frozen=True)
class Edit:
    path: str
    """The position in the new type."""
    whole_types: tuple[Type, Type] | None = dataclasses.field(default=None, kw_only=True, compare=False, repr=False)
    """For an edit of a value's type: the old and the new type at `path`, with all their constraints and members."""


@dataclass(frozen=True)
class FieldAdded(Edit):
    """Old values have none of its keys."""

    parent: str
    field: Field


@dataclass(frozen=True)
class FieldRemoved(Edit):
    """No new field reads its key."""

    parent: str
    field: Field
    _: KW_ONLY
    is_rejected: bool = False
    """True if the new class `rejects_unknown` fields."""


@dataclass(frozen=True)
class KeyChanged(Edit):
    """The new field reads old values, but is written under a key that the old field does not read."""

    old: Field
    new: Field


@dataclass(frozen=True)
class DefaultChanged(Edit):
    parent: str
    default: Default
    is_omitted: bool = False
    """True if the old class did not write a value that equalled its default."""


@dataclass(frozen=True)
class DefaultRemoved(Edit):
    """The field has become required."""


@dataclass(frozen=True)
class TypeChanged(Edit):
    old: Type
    new: Type


@dataclass(frozen=True)
class LimitTightened(Edit):
    name: str
    limit: str


@dataclass(frozen=True)
class ChoiceRemoved(Edit):
    value: object


@dataclass(frozen=True)
class ChoiceRenumbered(Edit):
    """The member `name` had this `value`, which now belongs to another."""

    name: str
    value: object


@dataclass(frozen=True)
class EncodingChanged(Edit):
    """An object has become an array, or the reverse."""


@dataclass(frozen=True)
class FieldsReordered(Edit):
    """Of an array. `names` has their old order."""

    names: tuple[str, ...]


@dataclass(frozen=True)
class FieldsShortened(Edit):
    """An array has lost the last of its old `names`."""

    names: tuple[str, ...]
    is_rejected: bool = False
    """True if the new class `rejects_unknown` fields."""


def edits_between(old: TypeGraph, new: TypeGraph) -> list[Edit]:
    return _Comparison(old, new).edits()


def sort_of(type_: Type) -> str:
    """The word for a type without its details, such as `int`, `list` or `object`."""
    match bare := without_limits(type_):
        case Scalar():
            return bare.value
        case Items():
            return "set" if bare.is_set else "list"
        case Entries():
            return "dict"
        case Choice():
            return "choice"
    return "object"


def can_read(old: Type, new: Type) -> bool:
    """True if `new` reads values of the sort of `old`. Their parts and constraints may still differ."""
    old, new = without_limits(old), without_limits(new)
    if new is Scalar.ANY or Scalar.UNKNOWN in (old, new):
        return True
    if isinstance(old, Choice) and isinstance(new, Scalar):
        return all(_accepts(new, value) for value in old.values.values())
    return sort_of(new) in (sort_of(old), *_WIDER.get(sort_of(old), ()))


class _Comparison:
    def __init__(self, old: TypeGraph, new: TypeGraph) -> None:
        self._old, self._new = old, new
        self._pending = deque[tuple[Object, Object, str]]()
        """The pairs of classes that remain to be compared. A queue, because classes may nest deeper than the stack."""
        self._seen = set[tuple[str, str, str]]()

    def edits(self) -> list[Edit]:
        found = list(self._of_types(self._old.root, self._new.root, self._new.path))
        while self._pending:
            found += self._of_objects(*self._pending.popleft())
        return found

    def _of_types(self, old: Type, new: Type, path: str) -> Iterator[Edit]:
        if old == new:
            self._compare_referenced(old, path)
            return
        for member in members_of(old):
            for edit in self._of_members(member, self._best_reader(member, members_of(new)), path):
                yield edit if edit.whole_types else replace(edit, whole_types=(old, new))

    def _compare_referenced(self, unchanged: Type, path: str) -> None:
        """Most types are unchanged, except perhaps for the classes that they refer to."""
        for position, name in references_in(unchanged, path):
            self._compare_later(name, name, position)

    def _best_reader(self, old: Type, candidates: Sequence[Type]) -> Type:
        """The member of a union that is meant to read the values of `old`."""

        def fitness(new: Type) -> tuple[bool, bool, float]:
            return can_read(old, new), sort_of(old) == sort_of(new), self._likeness(old, new)

        return candidates[0] if len(candidates) == 1 else max(candidates, key=fitness)

    def _likeness(self, old: Type, new: Type) -> float:
        """Ranks the members of a union that have one sort. For classes, a shared tag outweighs the shared keys."""
        match self._old.resolve(old), self._new.resolve(new):
            case Object() as before, Object() as after:
                old_keys, new_keys = ({field.key for field in side.fields} for side in (before, after))
                shares_tag = any(tag in _tags_of(after) for tag in _tags_of(before))
                return 2 * shares_tag + len(old_keys & new_keys) / max(len(old_keys | new_keys), 1)
            case Choice() as before, Choice() as after:
                return sum(value in after.values.values() for value in before.values.values())
        return old == new

    def _of_members(self, old: Type, new: Type, path: str) -> Iterator[Edit]:
        """Compare two types that are no unions."""
        before, after = without_limits(old), without_limits(new)
        if after is Scalar.ANY or Scalar.UNKNOWN in (before, after):
            return
        if isinstance(before, Choice):
            yield from _of_choice(before, after, path)
        elif can_read(before, after):
            yield from _of_limits(old, new, path)
            yield from self._of_parts(before, after, path)
        else:
            yield TypeChanged(path, before, after)

    def _of_parts(self, old: Type, new: Type, path: str) -> Iterator[Edit]:
        match old, new:
            case Items(), Items():
                yield from self._of_types(old.item, new.item, path + ITEM)
            case Entries(), Entries():
                yield from self._of_types(old.key, new.key, path + ITEM)
                yield from self._of_types(old.value, new.value, path + ITEM)
            case Reference(), Reference():
                self._compare_later(old.name, new.name, path)
            case _:
                before, after = self._old.resolve(old), self._new.resolve(new)
                if isinstance(before, Object) and isinstance(after, Object):
                    yield from self._of_objects(before, after, self._new.path_of(new, path))

    def _compare_later(self, old_class: str, new_class: str, position: str) -> None:
        """Each pair is compared once for a path, which ends a recursion."""
        path = self._new.path_of_class(new_class, position)
        if (old_class, new_class, path) not in self._seen:
            self._seen.add((old_class, new_class, path))
            self._pending.append((self._old.classes[old_class], self._new.classes[new_class], path))

    def _of_objects(self, old: Object, new: Object, path: str) -> Iterator[Edit]:
        if old == new:
            self._compare_referenced(old, path)
        elif old.is_positional != new.is_positional:
            yield EncodingChanged(path)
        elif new.is_positional:
            yield from self._by_position(old, new, path)
        else:
            yield from self._by_key(old, new, path)

    def _by_position(self, old: Object, new: Object, path: str) -> Iterator[Edit]:
        old_names, new_names = (tuple(field.name for field in side.fields) for side in (old, new))
        if any(name in new_names and new_names.index(name) != position for position, name in enumerate(old_names)):
            yield FieldsReordered(path, old_names)
            return
        if len(new_names) < len(old_names):
            yield FieldsShortened(path, old_names, is_rejected=new.rejects_unknown)
        for before, after in zip(old.fields, new.fields, strict=False):
            yield from self._of_field(old, before, after, path)
        for added in new.fields[len(old.fields) :]:
            yield FieldAdded(f"{path}.{added.name}", path, added)

    def _by_key(self, old: Object, new: Object, path: str) -> Iterator[Edit]:
        written = {field.key: field for field in old.fields}
        for after in new.fields:
            field_path = f"{path}.{after.name}"
            before = next((written[key] for key in after.keys if key in written), None)
            if before is None:
                yield FieldAdded(field_path, path, after)
                continue
            yield from self._of_field(old, before, after, path)
            if after.key not in before.keys:
                yield KeyChanged(field_path, before, after)
        read = {key for field in new.fields for key in field.keys}
        for key, field in written.items():
            if key not in read:
                yield FieldRemoved(f"{path}.{key}", path, field, is_rejected=new.rejects_unknown)

    def _of_field(self, old_class: Object, old: Field, new: Field, parent: str) -> Iterator[Edit]:
        path = f"{parent}.{new.name}"
        yield from self._of_types(old.type, new.type, path)
        if old.default and not new.default:
            yield DefaultRemoved(path)
        elif old.default and new.default and old.default != new.default and new.default.differs_from(old.default):
            yield DefaultChanged(path, parent, new.default, is_omitted=old_class.omits_defaults)


def _tags_of(object_type: Object) -> list[tuple[str, object]]:
    """The key and the value of each field that has only one possible value."""
    choices = {field.key: field.type.values for field in object_type.fields if isinstance(field.type, Choice)}
    return [(key, next(iter(values.values()))) for key, values in choices.items() if len(values) == 1]


def _accepts(new: Type, value: object) -> bool:
    return value in new.values.values() if isinstance(new, Choice) else _JSON_SCALARS.get(type(value)) is new


def _of_choice(old: Choice, new: Type, path: str) -> Iterator[Edit]:
    for name, value in old.values.items():
        if not _accepts(new, value):
            yield ChoiceRemoved(path, value)
        elif isinstance(new, Choice) and new.values.get(name, value) != value:
            yield ChoiceRenumbered(path, name, value)


def _of_limits(old: Type, new: Type, path: str) -> Iterator[Edit]:
    old_limits, new_limits = (side.limits if isinstance(side, Limited) else {} for side in (old, new))
    for name, limit in new_limits.items():
        if _is_stricter(name, old_limits.get(name), limit):
            yield LimitTightened(path, name, limit)


def _is_stricter(name: str, old: str | None, new: str) -> bool:
    if old is not None and name in LOWER_LIMITS + UPPER_LIMITS:
        with suppress(ValueError):  # the limit is a date
            return float(new) > float(old) if name in LOWER_LIMITS else float(new) < float(old)
    return old != new
