"""Type: describes the values of an annotation, for stored schemas and for the contracts of kinds.

A type is plain data that is stored and sent as JSON. It refers to classes by name, so each class is described once,
however many fields use it. The name means nothing else: renaming a class changes no value.

A *path* names a position in a value, such as `.lines[].sku`.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import StrEnum
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

ITEM: Final = "[]"
"""The path step to the items of a list, and to the keys and values of a dict."""

PATHS_PER_CLASS_MAX: Final = 3
"""Classes that refer to each other have very many paths. Only the shortest are distinguished."""

NAME_LIMIT: Final = "type"
"""The constraint by which contracts distinguish the types that are `Scalar.OTHER`."""

LOWER_LIMITS: Final = ("gt", "ge", "min_length")
UPPER_LIMITS: Final = ("lt", "le", "max_length", "max_digits", "decimal_places")


class Scalar(StrEnum):
    """A type without parts."""

    NONE = "None"
    BOOL = "bool"
    INT = "int"
    FLOAT = "float"
    STR = "str"
    BYTES = "bytes"
    DECIMAL = "Decimal"
    UUID = "UUID"
    DATETIME = "datetime"
    DATE = "date"
    TIME = "time"
    TIMEDELTA = "timedelta"
    OTHER = "other"
    """A class that the serializer knows, such as a URL or a grain reference."""
    ANY = "any"
    UNKNOWN = "unknown"
    """A type that could not be described. It is compatible with every other."""


class _Compound(msgspec.Struct, frozen=True, omit_defaults=True, tag_field="is"):
    """A type with parts."""


class Choice(_Compound, frozen=True, tag="choice"):
    """An enum or a Literal."""

    values: dict[str, Any]
    """The JSON of each member, by its name."""


class Items(_Compound, frozen=True, tag="list"):
    item: Type
    is_set: bool = False


class Entries(_Compound, frozen=True, tag="dict"):
    key: Type
    value: Type


class Union(_Compound, frozen=True, tag="union"):
    members: tuple[Type, ...]


class Limited(_Compound, frozen=True, tag="limited"):
    """A type with constraints, such as `max_length`. It is never a union: each member has the constraints."""

    type: Type
    limits: dict[str, str]


class Reference(_Compound, frozen=True, tag="class"):
    name: str


class Object(_Compound, frozen=True, dict=True, tag="object"):
    """The fields of a class, the items of a fixed tuple, or the parameters of a method."""

    fields: tuple[Field, ...]
    is_positional: bool = False
    """True if it is written as an array."""
    omits_defaults: bool = False
    rejects_unknown: bool = False
    """True if a call fails for a field that it lacks. Stored schemas do not record this."""

    @cached_property
    def references(self) -> list[tuple[str, str]]:
        """See `references_in`. Cached, because every search through the classes needs it."""
        return [found for field in self.fields for found in references_in(field.type, f".{field.name}")]


type Type = Scalar | Choice | Items | Entries | Union | Limited | Reference | Object

type Classes = Mapping[str, Object]
"""What each `Reference` stands for."""


class Default(msgspec.Struct, frozen=True, omit_defaults=True):
    """Identifies a default without revealing it. An empty text is unknown, and equals every other."""

    value: str = ""
    parts: dict[str, str] = {}
    """The fields and items, by path. So a default object is still equal after its class gains a field."""
    is_generated: bool = False
    """True if a factory may return another value each time."""

    def differs_from(self, other: Default) -> bool:
        pairs = [(self.value, other.value), *((text, other.parts.get(path, "")) for path, text in self.parts.items())]
        return any(ours and theirs and ours != theirs for ours, theirs in pairs)


UNKNOWN_DEFAULT: Final = Default()
GENERATED_DEFAULT: Final = Default(is_generated=True)


class Field(msgspec.Struct, frozen=True, omit_defaults=True):
    name: str
    type: Type
    default: Default | None = None
    """None if the field is required."""
    aliases: tuple[str, ...] = ()
    """The `keys`, unless the field's name is the only one."""

    @property
    def keys(self) -> tuple[str, ...]:
        """The keys from which it is read, starting with the one under which it is written."""
        return self.aliases or (self.name,)

    @property
    def key(self) -> str:
        """The key under which it is written."""
        return self.keys[0]


