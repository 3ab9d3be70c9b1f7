"""Finds out whether the application converts the old key of an aliased field, as from `price` to `priceCents`.

A key is *converted* if the result depends on it: with the key removed, or its value changed, the field gets other
values. One reading cannot show that, because a validator may also assign a field whose old key it has never seen.
For a model's own validator, the result is all that it passes on to pydantic.

Two readings can also differ by chance, through `uuid4` or the clock. So their values are compared only if the
application has used the key, and then repeatedly. Otherwise only their number is.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Set
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, Self

from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.aliases import (
    FieldId,
    fields_read_by_name,
    fields_with_only_name,
    has_aliases,
    has_raw_validator,
    rewritten,
)
from dbgrains.serialization.classes import CONTAINERS, MAPPINGS, SCALAR_TYPES
from dbgrains.serialization.models import Model, without_metadata
from dbgrains.serialization.nodes import NODES_MAX, Node
from dbgrains.serialization.records import Field, Record
from dbgrains.serialization.writer_source import put

type Read = Callable[[Callable[[object], object]], object]
"""Validates a new copy of the data, after it has passed through the given function."""

type _Edit = Callable[[dict[Any, Any], type, Field], None]
"""Mutates the data of one object, which has this field of this class by name."""

type _Values = Mapping[object, list[object]]
"""The values that one reading has for each key."""

_READINGS: Final = 5
"""The number of times that a difference must show before it counts as a dependency."""

_EMPTY_FACTORIES: Final = (list, dict, set, frozenset, tuple, deque)


@lru_cache(maxsize=NODES_MAX)
def classes_below_validators(tree: Node) -> frozenset[type]:
    """The classes whose data passes through the application's code before pydantic reads it. Others need no trial."""
    seen_raw: list[Node] = []
    for node in tree.walk():
        if node.markers & api.VALIDATORS or (isinstance(node, Model) and _has_custom_constructor(node.cls)):
            seen_raw.append(node)
        elif isinstance(node, Model | Record):
            validated = api.decorated(node.cls).validated
            seen_raw += [node] * (api.WHOLE in validated) + [f.node for f in node.fields if f.name in validated]
    return frozenset(part.cls for node in seen_raw for part in node.walk() if fields_read_by_name(part))


def _has_custom_constructor(cls: Any) -> bool:
    return api.has_own_validate(cls) or "pydantic" not in cls.__init__.__module__


class Trial:
    """Decides about those `fields` whose names are inside no other old key, except for the `followed` ones."""

    def __init__(self, tree: Node, fields: Set[FieldId], followed: Set[FieldId], read: Read) -> None:
        self._tree, self._fields, self._followed, self._read = tree, fields, followed, read
        self._keys: dict[FieldId, _WatchedKey] = {}

    def run(self, rekeyed: Collection[FieldId]) -> tuple[set[FieldId], set[FieldId]]:
        """The converted fields, and the ignored ones. A field in neither needs another trial, once those are moved."""
        objects = self._objects_after(self._watch, self._fields)
        used = {field for field, key in self._keys.items() if key.is_used}
        converted = {field for field in used if has_raw_validator(field[0]) and self._own_validator_converts(field)}
        rest = self._keys.keys() - converted
        if objects is None:  # a required field is missing. Move those first that are least likely to be converted
            return converted, rest.difference(used, rekeyed) or rest - used or rest
        converted |= set(filter(self._is_converted, rest & used)) | self._converted_in_copy(rest - used, objects)
        return converted, rest - converted

    def _own_validator_converts(self, field: FieldId) -> bool:
        """The validator may also discard the key, or recognize the old format by it and then convert other keys."""
        cls, name = field
        stored: list[tuple[dict[Any, Any], Field]] = []
        self._objects_after(lambda data, _, item: stored.append((without_metadata(data), item)), {field})
        old_keys = {field for owner, field in self._fields if owner is cls}

        def outputs_after(edit: _Edit) -> _Values:
            found = defaultdict[object, list[object]](list)
            for original, item in stored:
                edit(data := without_metadata(original), cls, item)
                output = api.raw_validator_output(cls, data)
                for key, value in output.items() if isinstance(output, dict) else [(api.WHOLE, output)]:
                    found[key].append(value)
            return found

        if name not in (outputs := outputs_after(_keep)) and outputs != {api.WHOLE: [None] * len(stored)}:
            return True
        with suppress(Exception):  # `!=` may raise, as for an array
            dependent = _dependent_keys(outputs_after) - old_keys
            # A validator that accepts both spellings has the same output after the move.
            return bool(dependent and dependent & _changed_keys(outputs_after, _move))
        return True

    def _is_converted(self, field: FieldId) -> bool:
        def values_after(edit: _Edit) -> _Values:
            return {field: _values_of(field, self._objects_after(edit, {field}) or [])}

        def attributes_after(edit: _Edit) -> _Values:
            objects = self._objects_after(edit, {field}) or []
            return {field: [getattr(item, field[1], None) for item in objects if field[0] in type(item).__mro__]}

        with suppress(Exception):  # `!=` may raise, as for an array
            if self._followed and not _changed_keys(attributes_after, _move):
                return True  # the conversion of an enclosing field consumes it
            is_given = bool(values_after(_keep)[field])
            return bool(_dependent_keys(values_after) if is_given else _changed_keys(values_after, _double))
        return True

    def _converted_in_copy(self, unused: Set[FieldId], objects: list[Any]) -> set[FieldId]:
        """A key that seems unused may be converted in a copy of the data that has new key objects."""
        counts = {field: count for field in unused if (count := len(_values_of(field, objects)))}

        def loses_values(fields: Set[FieldId]) -> bool:
            cleared = self._objects_after(_clear, fields) or []
            return any(len(_values_of(field, cleared)) < counts[field] for field in fields)

        return {field for field in counts if loses_values({field})} if counts and loses_values(counts.keys()) else set()

    def _watch(self, data: dict[Any, Any], cls: type, field: Field) -> None:
        key = self._keys.get((cls, field.name)) or self._keys.setdefault((cls, field.name), _WatchedKey(field.name))
        data[key] = data.pop(field.name)

    def _objects_after(self, edit: _Edit, fields: Set[FieldId]) -> list[Any] | None:
        """The objects that pydantic creates once `edit` has mutated a copy of their data. None if that is invalid."""

        def change(_: Node, node: Node, data: Any) -> Any:
            for field in fields_with_only_name(node, data) if isinstance(data, dict) else ():
                if (node.cls, field.name) in fields:
                    edit(data, node.cls, field)
            return data

        def edited(plain: object) -> object:
            return rewritten(self._tree, plain, change, has_aliases, self._followed)

        with suppress(Exception):  # a validator may raise anything
            return list(_objects_in(self._read(edited)))
        return None


