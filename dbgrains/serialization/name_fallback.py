"""Reads a pydantic field by its name if its alias finds nothing. Start with `read_with_fallback`.

The rule: a name is moved to its alias, unless the application converts it. `conversions` finds that out. An invalid
old value raises, because a save would otherwise store the default in its place, and in that of the valid ones.
"""

from collections.abc import Callable, Mapping, Set
from typing import Any, NamedTuple

from dbgrains.serialization.aliases import FieldId, fields_with_only_name, has_aliases, rewritten, with_aliases
from dbgrains.serialization.conversions import Trial, classes_below_validators
from dbgrains.serialization.nodes import Node
from dbgrains.serialization.records import Field

type Validate = Callable[[object], object]


class Reading(NamedTuple):
    value: Any
    plain: Any
    """The data from which pydantic has created `value`."""
    moved: Set[FieldId] = frozenset()
    """The fields that were read by name."""


def fields_by_name(tree: Node, plain: object) -> dict[FieldId, Field]:
    """The aliased fields that at least one object in `plain` has only by name, outermost first."""
    found: dict[FieldId, Field] = {}

    def add(_: Node, node: Node, data: Any) -> Any:
        if isinstance(data, dict):
            found.update(((node.cls, field.name), field) for field in fields_with_only_name(node, data))
        return data

    rewritten(tree, plain, add, has_aliases, followed=found)
    return found


def read_with_fallback(
    tree: Node, plain: object, named: Mapping[FieldId, Field], validate: Validate, validate_in_python: Validate
) -> Reading:
    """Validate `plain`, which has the `named` fields only by name. The trials use `validate_in_python`."""
    rekeyed = [key for key, field in named.items() if _has_new_key(field)]
    converted: set[FieldId] = set()
    followed: set[FieldId] = set()

    def read(names: set[FieldId], validate: Validate) -> Reading:
        data = _copied(with_aliases(tree, plain, names, followed) if names else plain)
        return Reading(validate(data), data, frozenset(names))

    undecided = {key for key in named if key[0] in classes_below_validators(tree)}
    moved = named.keys() - undecided

    def read_edited(edit: Callable[[object], object]) -> object:
        return read(moved, lambda data: validate_in_python(edit(data))).value

    # Each round decides about the outermost names. The validators of a nested class run only once its data is found.
    while undecided:
        found, ignored = Trial(tree, undecided, followed, read_edited).run(rekeyed)
        converted |= found
        moved |= ignored
        undecided -= found | ignored
        if not ignored:
            if followed == converted:
                break
            followed |= converted  # a conversion may pass on nested data with its old names
    return read(moved, validate)


def _has_new_key(field: Field) -> bool:
    """False if the alias is only another spelling of the name, as `storeCredit` is of `store_credit`."""
    name, alias = ("".join(filter(str.isalnum, str(key))).lower() for key in (field.name, field.keys[0]))
    return name != alias


def _copied(plain: Any) -> object:
    """A validator may mutate its input, which another reading still needs."""
    if type(plain) is dict:
        return {key: _copied(part) for key, part in plain.items()}
    return list(map(_copied, plain)) if type(plain) is list else plain
