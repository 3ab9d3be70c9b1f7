"""Actors behind a fence whose lease a test expires and renews."""

from collections.abc import Callable
from typing import Any

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.context import Context
from dbgrains.actor.fence import Fence
from dbgrains.actor.props import Props
from dbgrains.actor.system import ActorSystem


class Lease:
    """A fence with a clock that only moves when told to."""

    def __init__(self, until: float = 10.0) -> None:
        self.time = 0.0
        self.fence = Fence(lambda: self.time, until)

    def run_out(self) -> None:
        """End the permission as after a pause of the process: the time has passed, and `shut` was not called."""
        self.time = self.fence.valid_until

    def renew(self) -> None:
        self.fence.extend(self.time + 10.0)


def fenced(system: ActorSystem, receive: Callable[[Context], Any], fence: Fence) -> ActorCell:
    """Return a started cell guarded by `fence`, hosted as a higher layer would host it."""
    cell = ActorCell(system, Props.from_function(receive), system.registry.next_id(), fence=fence)
    system.registry.add(cell.id, cell)
    cell.start()
    return cell
