"""A simulated external database that enforces fencing tokens, and the log of grain state operations.

A grain that stores data outside dbgrains writes `context.token` with it, and the database rejects older tokens.
`TokenTable` never loses rows, so an acknowledged write that is missing at the end is a bug in the cluster.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from dbgrains.interfaces.state_store import StoredValues

LATENCY_S: Final = 0.001


class OldTokenError(Exception):
    """The write was rejected because a newer activation has written or claimed the row."""


@dataclass(frozen=True, slots=True)
class Row:
    """A value, and the fencing token of the activation that wrote it."""

    value: Any = None
    token: int = 0


class TokenTable:
    """A key-value table that enforces fencing tokens. Faults never make it unreachable."""

    def __init__(self) -> None:
        self.rows: dict[str, Row] = {}
        self.refused = 0
        """Number of writes rejected for a stale token."""

    async def read(self, key: str, token: int = 0) -> Any:
        """Return the value. Passing `token` also claims the row, which fences off older activations."""
        await asyncio.sleep(LATENCY_S)
        row = self.rows.get(key, Row())
        if token > row.token:
            row = self.rows[key] = Row(row.value, token)
        await asyncio.sleep(LATENCY_S)
        return row.value

    async def write(self, key: str, value: Any, token: int) -> None:
        """Store a value. Raises OldTokenError if the row has a newer token."""
        await asyncio.sleep(LATENCY_S)
        row = self.rows.get(key, Row())
        if token < row.token:
            self.refused += 1
            raise OldTokenError(f"{key}: token {token} is older than {row.token}")
        self.rows[key] = Row(value, token)
        await asyncio.sleep(LATENCY_S)


# The log of grain state operations, as the database executed them.
#
# The writes to each state form a chain. Data loss truncates the chain, and a failover forks it. `Saved.before` records
# the actual predecessor of a write. It is tracked separately from the stored data, because the stored data is what the
# checkers verify.


@dataclass(frozen=True, slots=True)
class Saved:
    """An accepted write."""

    at: float
    key: str
    member: str
    token: int
    version: int
    values: Mapping[str, bytes]
    """All values of the grain after the write, by name."""

    lost_at: float
    """Time of this database's last data loss. Infinite for a replaced primary, whose writes have no successors."""

    before: Saved | None = field(repr=False, compare=False)
    """The preceding write, or None if this is the first or the earlier ones were lost."""


@dataclass(frozen=True, slots=True)
class Loaded:
    """A read, and the write that it should have returned."""

    at: float
    key: str
    found: StoredValues
    last: Saved | None = field(repr=False, compare=False)


@dataclass(slots=True)
class States:
    """All state reads and writes of a run, across all database servers, in execution order."""

    saved: list[Saved] = field(default_factory=list)
    loaded: list[Loaded] = field(default_factory=list)
