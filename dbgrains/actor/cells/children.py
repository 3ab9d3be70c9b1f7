"""The `Children` of one actor, and that actor as their supervisor (`Parent`)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from dbgrains.actor.cells.status import ENDED, SUSPENDED
from dbgrains.actor.messages import RESTARTING
from dbgrains.actor.pid import PID
from dbgrains.actor.supervision import (
    DEFAULT_STRATEGY,
    Escalated,
    Failure,
    Supervising,
    SupervisorStrategy,
    apply_strategy,
)

if TYPE_CHECKING:
    from dbgrains.actor.cells.cell import Cell
    from dbgrains.actor.cells.lifecycle import LifecycleCell


class Children:
    """The running children of an actor, oldest first."""

    __slots__ = ("_all_stopped", "_by_id")

    def __init__(self) -> None:
        self._by_id: dict[str, LifecycleCell] = {}
        self._all_stopped: asyncio.Future[None] | None = None

    def add(self, child: LifecycleCell) -> None:
        self._by_id[child.id] = child

    def remove(self, child: LifecycleCell) -> None:
        self._by_id.pop(child.id, None)
        if not self._by_id and self._all_stopped is not None and not self._all_stopped.done():
            self._all_stopped.set_result(None)

    def find(self, pids: Sequence[PID]) -> list[LifecycleCell]:
        return [self._by_id[pid.id] for pid in pids if pid.id in self._by_id]

    async def stop(self) -> None:
        """Stop all children, youngest first, and wait for them."""
        for child in reversed(list(self)):
            child.stop_cell()
        while self._by_id:
            self._all_stopped = asyncio.get_running_loop().create_future()
            try:
                await self._all_stopped
            finally:
                self._all_stopped = None

    @property
    def are_awaited(self) -> bool:
        return self._all_stopped is not None

    def __iter__(self) -> Iterator[LifecycleCell]:
        return iter(self._by_id.values())

    def __len__(self) -> int:
        return len(self._by_id)


class Parent(Supervising):
    """The `Supervisor` that a strategy gets for a failed child. Like `Guardian`, it is created for one decision."""

    __slots__ = ("_cell", "_system")

    def __init__(self, cell: LifecycleCell) -> None:
        self._cell = cell
        self._system = cell._system

    @property
    def children(self) -> Sequence[PID]:
        return self._cell.children

    def handle(self, failure: Failure) -> None:
        """Supervise a failed child.

        A strategy decides immediately, because the parent's turn may be waiting for the child. A parent that has its
        own `handle_failure` method decides between its turns.
        """
        cell = self._cell
        try:
            has_own_handler = callable(getattr(cell.actor, "handle_failure", None))
        except Exception:  # noqa: BLE001  from a custom `__getattr__`
            has_own_handler = False
        if not has_own_handler:
            self.decide(cell.props.supervisor or DEFAULT_STRATEGY, failure)
        elif not _is_ending(cell):
            cell.post_system(failure)
        if _is_ending(cell):  # then the parent will never decide, so a child that is still suspended must stop
            stop_undecided([failure.child])

    def decide(self, strategy: SupervisorStrategy, failure: Failure) -> None:
        if not failure.child._status & ENDED:
            apply_strategy(strategy, self, failure.child, failure.reason, failure.message)

    def escalate_failure(self, reason: BaseException, message: object) -> None:
        """Fail with a child's error once no turn is running. Ignored while the parent is stopping or restarting."""
        if not _is_ending(self._cell):
            self._cell.post_system(Escalated(reason, message))

    def _cells_of(self, pids: Sequence[PID]) -> list[LifecycleCell]:
        rare = self._cell._rare
        return rare.children.find(pids) if rare is not None and rare.children else []

    # Strategies may use a supervisor as a dictionary key.

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Parent) and other._cell is self._cell

    def __hash__(self) -> int:
        return hash(self._cell)


def children_of(cell: Cell) -> list[LifecycleCell]:
    """A snapshot of the children's cells, oldest first."""
    return [] if cell._rare is None else list(cell._rare.children or ())


def awaits_children(cell: Cell) -> bool:
    """True while a stop or restart is waiting for the children to stop."""
    rare = cell._rare
    return rare is not None and rare.children is not None and rare.children.are_awaited


def _is_ending(cell: Cell) -> bool:
    """True while this instance of the actor is stopping or restarting."""
    return bool(cell._status & ENDED) or cell._message is RESTARTING or awaits_children(cell)


def stop_undecided(children: Iterable[LifecycleCell]) -> None:
    """Stop the failed children of a stopping parent. It will never decide, and its last turn may wait for them."""
    for child in children:
        if is_undecided(child):
            child.stop_cell()


def is_undecided(cell: Cell) -> bool:
    """True if this actor has failed and its supervisor has not decided yet."""
    rare = cell._rare
    is_decided = rare is not None and (
        any(not isinstance(one, Failure) for one in rare.system or ())  # a `Failure` is about one of its children
        or rare.restart_handle is not None
        or rare.postponed_restart is not None
    )
    return bool(cell._status & SUSPENDED) and not is_decided and not _is_ending(cell)