def members_of(type_: Type) -> tuple[Type, ...]:
    return type_.members if isinstance(type_, Union) else (type_,)


def without_limits(type_: Type) -> Type:
    return type_.type if isinstance(type_, Limited) else type_


def with_limits(type_: Type, limits: dict[str, str]) -> Type:
    if not limits or type_ is Scalar.NONE:
        return type_
    if isinstance(type_, Union):
        return Union(tuple(with_limits(member, limits) for member in type_.members))
    return Limited(type_.type, type_.limits | limits) if isinstance(type_, Limited) else Limited(type_, limits)


def references_in(type_: Type, path: str = "") -> list[tuple[str, str]]:
    """The path and the class name of each reference in a type, without those in the classes themselves."""
    match type_:
        case Scalar() | Choice():
            return []
        case Reference():
            return [(path, type_.name)]
        case Object():
            return [(path + inner, name) for inner, name in type_.references]
        case Union():
            return [found for member in type_.members for found in references_in(member, path)]
        case Limited():
            return references_in(type_.type, path)
        case Items():
            return references_in(type_.item, path + ITEM)
        case Entries():
            return references_in(type_.key, path + ITEM) + references_in(type_.value, path + ITEM)


def with_references(type_: Type, change: Callable[[Reference], Type]) -> Type:
    """A copy of a type in which each reference is replaced by the result of `change`."""
    inner = partial(with_references, change=change)
    match type_:
        case Reference():
            return change(type_)
        case Object():
            return replace(type_, fields=tuple(replace(field, type=inner(field.type)) for field in type_.fields))
        case Union():
            return Union(tuple(map(inner, type_.members)))
        case Limited():
            return Limited(inner(type_.type), type_.limits)
        case Items():
            return Items(inner(type_.item), type_.is_set)
        case Entries():
            return Entries(inner(type_.key), inner(type_.value))
    return type_


def classes_used_by(types: Iterable[Type], classes: Classes) -> dict[str, Object]:
    """The classes that these types refer to, directly or not, nearest first."""
    used: dict[str, Object] = {}
    pending = deque(types)
    while pending:
        for _, name in references_in(pending.popleft()):
            if name not in used:
                used[name] = classes[name]
                pending.append(classes[name])
    return used


class PlacedField(NamedTuple):
    path: str
    class_name: str
    field: Field


class TypeGraph:
    """A type with its classes, and the paths of their fields. Each path starts with `path`."""

    def __init__(self, root: Type, classes: Classes, path: str = "") -> None:
        self.root, self.classes, self.path = root, classes, path

    def resolve(self, type_: Type) -> Type:
        """Remove the constraints of a type, and replace a reference by its class."""
        type_ = without_limits(type_)
        return self.classes[type_.name] if isinstance(type_, Reference) else type_

    def path_of(self, type_: Type, position: str) -> str:
        """The path that stands for a value at `position`. See `path_of_class`."""
        type_ = without_limits(type_)
        return self.path_of_class(type_.name, position) if isinstance(type_, Reference) else position

    def path_of_class(self, name: str, position: str) -> str:
        """The path that stands for an object of this class at `position`.

        That is the position itself, except for a class that is inside itself or at very many positions. All of those
        count as its first path, so that a type has few paths, however deep its values are.
        """
        paths = self._class_paths[name]
        return position if position in paths else paths[0]

    def fields(self) -> Iterator[PlacedField]:
        for name, paths in self._class_paths.items():
            for field in self.classes[name].fields:
                yield from (PlacedField(f"{path}.{field.name}", name, field) for path in paths)

    @cached_property
    def _class_paths(self) -> dict[str, list[str]]:
        """The paths of each class, by a breadth-first search."""
        paths = defaultdict[str, list[str]](list)
        pending = deque([(self.root, self.path, frozenset[str]())])
        while pending:
            owner, owner_path, enclosing = pending.popleft()
            for path, name in references_in(owner, owner_path):
                if name not in enclosing and len(paths[name]) < PATHS_PER_CLASS_MAX:
                    paths[name].append(path)
                    pending.append((self.classes[name], path, enclosing | {name}))
        return dict(paths)
