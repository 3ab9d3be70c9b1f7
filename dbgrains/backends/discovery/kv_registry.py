"""Registry: the key-value store on which `kv_provider` keeps the members. Users import it from there."""

from collections.abc import Mapping
from typing import Protocol

from dbgrains.backends.discovery.kv_rules import Entry


class Registry(Protocol):
    """A small set of entries on a server, which can be read together and replaced individually by compare-and-swap.

    Methods may raise only subclasses of StorageError, and each must finish within `timeout_s`.
    """

    async def open(self, cluster: str, timeout_s: float) -> None:
        """Prepare to access the entries of this cluster."""

    async def close(self) -> None:
        """Disconnect from the server."""

    async def read(self) -> Mapping[str, Entry]:
        """Return all entries by name, including every write that completed before the call.

        Raise if the entries are inaccessible. An empty result would be taken for data loss.
        """

    async def write(self, name: str, data: bytes, version: str) -> str:
        """Replace this version of an entry and return the new version. An empty `version` creates the entry.

        The new version must never have been used before. On a conflict, or if the entry was deleted, change nothing
        and return an empty string.
        """

    async def delete(self, name: str, version: str) -> bool:
        """Delete this version of an entry. Return False on a conflict, or if the entry does not exist."""
