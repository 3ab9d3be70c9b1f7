"""Finds the mutable parts of a state value that something else refers to, and what that is.

Lists and dicts support no weak references. So this does what the garbage collector does: it subtracts the references
within a value from each part's reference count. Start with `referenced_parts`.
"""

import asyncio
import gc
import logging
import sys
import traceback
import types
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextvars import Context, ContextVar
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec
from google.protobuf.message import Message

from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.classes import CONTAINERS, MAPPINGS, reader_of_field, reader_of_values
from dbgrains.serialization.models import Model
from dbgrains.serialization.nodes import Entries, Items, Leaf, Node, Opaque, Untyped
from dbgrains.serialization.protobuf import ProtobufNode, submessages
from dbgrains.serialization.pydantic_api import EXTRA, config_of, is_model
from dbgrains.serialization.records import Record
from dbgrains.serialization.references import is_grain_class
from dbgrains.util.introspection import items_in

REFERENCES_MAX: Final = 20_000
"""How many references a search follows. A grain's attributes may lead to all of an application's data."""

_IMMUTABLE: Final = (int, str, type(None), float, bytes, Enum, date, time, timedelta, Decimal, UUID, sentinel)
_IMMUTABLE_CLASSES: Final = frozenset(_IMMUTABLE)
_COLLECTIONS: Final = (*CONTAINERS, bytearray)
RECORD_MARKERS: Final = ("__dataclass_fields__", "__struct_fields__", "__attrs_attrs__", "__pydantic_validator__")

_LEAD_EVERYWHERE: Final = (
    type, types.ModuleType, types.CodeType, types.FrameType, types.TracebackType, Context, asyncio.AbstractEventLoop,
    logging.Logger,
)  # fmt: skip

_ONLY_PARENT: Final = max(map(sys.getrefcount, list[object]([[]]))) + 1
"""The reference count that `_find_suspects` sees for a part to which only its parent refers."""

type _Column = tuple[Node | None, list[Any]]
"""The objects at one position of a type, such as the `tags` of all lines. None stands for an untyped position."""


class _Step(NamedTuple):
    """The way from some objects of one class to their children in one position."""

    position: Node | None
    children_of: Callable[[list[Any]], Iterable[object]]
    is_last: bool
    """True if those children can contain nothing mutable, as with a `list[str]`."""


_class_of: Final[Callable[[object], Any]] = type
"""Type checkers take the result of `type` for unhashable."""


def is_mutable(value: object) -> bool:
    return _is_mutable_class(_class_of(value))


@lru_cache(maxsize=1024)
def _is_mutable_class(cls: type) -> bool:
    return not issubclass(cls, _IMMUTABLE)


# --- the parts of a value ---------------------------------------------------------------------------------


class Parts(NamedTuple):
    held: dict[int, object]
    """The mutable parts, by id, that something other than the value's fields refers to. Not the parts of those."""
    has_repeats: bool
    """True if a mutable part is in several positions of the value."""


_NO_PARTS: Final = Parts({}, has_repeats=False)


def referenced_parts(node: Node, references: list[object], errors: Iterable[BaseException] = ()) -> Parts:
    """Examine a value of type `node`. `references` has it once for each known reference, and is emptied.

    The locals in the tracebacks of `errors` do not count, because their functions have ended.
    This runs after each write, so it handles all objects of one position at a time, and skips the immutable ones.
    """
    value_id, known = id(references[0]), len(references)
    del references[1:]
    suspects, counts = _find_suspects(node, references, _ONLY_PARENT - 1 + known)
    if not suspects:
        return _NO_PARTS
    has_repeats = max(counts.values()) > 1
    counts[value_id] = counts.get(value_id, 0) + known - 1
    frames = {frame for error in errors for frame, _ in traceback.walk_tb(error.__traceback__)}
    for key in list(map(id, gc.get_referents(*frames))):  # a frame that can still run shows no locals here
        counts[key] = counts.get(key, 0) + 1
    # The dict and this list take the places of the parent and the column.
    others = dict(zip(suspects, map(sys.getrefcount, list(suspects.values())), strict=True))
    return Parts({key: part for key, part in suspects.items() if others[key] - _ONLY_PARENT > counts[key]}, has_repeats)


def _find_suspects(node: Node, root: list[object], root_count: int) -> tuple[dict[int, object], dict[int, int]]:
    """The mutable parts with more references than expected, and the number of positions that each has in the value."""
    suspects: dict[int, object] = {}
    counts: dict[int, int] = {}
    todo: list[_Column] = [(node, root)]
    while todo:
        position, column = todo.pop()
        expected = root_count if column is root else _ONLY_PARENT
        classes = set(map(type, column))
        for cls, parts in ((classes.pop(), column),) if len(classes) == 1 else _by_class(column, classes):
            if (steps := _steps_from(position, cls, node.is_native)) is None:
                continue
            if max(map(sys.getrefcount, parts)) > expected:
                parts[:] = _without_repeats(parts, suspects, counts)
            for inner, children_of, is_last in steps:
                if not is_last or max(map(sys.getrefcount, children_of(parts)), default=0) >= _ONLY_PARENT:
                    todo.append((inner, list(children_of(parts))))
            parts.clear()
        column.clear()
    return suspects, counts


