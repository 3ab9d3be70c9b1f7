"""Finds the defaults that each start of the same code computes anew, as `default=datetime.now()` does.

A member must not refuse them, or it could never restart. It only warns.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from datetime import date, datetime
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from dbgrains.migration.schemas.program import describe
from dbgrains.model.types import Default
from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.defaults import Defaults

if TYPE_CHECKING:
    from dbgrains.core.cluster.cluster import CoreCluster

_RECENT_S: Final = 2 * 86_400
"""Covers a date, and a naive time of any zone."""


def varying_defaults(program: CoreCluster) -> set[str]:
    """The paths of the defaults that contain the current time or a generated UUID."""
    paths: set[str] = set()
    for schema in describe(program, Defaults(_marks)).schemas.values():
        for subject, layout in schema.layouts.items():
            fields = {placed.path: placed.field.default for placed in schema.graph_of(subject).fields()}
            paths |= {path for path, one in {subject.path: layout.default, **fields}.items() if _is_marked(one)}
    return paths


def _is_marked(default: Default | None) -> bool:
    return default is not None and bool(default.value or default.parts)


def _marks(value: object) -> Iterator[tuple[str, str]]:
    if _varies(value):
        yield "", "varies"


def _varies(value: Any) -> bool:
    if (names := field_names(type(value))) is not None:
        return any(_varies(getattr(value, name, None)) for name in names)
    if isinstance(value, Mapping | list | tuple):
        return any(map(_varies, value.values() if isinstance(value, Mapping) else value))
    if isinstance(value, date):
        return abs(value.toordinal() - datetime.now().astimezone().toordinal()) * 86_400 < _RECENT_S
    if isinstance(value, int | float):
        return time.time() - _RECENT_S < value <= time.time()
    return isinstance(value, UUID) and value.version is not None
