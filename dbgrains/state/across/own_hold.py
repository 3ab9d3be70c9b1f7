"""OwnHold: the hold of a coordinator's idle grain. A busy one gets a `Hold` through its mailbox, like any other."""

from typing import Self, cast

from dbgrains.actor.scheduler.inline import occupy, vacate
from dbgrains.core.activation.turns.across import HOLDERS
from dbgrains.core.activation.turns.turn import Turn
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.state.across.holders import Hold, Holders
lazy from dbgrains.actor.pid import PID
lazy from dbgrains.core.activation.methods.waiting_invoker import WaitingGrainActor
lazy from dbgrains.core.activation.typed_cell import TypedCell


class OwnHold(Holders):
    """A hold that only keeps other calls waiting, and so has no `HoldProcess` and no task."""

    def __init__(self, cell: TypedCell, request: Hold) -> None:
        super().__init__(cast("WaitingGrainActor", cell.actor), cell)
        self._request = request

    @classmethod
    def try_begin(cls, method: Turn, request: Hold) -> Self | None:
        """None if the grain is busy, or has another method that is not `@reentrant`."""
        cell = cast("TypedCell", method.cell)
        for turn in cell.running_turns.interleaved:
            if turn.mode is not TurnMode.FREE:
                return None
        if not occupy(cell, request, method.headers, method):
            return None
        hold = cls(cell, request)
        cell._mailbox_turn = Turn(cell, "transaction", TurnMode.EXCLUSIVE, None, extensions={HOLDERS: hold})
        return hold

    def end(self) -> None:
        vacate(self.cell)
        if (turns := self.cell._running_turns) is not None:
            turns.notify()

    @property
    def owners(self) -> list[tuple[str, str, str]]:
        return [(owner.kind, owner.identity, owner.method)] if (owner := self._request.owner) else []

    def blocking(self, waiter: PID | None, origin: PID) -> list[PID]:
        coordinator = self._request.coordinator
        return [] if coordinator is None or coordinator == waiter else [coordinator]