def _by_class(column: list[Any], classes: set[type]) -> list[tuple[type, list[Any]]]:
    """Move the objects into one list for each class."""
    groups = [(cls, [item for item in column if type(item) is cls]) for cls in classes if _is_part(cls)]
    column.clear()
    return groups


def _without_repeats(parts: list[Any], suspects: dict[int, object], counts: dict[int, int]) -> Iterator[object]:
    """Record the suspects among `parts`. Each is yielded only once, because a value may contain a cycle."""
    for count, part in zip(list(map(sys.getrefcount, parts)), parts, strict=True):
        if count > _ONLY_PARENT and not is_frozen(part):
            counts[id(part)] = counts.get(id(part), 0) + 1
            if id(part) in suspects:
                continue
            suspects[id(part)] = part
        yield part


@lru_cache(maxsize=4096)
def _steps_from(position: Node | None, cls: type, is_native: bool) -> Sequence[_Step] | None:
    """How to find the children that may be mutable. None if an object of this class is no part.

    If the whole type `is_native`, no validator restores untyped data. So a save accepts only plain data there.
    """
    if not _is_part(cls) or (position is not None and not may_be_mutable(position)):
        return None
    matching = [] if position is None else position.alternatives
    matching = [member for member in matching if isinstance(member.cls, type) and _is_subclass(cls, member)]
    node = matching[0] if len(matching) == 1 else None
    if is_native and cls in (list, dict) and (untyped := _untyped_items(position if node is None else node)):
        return [_Step(untyped, _containers_in, is_last=False)]
    steps: list[tuple[Node | None, Callable[[list[Any]], Iterable[object]]]] = []
    if issubclass(cls, MAPPINGS):
        steps = [(node.item if isinstance(node, Entries) else None, reader_of_values(cls))]
    elif (names := field_names(cls)) is not None:
        declared = {field.name: field.node for field in node.fields} if isinstance(node, Record | Model) else {}
        steps = [(declared.get(name), reader_of_field(cls, name)) for name in names]
        if is_model(cls) and config_of(cls).get("extra") == "allow":
            steps.append((None, reader_of_field(cls, EXTRA)))
    elif issubclass(cls, list | tuple | deque):  # the items of a set are hashable, and so taken to be immutable
        steps = [(node.items[0] if isinstance(node, Items) and not node.is_fixed else None, chain.from_iterable)]
    return [_Step(inner, find, _is_last(inner)) for inner, find in steps if inner is None or may_be_mutable(inner)]


def _untyped_items(node: Node | None) -> Node | None:
    """The position of the items of `Any`, `list[Any]` or `dict[str, Any]`. None for other types."""
    if isinstance(node, Entries) and (node.key.cls is str or type(node.key) is Untyped):
        node = node.item
    elif isinstance(node, Items) and not node.is_fixed:
        node = node.items[0]
    return node if type(node) is Untyped else None


def _containers_in(plain: list[Any]) -> Iterable[object]:
    """The garbage collector tracks every list and dict, and no scalar. That test is faster than one of the class."""
    return filter(gc.is_tracked, items_in(plain))


def _is_last(position: Node | None) -> bool:
    return isinstance(position, Items | Entries) and not any(map(may_be_mutable, position.children))


def _is_subclass(cls: type, node: Node) -> bool:
    return not (isinstance(node, Untyped) or (isinstance(node, Record) and node.is_dict)) and node.cls in cls.__mro__


def may_be_mutable(node: Node) -> bool:
    """False if nothing in a value of this type can be mutated."""
    return any(map(_is_mutable_node, node.walk()))


def _is_mutable_node(node: Node) -> bool:
    if isinstance(node, Record | Model | Items | Entries):
        return not issubclass(node.cls, tuple | frozenset | frozendict) and frozen_fields(node.cls) is None
    return isinstance(node, Untyped | ProtobufNode) or _is_opaque_node(node)


def _is_opaque_node(node: Node) -> bool:
    """True for a class with a serializer of its own, whose objects may contain anything."""
    if not isinstance(node, Leaf | Opaque):
        return False
    return not (isinstance(node.cls, type) and (issubclass(node.cls, _IMMUTABLE) or is_grain_class(node.cls)))


@lru_cache(maxsize=1024)
def is_opaque(node: Node) -> bool:
    """True if the application can hold something inside such a value that is not among its parts."""
    return any(map(_is_opaque_node, node.walk()))


@lru_cache(maxsize=1024)
def _is_part(cls: Any) -> bool:
    """An object with a hash of its own is taken to be immutable."""
    return has_parts(cls) or (cls.__hash__ in (None, object.__hash__) and _is_followed(cls))


