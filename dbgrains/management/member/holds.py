"""Transactions across grains in the reports on a grain: which hold it, and what its own ones hold or await."""

from typing import Final, NamedTuple

from dbgrains.core.activation.turns.across import HOLDS, HoldsView, holders_in
from dbgrains.core.activation.turns.queries import concurrent_turns
from dbgrains.core.activation.turns.turn import Turn
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.management.member.messages import AwaitedRow
lazy from dbgrains.core.activation.activation import GrainCell

TRANSACTION: Final = "transaction"
"""The name of a hold in the reports, where other turns and messages have a method."""


class Held(NamedTuple):
    """The turn of the mailbox in which transactions hold a grain."""

    holders: list[AwaitedRow]
    """The methods that have started them."""
    is_own: bool
    """True if one of the grain's own methods holds it. That method's turn is reported instead."""
    calls: list[Turn]
    """The calls that the holders are running on the grain."""


def hold_of(cell: GrainCell) -> Held | None:
    if (holders := holders_in(cell)) is None:
        return None
    owners = [AwaitedRow(*owner) for owner in holders.owners]
    is_own = any((owner.kind, owner.identity) == (cell.kind, cell.identity) for owner in owners)
    turns = concurrent_turns(cell)
    calls = [] if turns is None else [turn for turn in turns.interleaved if turn.mode is not TurnMode.FREE]
    return Held(owners, is_own, calls)


def _holds_of(turn: Turn) -> HoldsView | None:
    holds: HoldsView | None = (turn.extensions or {}).get(HOLDS)
    return holds


def blocks_no_call(turn: Turn) -> bool:
    """A transaction across grains starts like a reentrant method, but blocks its grain once it holds that."""
    holds = _holds_of(turn)
    return turn.mode is TurnMode.FREE and (holds is None or (turn.cell.kind, turn.cell.identity) not in holds.pids)


def awaited_holds(turn: Turn) -> list[AwaitedRow]:
    holds = _holds_of(turn)
    return [] if holds is None else [AwaitedRow(*name, is_hold=True) for name in holds.awaited]


def grains_held_by(turn: Turn) -> list[AwaitedRow]:
    """The other grains that the turn's transaction holds."""
    holds, own = _holds_of(turn), (turn.cell.kind, turn.cell.identity)
    return [] if holds is None else [AwaitedRow(*name) for name in holds.pids if name != own]
