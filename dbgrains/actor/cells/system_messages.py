"""Queues and handles an actor's system messages, such as Stop and Restart. They run ahead of all its other work."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, cast

from dbgrains.actor.cells.children import is_undecided
from dbgrains.actor.cells.status import BUSY, ENDED, SYSTEM, Phase
from dbgrains.actor.messages import Stop
from dbgrains.actor.supervision import Escalated, Failure, Restart, Resume, SupervisorStrategy
from dbgrains.logs.logger import get_logger

if TYPE_CHECKING:
    from dbgrains.actor.cells.lifecycle import LifecycleCell

_log = get_logger(__name__)


def queue_system_message(cell: LifecycleCell, message: object) -> None:
    rare = cell._rare_state()
    if rare.system is None:
        rare.system = deque()
    rare.system.append(message)
    cell._status |= SYSTEM
    if not cell._status & BUSY:
        cell._schedule()


async def run_system_messages(cell: LifecycleCell) -> None:
    """Handle the queued system messages in order, including those that arrive while one of them waits."""
    rare = cell._rare
    assert rare is not None
    while rare.system:
        message = rare.system.popleft()
        if isinstance(message, Stop):
            # A grain may postpone its stop to finish queued calls. It then posts another Stop.
            if cell._phase is not Phase.ACTIVE or not cell._defers_stop():
                await cell._stop()
        elif isinstance(message, Restart):
            await cell._restart(message.reason)
        elif isinstance(message, Resume):
            _resume(cell)
        elif isinstance(message, Failure):  # of a child, for this actor's own `handle_failure`
            cell._supervisor.decide(cast("SupervisorStrategy", cell.actor), message)
        elif isinstance(message, Escalated):  # a child's failure now counts as this actor's
            if not cell._status & ENDED:
                cell._suspend()
                cell._on_failure(message.reason, message.message)
        else:
            _log.warning("unknown system message", actor=cell.describe(), message=type(message).__name__)
    rare.system = None
    cell._status &= ~SYSTEM  # no system message is queued any more


def _resume(cell: LifecycleCell) -> None:
    """Continue with the same instance after a failure, as the supervisor has decided."""
    if cell._status & ENDED:
        return
    if cell._actor is None:  # the constructor failed, so there is nothing to resume
        cell.restart(RuntimeError("resumed before it was created"))
        return
    cell._enter(Phase.ACTIVE)
    if cell._rare is not None and cell._rare.children:
        # A child whose failure was escalated to this actor is still suspended, and resumes with it. A child whose
        # `Failure` is still queued here will get a decision of its own.
        awaiting_decision = {one.child for one in cell._rare.system or () if isinstance(one, Failure)}
        for child in cell._rare.children:
            if is_undecided(child) and child not in awaiting_decision:
                child.post_system(Resume())
