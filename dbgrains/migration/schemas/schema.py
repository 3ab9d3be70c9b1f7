"""Schema: what the meaning of a kind's stored data depends on. These classes are stored as JSON."""

from collections.abc import Iterable, Iterator
from enum import StrEnum
from functools import cached_property
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from dbgrains.model.types import (
    Classes,
    Default,
    Object,
    Reference,
    Scalar,
    Type,
    TypeGraph,
    classes_used_by,
    references_in,
    with_references,
)

MESSAGES: Final = ""
"""The kind under which a program's message classes are recorded."""


class Role(StrEnum):
    STATE = "state"
    METHOD = "method"
    """Jobs store the arguments of a method."""
    WORKFLOW = "workflow"
    MESSAGE = "message"


class Form(StrEnum):
    VALUE = "State"
    MAP = "StateMap"
    LIST = "StateList"


class Subject(NamedTuple):
    role: Role
    kind: str
    name: str

    @property
    def path(self) -> str:
        """The start of all its paths, such as `account.credits`."""
        return ".".join(filter(None, (self.kind, self.name)))


class UpgradeFunction(msgspec.Struct, frozen=True):
    name: str
    """Empty in a schema from the layout record."""
    takes: Type


class Layout(msgspec.Struct, frozen=True, omit_defaults=True):
    """How the values of one subject are stored. Only a state has more than a type."""

    subject: Subject
    type: Type
    """The type of a value, entry, item or message. The parameters of a method are a positional object."""
    form: Form | None = None
    key_type: Scalar | None = None
    maxlen: int = 0
    default: Default | None = None
    stores_default: bool = False
    """True if a grain's next write stores the default, so that a later default does not affect that grain."""
    version: int = 1
    upgrades: dict[int, UpgradeFunction] = {}
    """By the version that each function takes."""

    @property
    def is_described(self) -> bool:
        """False if describing it has failed, as for a name in an annotation that is not defined yet."""
        return self.type is not Scalar.UNKNOWN

    @property
    def types(self) -> list[Type]:
        return [self.type, *(function.takes for function in self.upgrades.values())]

    def first_upgrade(self, version: int) -> UpgradeFunction | None:
        """The function that gets a value of this version, if any."""
        step = min((step for step in self.upgrades if step >= version), default=None)
        return None if step is None else self.upgrades[step]

    def reader_of(self, version: int) -> Type:
        """The type as which a value of this version is decoded."""
        function = self.first_upgrade(version)
        return self.type if function is None else function.takes


class Schema:
    def __init__(self, kind: str, layouts: Iterable[Layout], classes: Classes) -> None:
        """Keeps only the `classes` that the layouts use."""
        self.kind = kind
        self.layouts = {layout.subject: layout for layout in sorted(layouts, key=lambda layout: layout.subject)}
        self.classes = classes_used_by((type_ for layout in self.layouts.values() for type_ in layout.types), classes)
        self._graphs: dict[tuple[Subject, int], TypeGraph] = {}

    @property
    def states(self) -> dict[str, Layout]:
        return {subject.name: layout for subject, layout in self.layouts.items() if subject.role is Role.STATE}

    def graph_of(self, subject: Subject) -> TypeGraph:
        return self.reader_graph_of(subject, self.layouts[subject].version)

    def reader_graph_of(self, subject: Subject, version: int) -> TypeGraph:
        """The type as which a subject's value of this version is decoded."""
        if (subject, version) not in self._graphs:
            reader = self.layouts[subject].reader_of(version)
            self._graphs[subject, version] = TypeGraph(reader, self.classes, subject.path)
        return self._graphs[subject, version]

    def paths_with_defaults(self) -> Iterator[str]:
        for subject, layout in self.layouts.items():
            if layout.default is not None:
                yield subject.path
            yield from (placed.path for placed in self.graph_of(subject).fields() if placed.field.default is not None)

    @cached_property
    def digest(self) -> str:
        """Equal for schemas that differ only in the names of their classes."""
        return digest_of([self.kind, list(self.subject_digests.items())])

    @cached_property
    def subject_digests(self) -> dict[Subject, str]:
        """A digest of each layout and its classes, without the names of the subject and of those classes."""
        outlines = {name: _Outline.of(type_) for name, type_ in self.classes.items()}
        return {subject: _digest_of_layout(layout, outlines) for subject, layout in self.layouts.items()}


def digest_of(plain: object) -> str:
    return sha256(msgspec.json.encode(plain, order="deterministic")).hexdigest()[:16]


class _Outline(NamedTuple):
    """A class, split into the names of the classes that it refers to, and a digest of everything else."""

    digest: str
    references: list[str]

    @classmethod
    def of(cls, described: Object) -> _Outline:
        return cls(digest_of(_unnamed(described)), [name for _, name in references_in(described)])


def _digest_of_layout(layout: Layout, outlines: dict[str, _Outline]) -> str:
    """Numbers the classes in the order in which they are reached, and digests those numbers in place of the names."""
    numbers: dict[str, int] = {}
    references = [name for type_ in layout.types for _, name in references_in(type_)]
    for name in references:  # grows during the loop
        if name not in numbers:
            numbers[name] = len(numbers)
            references += outlines[name].references
    functions = {str(step): (upgrade.name, _unnamed(upgrade.takes)) for step, upgrade in layout.upgrades.items()}
    own = replace(layout, subject=None, type=_unnamed(layout.type), upgrades={})
    return digest_of([own, functions, [outlines[name].digest for name in numbers], list(map(numbers.get, references))])


def _unnamed(type_: Type) -> Type:
    return with_references(type_, lambda _: Reference(""))
