"""Routers: one PID for many actors, the routees.

    workers = root.spawn(pool(Props.from_producer(Worker), 8, RoundRobin()))
    nearest = root.spawn(group([a, b, c], ConsistentHash(key=lambda message: message.user)))

A group routes to actors that exist already. A pool spawns its own, as children of the router.

The actors in this module keep the list of routees, and watch them so that a stopped routee is removed. A strategy
(`routing`) chooses the routee for a message. `router_cell` passes the message on, without a turn of the router.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dbgrains.actor.actor_cell import start_cell
from dbgrains.actor.mailbox import Mailbox
from dbgrains.actor.messages import Restarting, Started, Stopped, Stopping, Terminated
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, ReplyTo, Sender
from dbgrains.actor.props import Props, SpawnCall
from dbgrains.actor.router.cell import CatchUp, RetirePool, RouterCell, RouterManagement
from dbgrains.actor.router.strategies import Routees, Strategy
from dbgrains.config import check_count
from dbgrains.errors import ConfigError, MessageError

if TYPE_CHECKING:
    from dbgrains.actor.context import Context


@dataclass(frozen=True, slots=True)
class AddRoutee(RouterManagement):
    """Add `pid` to the routees. A pool does not become its parent. Answered with a RouteeList."""

    pid: PID


@dataclass(frozen=True, slots=True)
class RemoveRoutee(RouterManagement):
    """Remove `pid` from the routees. Answered with a RouteeList.

    A child of a pool is stopped after it has handled its waiting messages.
    """

    pid: PID


@dataclass(frozen=True, slots=True)
class GetRoutees(RouterManagement):
    """Ask for the routees. Answered with a RouteeList."""


@dataclass(frozen=True, slots=True)
class BroadcastMessage(RouterManagement):
    """Send `message` to every routee, whatever the strategy is."""

    message: object


@dataclass(frozen=True, slots=True)
class RouteeList:
    """Routees of a router, in the order in which they were added."""

    pids: tuple[PID, ...]


def group(routees: Iterable[PID], strategy: Strategy) -> Props:
    """Return Props of a router for existing actors. The router watches them, and does not stop them when it stops."""
    pids = tuple(routees)
    return _props(lambda cell: GroupActor(cell, pids), strategy, owns_routees=False)


def pool(props: Props, size: int, strategy: Strategy) -> Props:
    """Return Props of a router that spawns `size` actors of `props`.

    The router is their supervisor: `.with_supervisor(...)` on the result chooses the strategy for failures. A routee
    that has stopped is not replaced. After a PoisonPill the routees finish their waiting messages; a stop ends them at
    once.
    """
    check_count("pool size", size)
    return _props(lambda cell: PoolActor(cell, props, size), strategy, owns_routees=True)


def _props(actor_for: Callable[[Any], GroupActor], strategy: Strategy, *, owns_routees: bool) -> Props:
    def spawn_router(call: SpawnCall) -> PID:
        if call.props.mailbox is not Mailbox:
            raise ConfigError(
                f"router {call.id}: its Props have a mailbox, but messages wait at the routees. Call `with_mailbox` on "
                "the Props of the routees"
            )
        return start_cell(RouterCell(call, strategy, owns_routees=owns_routees), call.parent)

    # A request waits for room only if the Props have a mailbox. Here it waits for room at the routee.
    return Props.from_producer(lambda cell: actor_for(cell)).with_mailbox(Mailbox).with_spawner(spawn_router)


class GroupActor:
    """Actor of a group: keeps the list of routees, and removes routees that have stopped."""

    __slots__ = ("_added_again", "_initial", "cell")

    def __init__(self, cell: RouterCell, initial: tuple[PID, ...]) -> None:
        self.cell = cell
        self._initial = initial
        self._added_again: set[PID] = set()
        """Remote routees that were added while they were listed: their next end may be that of an older actor."""

    def receive(self, context: Context) -> object:
        cell = self.cell
        match context.message:
            case Started():
                for pid in self.first_routees(context):
                    cell.add_routee(pid)
                    context.watch(pid)
            case AddRoutee(pid):
                if pid in cell.routees.pids and not context.system.registry.is_local(pid):
                    self._added_again.add(pid)
                cell.add_routee(pid)
                context.watch(pid)
                return self.listed()
            case RemoveRoutee(pid):
                cell.remove_routee(pid)
                context.unwatch(pid)
                self._added_again.discard(pid)
                return self.listed()
            case GetRoutees() | CatchUp():
                return self.listed()
            case BroadcastMessage(message):
                self._pass_on(cell.broadcast, message)
            case Terminated(pid) if context.message is not cell.posted_end:
                if pid in self._added_again:
                    self._added_again.remove(pid)
                    context.watch(pid)  # ends at once if nobody has that name
                else:
                    cell.remove_routee(pid)
            case Stopping() | Stopped():
                cell.routees = Routees()
            case Restarting():
                pass
            case message:  # posted before the router had started
                self._pass_on(cell.route, message)
        return None

    def _pass_on(self, post: Callable[[object, Sender, Headers, float | None], None], message: object) -> None:
        """Post a message in a turn. One that can't travel is a dead letter: that is no failure of the router."""
        cell = self.cell
        sender, headers = cell.kept_sender, cell.headers
        deadline = sender.waits_until if isinstance(sender, ReplyTo) and not sender.abandoned else None
        try:
            post(message, sender, headers, deadline)
        except MessageError as error:
            cell.system.dead_letters.add(cell.self, message, sender, headers, error)

    def listed(self) -> RouteeList:
        return RouteeList(self.cell.routees.pids)

    def first_routees(self, context: Context) -> Iterable[PID]:
        """Routees at the start. After a restart these are the routees from before."""
        return self.cell.routees.pids or self._initial


class PoolActor(GroupActor):
    """Actor of a pool: also spawns the routees, and stops them."""

    __slots__ = ("_props", "_size")

    def __init__(self, cell: RouterCell, props: Props, size: int) -> None:
        super().__init__(cell, ())
        self._props = props
        self._size = size

    def receive(self, context: Context) -> object:
        if isinstance(context.message, RetirePool):
            self._retire(context)
            return None
        answer = super().receive(context)
        match context.message:
            case RemoveRoutee(pid) if context.system.registry.is_local(pid):
                if any(child.id == pid.id for child in context.children):
                    context.poison(pid)
            case Started() | Terminated() if self.cell.is_retiring:
                self._stop_when_alone(context)
        return answer

    def first_routees(self, context: Context) -> Iterable[PID]:
        self.cell.routees = Routees()  # a restart has stopped the earlier ones
        return [] if self.cell.is_retiring else [context.spawn(self._props) for _ in range(self._size)]

    def _retire(self, context: Context) -> None:
        self.cell.is_retiring = True
        self.cell.routees = Routees()
        for child in context.children:
            context.watch(child)  # also one that was removed, and has not ended yet
            context.poison(child)
        self._stop_when_alone(context)

    def _stop_when_alone(self, context: Context) -> None:
        if not context.children:
            context.stop(context.self)
