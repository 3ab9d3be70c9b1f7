"""The user's own database, as far as fencing is concerned: rows that refuse a smaller token than they carry.

What a grain does with `context.token` when its state is not in dbgrains: write the token with the data, and let
the database refuse writes with an older one. Rows are never lost here, whatever happens to the members'
database, so an acknowledged write that is missing at the end is the cluster's fault.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any, Final

from dbgrains.interfaces.state_store import StoredValues
from dbgrains.testing.simulation.timeline import Timeline

LATENCY_S: Final = 0.001


class OldTokenError(Exception):
    """The row was written by a later activation."""


@dataclass(frozen=True, slots=True)
class Row:
    """A value, and the token of the activation that wrote it."""

    value: Any = None
    token: int = 0


class TokenTable:
    """Rows by key. No process is ever cut off from it."""

    def __init__(self, timeline: Timeline) -> None:
        self.rows: dict[str, Row] = {}
        self.refused = 0
        """Writes with an old token."""
        self._timeline = timeline

    async def read(self, key: str, token: int = 0) -> Any:
        """The value; with a token also claims the row, so that older activations cannot write it any more."""
        await asyncio.sleep(LATENCY_S)
        row = self.rows.get(key, Row())
        if token > row.token:
            row = self.rows[key] = Row(row.value, token)
        await asyncio.sleep(LATENCY_S)
        return row.value

    async def write(self, key: str, value: Any, token: int) -> None:
        """Store a value. OldTokenError when the row carries a larger token."""
        await asyncio.sleep(LATENCY_S)
        row = self.rows.get(key, Row())
        if token < row.token:
            self.refused += 1
            raise OldTokenError(f"{key}: token {token} is older than {row.token}")
        self.rows[key] = Row(value, token)
        await asyncio.sleep(LATENCY_S)


# Fenced writes of grains' states, as the database executed them.
#
# What a database holds is a line of writes per state, each made on top of the one before. A line is cut where the
# database loses something, and forks where a replica takes over; `Saved.before` says on what a write really came to
# stand, by a book that is kept beside the data: what the data says is what is to be judged.


@dataclass(frozen=True, slots=True)
class Saved:
    """A write that was accepted."""

    at: float
    key: str
    member: str
    token: int
    version: int
    payload: bytes | None
    lost_at: float
    """Time at which this database last lost something; infinite where it had been replaced, so that none follows it."""

    before: Saved | None = field(repr=False, compare=False)
    """Write that this one is based on; None: it is the first, or what was before it has been lost."""


@dataclass(frozen=True, slots=True)
class Loaded:
    """Value that was read, and the write that should have been found."""

    at: float
    key: str
    found: StoredValues
    last: Saved | None = field(repr=False, compare=False)


@dataclass(slots=True)
class States:
    """All of a run, over all databases, in the order in which they were executed."""

    saved: list[Saved] = field(default_factory=list)
    loaded: list[Loaded] = field(default_factory=list)
