"""Helpers for tests of plain actors."""

from collections.abc import Awaitable, Callable
from typing import Any

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.context import Context
from dbgrains.actor.pid import PID
from dbgrains.actor.system import ActorSystem
from dbgrains.testing import virtual_clock
from dbgrains.testing.virtual_clock import VirtualClock


class Diary:
    """Lines that several actors write, in the order in which things happened."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def __call__(self, line: str) -> None:
        self.lines.append(line)

    def __contains__(self, line: str) -> bool:
        return line in self.lines

    def of(self, name: str) -> list[str]:
        """Return what `name` recorded, without the name."""
        return [line.removeprefix(f"{name} ") for line in self.lines if line.startswith(f"{name} ")]


def in_virtual_time(scenario: Callable[[ActorSystem], Awaitable[None]]) -> None:
    """Run the scenario on a new actor system, in virtual time."""

    async def run() -> None:
        system = ActorSystem("test", clock=VirtualClock())
        await scenario(system)
        await system.shutdown()

    virtual_clock.run(run())


def name_of(message: Any) -> str:
    """Return the class name of a lifecycle message, or a string unchanged."""
    return message if isinstance(message, str) else type(message).__name__


def cell_of(system: ActorSystem, pid: PID) -> ActorCell:
    """The cell behind a live actor's PID."""
    cell = system.registry.get(pid.id)
    assert isinstance(cell, ActorCell)
    return cell


async def echo(context: Context) -> object:
    """Respond with the message."""
    return context.message
