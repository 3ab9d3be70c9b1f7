"""Idle actors need one object, and no timer or Task."""

import sys

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.context import Context
from dbgrains.actor.props import Props
from dbgrains.actor.system import ActorSystem


class Counter:
    __slots__ = ("count",)

    def __init__(self) -> None:
        self.count = 0

    def receive(self, context: Context) -> object:
        self.count += 1
        return self.count


async def test_idle_cell_is_small(system: ActorSystem) -> None:
    pid = system.root.spawn(Props.from_producer(Counter))
    for count in range(2, 5):
        assert await system.root.request_async(pid, "hello") == count
    cell = system.registry.get(pid.id)
    assert isinstance(cell, ActorCell)

    assert sys.getsizeof(cell) <= 160
    assert not hasattr(cell, "__dict__")
    assert (cell.box, cell._rare, cell._message, cell._sender, cell._headers) == (None,) * 5
