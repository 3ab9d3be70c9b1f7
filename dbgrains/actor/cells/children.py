"""The `Children` of one actor, and the supervisors: that actor (`Parent`), or a `Guardian` for top-level actors."""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from random import Random
from types import CoroutineType

from dbgrains.actor.cells.status import ENDED, SUSPENDED
from dbgrains.actor.messages import RESTARTING, STARTED
from dbgrains.actor.pid import PID
from dbgrains.actor.supervision import DEFAULT_STRATEGY, ChildStats, Escalated, Resume, Supervisor, SupervisorStrategy
from dbgrains.errors.failure_text import repr_of
from dbgrains.logs.logger import get_logger
lazy from dbgrains.actor.cells.cell import Cell
lazy from dbgrains.actor.cells.lifecycle import LifecycleCell
lazy from dbgrains.actor.system import ActorSystem

_log = get_logger(__name__)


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


@dataclass(frozen=True, slots=True)
class Failure:
    """System message to a parent that has its own `handle_failure`: `child` has failed on `message`."""

    child: "LifecycleCell"
    reason: BaseException
    message: object


class Supervising:
    """The shared implementation of `Supervisor`. Subclasses resolve PIDs to cells."""

    __slots__ = ()

    _system: ActorSystem

    def _cells_of(self, pids: Sequence[PID]) -> list[LifecycleCell]:
        raise NotImplementedError

    def now(self) -> float:
        return self._system.clock.now()

    @property
    def random(self) -> Random:
        return self._system.random

    def resume_children(self, *children: PID) -> None:
        for cell in self._cells_of(children):
            cell.post_system(Resume())

    def restart_children(self, reason: BaseException, *children: PID, after_s: float = 0.0) -> None:
        for cell in self._cells_of(children):
            cell.restart(reason, after_s)

    def stop_children(self, *children: PID) -> None:
        for cell in self._cells_of(children):
            cell.stop_cell()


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


class Guardian(Supervising):
    """The supervisor of top-level actors. Actors with the same strategy object count as siblings."""

    def __init__(self, cell: LifecycleCell) -> None:
        self._system = cell._system
        self._strategy: SupervisorStrategy = cell.props.guardian or DEFAULT_STRATEGY
        self._failed_cell = cell

    def handle(self, cell: LifecycleCell, reason: BaseException, message: object) -> None:
        apply_strategy(self._strategy, self, cell, reason, message)

    def _cells(self) -> list[LifecycleCell]:
        strategy = self._failed_cell.props.guardian
        if strategy is None:
            return [self._failed_cell]
        siblings: list[LifecycleCell] = [cell for cell in self._system.root_cells() if cell.props.guardian is strategy]
        return siblings if self._failed_cell in siblings else [self._failed_cell, *siblings]

    @property
    def children(self) -> Sequence[PID]:
        return [cell.self for cell in self._cells()]

    def escalate_failure(self, reason: BaseException, message: object) -> None:
        _log.error("failure escalated beyond the root: the actor is stopped", actor=self._failed_cell.describe())
        self._failed_cell.stop_cell()

    def _cells_of(self, pids: Sequence[PID]) -> list[LifecycleCell]:
        ids = {pid.id for pid in pids}
        return [cell for cell in self._cells() if cell.id in ids]


def apply_strategy(
    strategy: SupervisorStrategy, supervisor: Supervisor, child: LifecycleCell, reason: BaseException, message: object
) -> None:
    """Let `strategy` decide what happens to `child`. If the strategy raises, the child is stopped."""
    rare = child._rare_state()
    if rare.stats is None:
        rare.stats = ChildStats()
    rare.stats.failed_starts = rare.stats.failed_starts + 1 if message is STARTED else 0
    try:
        response: object = strategy.handle_failure(supervisor, child.self, rare.stats, reason, message)  # type: ignore[func-returns-value]
        if response is not None:
            if isinstance(response, CoroutineType):
                response.close()
            raise TypeError(
                f"handle_failure returned {type(response).__name__}, which is ignored; expected a plain def that "
                "calls the methods of its supervisor"
            )
    except Exception as error:  # noqa: BLE001 - without a decision, the child would stay suspended forever
        _log.error("supervisor strategy failed: the actor is stopped", actor=child.describe(), error=repr_of(error))
        child.stop_cell()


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
        any(not isinstance(queued, Failure) for queued in rare.system or ())  # a `Failure` is about a child
        or rare.restart_handle is not None
        or rare.postponed_restart is not None
    )
    return bool(cell._status & SUSPENDED) and not is_decided and not _is_ending(cell)
