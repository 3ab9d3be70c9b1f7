"""Schema: what the meaning of stored data depends on, for one state, method, workflow or message class.

These classes are stored as JSON. They have no class or module names, because moving a class changes no data.

A *path* names a position in a value, such as `.lines[].sku`. The empty path is the value itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256
from typing import Final, Literal, NamedTuple, TypeAlias

import msgspec

Role: TypeAlias = Literal["state", "method", "workflow", "message"]

ITEM: Final = "[]"
"""The path step to the items of a list, and the values of a dict."""


class Default(msgspec.Struct, frozen=True, omit_defaults=True):
    digests: dict[str, str] = {}
    """A digest of each part, so that a default object is still equal after its class gains a field."""
    is_generated: bool = False
    """True if a factory may return another value each time."""

    def differs_from(self, other: Default) -> bool:
        return any(other.digests.get(part, digest) != digest for part, digest in self.digests.items())


class Field(msgspec.Struct, frozen=True, omit_defaults=True):
    name: str
    keys: tuple[str, ...]
    """The key under which it is written, and then the other keys from which it is read."""
    type: Type
    default: Default | None = None
    """None if the field is required."""


class Type(msgspec.Struct, frozen=True, omit_defaults=True):
    name: str
    """A scalar such as `int`, or `any`, `choice`, `list`, `set`, `dict`, `union`, `object`, `recursive` or `other`."""
    parts: tuple[Type, ...] = ()
    """The item of a list or set, the key and value of a dict, or the members of a union."""
    fields: tuple[Field, ...] = ()
    choices: dict[str, str] = {}
    """The stored values of an enum or a Literal, as JSON, by name."""
    limits: dict[str, str] = {}
    """Constraints such as `max_length`."""
    is_positional: bool = False
    """True for an object that is stored as an array."""
    omits_defaults: bool = False
    ancestor: str = ""
    """The path of the type that a `recursive` one repeats."""

    @property
    def members(self) -> tuple[Type, ...]:
        return self.parts if self.name == "union" else (self,)

    def objects(self, path: str = "") -> Iterator[tuple[str, Type]]:
        """The objects in this type, with their paths."""
        if self.name == "object":
            yield path, self
        for field in self.fields:
            yield from field.type.objects(f"{path}.{field.name}")
        for part in self.parts:
            yield from part.objects(path if self.name == "union" else path + ITEM)

    def keys_at(self, path: str) -> set[str]:
        """The stored keys of the objects at `path`."""
        return {field.keys[0] for at, one in self.objects() if at == path for field in one.fields}


ANY: Final = Type("any")


class Subject(NamedTuple):
    """The owner of a schema. A message class has no kind."""

    role: Role
    kind: str
    name: str

    def __str__(self) -> str:
        return ".".join(filter(None, (self.kind, self.name)))


class Schema(msgspec.Struct, frozen=True, omit_defaults=True):
    subject: Subject
    type: Type
    """The type of a value, entry, item or message. Parameters are the fields of a positional object."""
    form: str = ""
    """`State`, `StateMap` or `StateList`."""
    key_type: str = ""
    maxlen: int = 0
    default: Default | None = None
    stores_default: bool = False
    """True if a grain's next write stores the default, so that a later one does not affect it."""
    version: int = 1
    upgrades: dict[int, Type] = {}
    """The parameter type of each upgrade function, by the version that it takes."""
    siblings: tuple[str, ...] = ()
    """The names of all states of the kind. They distinguish a rename from a removal and an unrelated addition."""

    @property
    def digest(self) -> str:
        return sha256(msgspec.json.encode(msgspec.to_builtins(self, str_keys=True), order="deterministic")).hexdigest()[
            :16
        ]

    def defaults(self) -> dict[str, Default]:
        """The default of the state and of each field, by a name such as `ticket.data.status`."""
        found = {f"{at}.{field.name}": field.default for at, one in self.type.objects() for field in one.fields}
        return {f"{self.subject}{path}": one for path, one in (found | {"": self.default}).items() if one is not None}

    def first_upgrade(self, version: int) -> int | None:
        """The upgrade function that reads a value of this version, if any."""
        return min((step for step in self.upgrades if step >= version), default=None)

    def reader_of(self, version: int) -> Type:
        """The type as which a value of this version is decoded."""
        step = self.first_upgrade(version)
        return self.type if step is None else self.upgrades[step]
