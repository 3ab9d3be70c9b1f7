"""How a built-in store reports whether its database accepts writes. `management/member/databases` runs the checks."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Literal, Protocol, runtime_checkable

Database = Literal["redis", "postgres"]


@dataclass(frozen=True, slots=True)
class DatabaseCheck:
    database: Database

    run: Callable[[], Awaitable[str | None]]
    """Raises if writes would fail, and otherwise returns a warning or None. It writes nothing."""

    memory_ratio: Callable[[], Awaitable[float]] | None = None
    """Reads the used fraction of the database's memory limit."""


@runtime_checkable
class CheckedStore(Protocol):
    def database_check(self) -> DatabaseCheck: ...