@lru_cache(maxsize=1024)
def has_submessages(node: Node) -> bool:
    """True if the value has Protobuf messages with mutable fields. No reference count shows who holds one of those."""
    messages = (part.cls.DESCRIPTOR for part in node.walk() if isinstance(part, ProtobufNode))
    return any(field.message_type or field.is_repeated for message in messages for field in message.fields)


@lru_cache(maxsize=1024)
def has_messages(node: Node) -> bool:
    return any(isinstance(part, ProtobufNode) for part in node.walk())


def messages_in(value: object) -> dict[int, object]:
    """The Protobuf messages in a value, at any depth, by id. Each keeps its id only as long as something holds it."""
    return {key: part for key, part in parts_in(value).items() if isinstance(part, Message)}


def parts_in(value: object) -> dict[int, object]:
    """A value, and the collections and records in it at any depth, by id."""
    found = {id(value): value}
    todo = [value]
    for part in todo:  # grows during the loop
        children = submessages(part) if isinstance(part, Message) else referents_of(part)
        new = {id(child): child for child in children if has_parts(_class_of(child)) and id(child) not in found}
        found |= new
        todo += new.values()
    return found


# --- what refers to them ----------------------------------------------------------------------------------


def find_reachable(roots: Iterable[object], ids: Container[int], *, or_protobuf: bool = False) -> set[int] | None:
    """The nearest of the objects with these `ids` that `roots` lead to. None if the search is inconclusive.

    It passes through any of the application's objects and closures, but not through a grain or dbgrains' own objects.
    """
    seen: set[int] = set()
    level = list(roots)
    while level:
        if found := {id(reached) for reached in level if id(reached) in ids}:
            return found
        new = {
            id(reached): reached for reached in level if _is_followed(_class_of(reached)) and id(reached) not in seen
        }
        seen.update(new)
        level = []
        for item in new.values():
            if or_protobuf and (isinstance(item, Message) or type(item).__module__.startswith("google.")):
                return None
            if len(seen) + len(level) + (len(item) if isinstance(item, _COLLECTIONS) else 0) > REFERENCES_MAX:
                return None
            level += referents_of(item)
    return set()


@lru_cache(maxsize=1024)
def _is_followed(cls: type) -> bool:
    is_own = any(str(base.__module__).startswith("dbgrains.") for base in cls.__mro__)
    return not (is_own or issubclass(cls, (*_IMMUTABLE, *_LEAD_EVERYWHERE)))


def referents_of(holder: object) -> Iterable[object]:
    """The objects that `holder` refers to. For a function, that excludes the variables of its module."""
    if isinstance(holder, msgspec.Struct):  # it may be hidden from the garbage collector
        return msgspec.structs.astuple(holder)
    if isinstance(holder, types.FunctionType):
        return holder.__closure__, holder.__defaults__, holder.__kwdefaults__
    return gc.get_referents(holder)


def scheduled_with(variable: ContextVar[Any], values: Container[object]) -> list[object]:
    """The unfinished tasks, and the handles of the event loop, in which `variable` has one of these values.

    This takes about a microsecond for each of the process's tasks and timers.
    """
    loop = asyncio.get_running_loop()
    fields = (*gc.get_referents(loop), *getattr(loop, "__dict__", {}).values())
    queues = {id(field): field for field in fields if type(field) in (list, set, deque)}
    tasks = [task for task in asyncio.all_tasks() if task.get_context().get(variable) in values]
    return tasks + [
        queued
        for queued in list(chain(*queues.values()))  # a thread may append to a queue
        for context in gc.get_referents(queued)
        if type(context) is Context and context.get(variable) in values
    ]


# --- classes ----------------------------------------------------------------------------------------------


def is_frozen(value: object) -> bool:
    """True for a frozen container or record that contains nothing mutable, such as a default that many values share."""
    if (names := frozen_fields(_class_of(value))) is not None:
        fields: Iterable[object] = [getattr(value, name, None) for name in names]
    elif isinstance(value, tuple | frozenset):
        fields = value
    elif isinstance(value, frozendict):
        fields = value.values()
    else:
        return False
    return _IMMUTABLE_CLASSES.issuperset(map(type, fields)) or all(
        not is_mutable(field) or is_frozen(field) for field in fields
    )


@lru_cache(maxsize=1024)
def frozen_fields(cls: type) -> tuple[str, ...] | None:
    """The field names of a frozen dataclass, struct or pydantic model. None for any other class."""
    names = tuple(field_names(cls) or ())
    if is_model(cls):
        return (*names, "model_extra") if config_of(cls).get("frozen") else None
    config = getattr(cls, "__struct_config__", None) or getattr(cls, "__dataclass_params__", None)
    return names if config is not None and config.frozen else None


@lru_cache(maxsize=1024)
def has_parts(cls: type) -> bool:
    """True for a collection or a record."""
    if issubclass(cls, Enum | type):  # constants, although a member may be a tuple, and a class lists its fields
        return False
    return issubclass(cls, (*_COLLECTIONS, Message)) or any(hasattr(cls, marker) for marker in RECORD_MARKERS)