class _WatchedKey(str):
    """A key that records its use. Unlike a subclass of dict, it survives `**data` and other copies.

    A dict calls `__eq__` when it finds the key for an equal string. Pydantic itself looks only for the alias.
    """

    __slots__ = ("is_used",)
    __hash__ = str.__hash__

    def __init__(self, _: str) -> None:
        self.is_used = False

    def __eq__(self, other: object) -> bool:
        is_equal = str.__eq__(self, other) is True
        self.is_used |= is_equal and other is not self
        return is_equal

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __deepcopy__(self, _: object) -> Self:
        return self


def _dependent_keys(read: Callable[[_Edit], _Values]) -> set[object]:
    """Removal alone misses 30 seconds that become 30,000 ms, if that is the default."""
    return _changed_keys(read, _remove) | _changed_keys(read, _double)


def _changed_keys(read: Callable[[_Edit], _Values], edit: _Edit) -> set[object]:
    """The keys whose values `edit` changes every time. Values that vary both with and without it are generated."""
    before, after = [read(_keep)], [read(edit)]

    def is_changed(key: object) -> bool:
        old, new = ([reading.get(key) for reading in side] for side in (before, after))
        return not any(item in old for item in new) and any(side.count(side[0]) == len(side) for side in (old, new))

    while (changed := set(filter(is_changed, {*before[0], *after[0]}))) and len(before) < _READINGS:
        before.append(read(_keep))
        after.append(read(edit))
    return changed


def _keep(*_: object) -> None:
    """The edit that changes nothing."""


def _move(data: dict[Any, Any], _: type, field: Field) -> None:
    put(data, field.keys, data.pop(field.name))


def _remove(data: dict[Any, Any], _: type, field: Field) -> None:
    del data[field.name]


def _clear(data: dict[Any, Any], _: type, field: Field) -> None:
    """None makes most conversions fail. A string is removed instead, because a validator may strip every value."""
    if type(data.pop(field.name)) is not str:
        data[field.name] = None


def _double(data: dict[Any, Any], _: type, field: Field) -> None:
    if type(value := data[field.name]) in (int, float, str):
        data[field.name] = value * 2


def _values_of(field: FieldId, objects: list[Any]) -> list[object]:
    """The values that the field has been given. A default is none of them, because a factory may generate it."""
    cls, name = field
    return [getattr(item, name, None) for item in objects if cls in type(item).__mro__ and _is_given(item, name)]


def _is_given(owner: Any, name: str) -> bool:
    if not api.is_model(type(owner)):
        declared = owner.__dataclass_fields__[name]
        declared = declared.default if api.is_field_info(declared.default) else declared
    elif name in (owner.model_extra or ()):  # with `extra="allow"`, the old key itself is listed as set
        declared = type(owner).model_fields[name]
    else:
        return name in owner.model_fields_set
    value = getattr(owner, name, declared.default)
    if callable(declared.default_factory):
        return declared.default_factory in _EMPTY_FACTORIES and bool(value)
    return bool(value != declared.default)


def _objects_in(value: object) -> Iterator[object]:
    """Each model and dataclass in `value`, once: a validator may link a child to its parent."""
    todo: list[Any] = [value]
    seen: set[int] = set()
    for item in todo:  # grows during the loop
        if type(item) in SCALAR_TYPES or id(item) in seen:
            continue
        seen.add(id(item))
        if isinstance(item, CONTAINERS):
            todo += item.values() if isinstance(item, MAPPINGS) else item
        elif api.is_model(type(item)):
            yield item
            todo += vars(item).values()
        elif names := getattr(type(item), "__dataclass_fields__", None):
            yield item
            todo += [getattr(item, name, None) for name in names]
