"""SchemaStore: the place of a cluster's recorded schemas. Only the built-in persistent stores have one."""

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final, Protocol

from dbgrains.interfaces.capabilities import capability

SCHEMA_KIND: Final = "dbgrains.schema"
"""The reserved kind under which they are stored. No grain of it exists, so no scan or count of grains finds them."""


class SchemaStore(Protocol):
    async def read(self) -> Mapping[str, bytes]:
        """All entries, by name."""

    async def write(self, changes: Mapping[str, bytes | None]) -> None:
        """Set entries, and then remove those that are None. This needs no lease."""

    async def has_grains(self, kind: str) -> bool:
        """True if any grain of this kind has stored state. Finding out that none has may take long."""

    def grains(self, kind: str) -> AsyncIterator[Sequence[str]]:
        """The grains of this kind that may have stored state, in `key_form`. It may yield duplicates."""


class _StoresSchemas(Protocol):
    def schema_store(self) -> SchemaStore | None: ...


def schema_store_of(store: object) -> SchemaStore | None:
    """The schemas beside the data of a state store or an identity storage."""
    found = capability(store, _StoresSchemas)
    return None if found is None else found.schema_store()
