"""What the turn of a method with `across=True` records. `state/across` has its transaction."""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final, Protocol

from dbgrains.core.grains.method import InvalidValue
from dbgrains.errors import NotHereError
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.turns.turn import Turn

HOLDS: Final = "holds"
"""Key in `Turn.extensions`: the `HoldsView` of the method's transaction, while that is open."""

HOLDERS: Final = "holders"
"""Key in the `Turn.extensions` of a held grain's mailbox turn: its `HoldersView`."""


class HoldersView(Protocol):
    """`Holders` in `state/across` implements it."""

    @property
    def owners(self) -> list[tuple[str, str, str]]:
        """The kind, identity and method of each transaction that holds the grain. One of 0.11 does not tell them."""


class HoldsView(Protocol):
    """`Holds` in `state/across` implements it. Grains are given as their kind and identity."""

    @property
    def has_started(self) -> bool:
        """True once it holds its own grain and its arguments."""

    @property
    def awaited(self) -> Collection[tuple[str, str]]:
        """The grains that it has asked for, and that have not replied."""

    @property
    def pids(self) -> Collection[tuple[str, str]]:
        """The grains that it holds."""


def holders_in(cell: GrainCell) -> HoldersView | None:
    turn = cell._mailbox_turn
    return None if turn is None or turn.extensions is None else turn.extensions.get(HOLDERS)


def transactions_in(cell: GrainCell) -> list[tuple[Turn, HoldsView]]:
    """The open transactions across grains that this grain coordinates."""
    turns = () if cell._running_turns is None else cell._running_turns.interleaved
    return [(turn, turn.extensions[HOLDS]) for turn in turns if turn.extensions and HOLDS in turn.extensions]


def is_moving(error: BaseException) -> bool:
    """True if a method has raised `error` before any of its code, to leave its call to the next activation."""
    return isinstance(error, InvalidValue) and isinstance(error.error, NotHereError)


@dataclass(slots=True)
class Attempts:
    """What the transactions of one call pass on to the next. The class is its key in `Turn.extensions`."""

    born: float
    """When the first one started, on the wall clock."""
    may_rerun: bool = False
    rerun_until: float | None = None
    """Set if the latest one has lost a deadlock: its deadline, which the next one inherits."""
    losses: int = 0
    """The number of deadlocks in which they have given way."""
    found: set[tuple[str, str]] = field(default_factory=set)
    """The grains that have joined them exclusively. The next one holds those in advance."""
