"""Finds the participants of a transaction in the arguments of its method."""

from collections.abc import Collection, Iterable
from functools import lru_cache

from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.reference import GrainReference
from dbgrains.serialization.classes import SCALAR_TYPES
from dbgrains.state.tracking.object_graph import RECORD_MARKERS
from dbgrains.util.introspection import items_in

type Name = tuple[str, str]
"""The kind and identity of a grain."""


def references_in(arguments: Iterable[object]) -> set[Name]:
    """The grains that `arguments` refer to, at any depth of collections, dataclasses, Structs and models."""
    names: set[Name] = set()
    seen: set[int] = set()
    level = list(arguments)
    while level:
        containers = []
        for value in level:
            if (cls := type(value)) in SCALAR_TYPES:
                continue
            if isinstance(value, GrainReference):
                names.add((value.cluster_identity.kind, value.cluster_identity.identity))
            elif _is_container(cls) and id(value) not in seen:  # type: ignore[arg-type]
                seen.add(id(value))
                containers.append(value)
        level = items_in(containers)
    return names


@lru_cache(maxsize=1024)
def _is_container(cls: type) -> bool:
    if issubclass(cls, type | GrainBase):
        return False
    return issubclass(cls, Collection) or any(hasattr(cls, marker) for marker in RECORD_MARKERS)


def shown(name: Name) -> str:
    return f"{'/'.join(name):.160}"
