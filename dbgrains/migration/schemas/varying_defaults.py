"""Finds the defaults that each start of the same code computes anew, as `default=datetime.now()` does.

A member must not refuse them, or it could never restart. It only warns.
"""

from collections.abc import Iterator

from dbgrains.migration.schemas.program import describe
from dbgrains.model.types import Default
from dbgrains.serialization.defaults import Defaults, looks_generated
lazy from dbgrains.core.cluster.cluster import CoreCluster


def varying_defaults(program: CoreCluster) -> set[str]:
    """The paths of the defaults that contain the current time or a generated UUID."""
    paths: set[str] = set()
    for schema in describe(program, Defaults(_marks)).schemas.values():
        for subject, layout in schema.layouts.items():
            fields = {placed.path: placed.field.default for placed in schema.graph_of(subject).fields()}
            paths |= {path for path, default in {subject.path: layout.default, **fields}.items() if _is_marked(default)}
    return paths


def _is_marked(default: Default | None) -> bool:
    return default is not None and bool(default.value or default.parts)


def _marks(value: object) -> Iterator[tuple[str, str]]:
    if looks_generated(value):
        yield "", "varies"
