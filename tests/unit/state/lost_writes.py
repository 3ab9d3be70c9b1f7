"""Writes whose outcome the grain does not learn."""

from dbgrains import (
    StorageUnavailableError,
)
from dbgrains.testing.cluster_fixture import MemorySite


def lose_next_write(site: MemorySite, *, applied: bool) -> list[str]:
    """Give the next write an unknown outcome, `applied` or not. The returned list is empty after that write."""
    lost = ["the answer"]

    async def lose(verb: str) -> None:
        if verb == "write" and lost:
            lost.pop()
            raise StorageUnavailableError("lost")

    setattr(site.database, "on_reply" if applied else "on_request", lose)
    return lost
