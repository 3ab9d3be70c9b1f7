"""Compares two types, and finds the positions at which the new one may misread values of the old one."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, Literal, NamedTuple, TypeAlias

from dbgrains.migration.schemas.schema import ITEM, Field, Type
from dbgrains.migration.schemas.types import LOWER_LIMITS, UPPER_LIMITS

Cause: TypeAlias = Literal[
    "unreadable", "changed", "reinterpreted", "renamed", "generated", "default", "keys", "form", "upgrade", "truncated",
    "unwritten", "moved",
]  # fmt: skip
"""The ways in which code can damage data. A `reinterpreted` value keeps its bytes, so only its schema reveals that.
A `moved` field loads, but is then written under a key that the old code does not read."""

UPGRADE: Final = "declare the state with upgrade=, a function that converts the old value"

_WIDER: Final = {
    "int": ("float", "Decimal"),
    **dict.fromkeys(("UUID", "Decimal", "date", "time", "other"), ("str",)),
    "set": ("list",),
}
"""The other types that load every value of a type without a loss."""

_DESCRIPTIONS: Final = {"NoneType": "optional", "choice": "an enum or Literal", "other": "a special class"}

_NUMBERS: Final = frozenset(("int", "float", "Decimal"))


class Change(NamedTuple):
    path: str
    cause: Cause
    consequence: str
    remedy: str
    detail: str = ""
    """The key of the field that is new or has a new default."""


def changes_between(old: Type, new: Type, path: str = "") -> list[Change]:
    """Each member of a union is compared with the new member that reads it best."""
    found: list[Change] = []
    for member in old.members:
        alike = [one for one in new.members if one.name == member.name] or new.members
        tagged = [one for one in alike if _tags(one) & _tags(member)] or alike
        fewest = min((list(_changes(member, one, path)) for one in tagged), key=len)
        found += fewest
    return found


def may_replace(old: Type, new: Type) -> bool:
    """True if a field of the `new` type may be meant to hold the values of the `old` one."""
    for one in old.members:
        for other in new.members:
            names = {one.name, other.name}
            is_similar = len(names) == 1 or names <= _NUMBERS or names == {"str", "choice"}
            if "NoneType" not in names and (is_similar or not list(_changes(one, other, ""))):
                return True
    return False


def moves_fields(old: Type, new: Type) -> bool:
    """True if `new` writes a field under a key from which `old` does not read it."""
    return any(change.cause == "moved" for change in changes_between(old, new))


def rename_remedy(old: str, new: str) -> str:
    return f'restore the name, or in a model write `validation_alias=AliasChoices("{old}", "{new}")`, or {UPGRADE}'


def _tags(one: Type) -> set[tuple[str, ...]]:
    return {(field.keys[0], *field.type.choices.values()) for field in one.fields if len(field.type.choices) == 1}


def _changes(old: Type, new: Type, path: str) -> Iterator[Change]:
    if new.name == "any" or "recursive" in (old.name, new.name):
        return
    if old.name == "choice":
        yield from _of_choices(old, new, path)
    elif old.name != new.name and new.name not in _WIDER.get(old.name, ()):
        was, now = (_DESCRIPTIONS.get(one.name, one.name) for one in (old, new))
        yield Change(path, "unreadable", f"values may change or not load: the type was {was}, and is {now}", UPGRADE)
        return
    for name, limit in new.limits.items():
        if _is_stricter(name, old.limits.get(name), limit):
            remedy = "find them with `dbgrains migrate --check`, and repair them or relax the constraint"
            yield Change(path, "unreadable", f"values that violate {name}={limit} do not load", remedy)
    for old_part, new_part in zip(old.parts, new.parts, strict=False):
        yield from changes_between(old_part, new_part, path + ITEM)
    if old.is_positional != new.is_positional:
        yield Change(path, "unreadable", "an object and an array do not load as each other", UPGRADE)
    elif new.name == "object":
        yield from (_by_position if new.is_positional else _by_key)(old, new, path)


def _of_choices(old: Type, new: Type, path: str) -> Iterator[Change]:
    values = set(new.choices.values())
    for name, value in old.choices.items():
        if value not in values and type(json.loads(value)).__name__ != new.name:
            yield Change(path, "unreadable", f"the stored value {value} does not load", f"restore it, or {UPGRADE}")
        elif new.choices.get(name, value) != value:
            yield Change(path, "reinterpreted", f"a stored {name} loads as another member", f"write `{name} = {value}`")


def _is_stricter(name: str, old: str | None, new: str) -> bool:
    if old is not None and name in LOWER_LIMITS + UPPER_LIMITS:
        with suppress(ValueError):  # the limit is a date
            return float(new) > float(old) if name in LOWER_LIMITS else float(new) < float(old)
    return old != new


def _by_position(old: Type, new: Type, path: str) -> Iterator[Change]:
    before, after = [one.name for one in old.fields], [one.name for one in new.fields]
    remedy = f"restore the order ({', '.join(before)}), and add only at the end"
    if any(name in after and after.index(name) != position for position, name in enumerate(before)):
        yield Change(path, "reinterpreted", "the values are stored by position, and their order has changed", remedy)
        return
    if len(after) < len(before):
        yield Change(path, "unreadable", f"values with {before[-1]!r} do not load", remedy)
    for position, field in enumerate(new.fields):
        yield from _of_field(old, old.fields[position] if position < len(before) else None, field, path)


def _by_key(old: Type, new: Type, path: str) -> Iterator[Change]:
    stored = {field.keys[0]: field for field in old.fields}
    read = {key for field in new.fields for key in field.keys}
    removed = [field for key, field in stored.items() if key not in read]
    for field in new.fields:
        before = next((stored[key] for key in field.keys if key in stored), None)
        yield from _of_field(old, before, field, path)
        if before is not None and field.keys[0] not in before.keys:
            yield _moved(before, field, path)
        for one in () if before else removed:
            if _is_reshaped(one, field) or may_replace(one.type, field.type):
                was, now = one.keys[0], field.keys[0]
                consequence = f"{was!r} seems to have been renamed to {now!r}, which does not get its stored value"
                yield Change(f"{path}.{was}", "renamed", consequence, rename_remedy(was, now), now)


def _moved(old: Field, new: Field, path: str) -> Change:
    was, now = old.keys[0], new.keys[0]
    consequence = f"it is now written as {now!r}, so the deployed code loses it in a rolling deployment or a rollback"
    remedy = (
        f'first deploy the old field {old.name} with `validation_alias=AliasChoices("{was}", "{now}")`, or stop all '
        "members before you start this code"
    )
    return Change(f"{path}.{new.name}", "moved", consequence, remedy)


def _is_reshaped(old: Field, new: Field) -> bool:
    """True for related names, as when `tag` becomes `tags`, or `city` becomes `address.city`."""
    is_nested = old.name in new.type.keys_at("") or new.name in old.type.keys_at("")
    return is_nested or new.name.startswith(old.name) or old.name.startswith(new.name)


def _of_field(owner: Type, old: Field | None, new: Field, path: str) -> Iterator[Change]:
    """`owner` is the old type of the object, and `old` is None if that lacks the field."""
    path = f"{path}.{new.name}"
    if old is None:
        if new.default is None:
            yield Change(path, "unreadable", "values without this new field do not load", "give it a default")
        elif new.default.is_generated:
            consequence = "values without this new field get another one each time they load"
            yield Change(path, "generated", consequence, "run `dbgrains migrate` before you rely on it")
        return
    yield from changes_between(old.type, new.type, path)
    if old.default is not None and new.default is not None and new.default.differs_from(old.default):
        cause: Cause = "reinterpreted" if owner.omits_defaults else "default"
        consequence = "values that were stored without this field get its new default"
        yield Change(path, cause, consequence, "restore the default, and run `dbgrains migrate` first", old.keys[0])
