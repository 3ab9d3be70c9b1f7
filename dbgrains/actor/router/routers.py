"""Routers: one PID for many actors, the routees.

    workers = root.spawn(pool(Props.from_producer(Worker), 8, RoundRobin()))
    nearest = root.spawn(group([a, b, c], ConsistentHash(key=lambda message: message.user)))

A group routes to existing actors. A pool spawns its routees as its own children.

The actors in this module maintain the list of routees, and watch them so that stopped routees are removed.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from dbgrains.actor.cells.actor_cell import start_cell
from dbgrains.actor.mailbox import Mailbox
from dbgrains.actor.messages import Restarting, Started, Stopped, Stopping, Terminated
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, ReplyTo, Sender
from dbgrains.actor.props import Props, SpawnCall
from dbgrains.actor.router.cell import CatchUp, RetirePool, RouterCell, RouterManagement
from dbgrains.actor.router.strategies import Routees, Strategy
from dbgrains.config import check_count
from dbgrains.errors import ConfigError, MessageError
lazy from dbgrains.actor.context import Context


@dataclass(frozen=True, slots=True)
class AddRoutee(RouterManagement):
    """Add `pid` to the routees. A pool does not become its parent. The response is a `RouteeList`."""

    pid: PID


@dataclass(frozen=True, slots=True)
class RemoveRoutee(RouterManagement):
    """Remove `pid` from the routees. The response is a `RouteeList`.

    A pool's child is stopped after it has handled its queued messages.
    """

    pid: PID


@dataclass(frozen=True, slots=True)
class GetRoutees(RouterManagement):
    """Request a `RouteeList`."""


@dataclass(frozen=True, slots=True)
class BroadcastMessage(RouterManagement):
    """Send `message` to every routee, regardless of the strategy."""

    message: object


@dataclass(frozen=True, slots=True)
class RouteeList:
    """The routees of a router, in the order in which they were added."""

    pids: tuple[PID, ...]


def group(routees: Iterable[PID], strategy: Strategy) -> Props:
    """Return Props for a router over existing actors. Stopping the router does not stop them.

    A remote routee gets a new PID when its process rejoins the cluster. Replace it with `RemoveRoutee` and `AddRoutee`.
    """
    pids = tuple(routees)
    return _props(lambda cell: GroupActor(cell, pids), strategy, owns_routees=False)


def pool(props: Props, size: int, strategy: Strategy) -> Props:
    """Return Props for a router that spawns `size` actors from `props`.

    The router supervises them: call `.with_supervisor(...)` on the result to set the strategy. A stopped routee is not
    replaced. After a PoisonPill the routees finish their queued messages; after a stop they do not.
    """
    check_count("pool size", size)
    return _props(lambda cell: PoolActor(cell, props, size), strategy, owns_routees=True)


def _props(actor_for: Callable[[RouterCell], GroupActor], strategy: Strategy, *, owns_routees: bool) -> Props:
    """Return the Props of a router, whose own actor is created by `actor_for(cell)`."""

    def spawn_router(call: SpawnCall) -> PID:
        if call.props.mailbox is not Mailbox:  # the application has replaced the unbounded mailbox that is set below
            raise ConfigError(
                f"router {call.id}: its Props have a mailbox, but only routees queue messages. Call `with_mailbox` on "
                "the Props of the routees"
            )
        return start_cell(RouterCell(call, strategy, owns_routees=owns_routees), call.parent)

    # The default mailbox is set explicitly, because only Props with a mailbox get requests through `post_user_waiting`.
    # The router needs that to apply its routees' backpressure.
    return Props.from_producer(actor_for).with_mailbox(Mailbox).with_spawner(spawn_router)


class GroupActor:
    """The actor of a group, which maintains the list of routees."""

    __slots__ = ("_added_again", "_initial", "cell")

    def __init__(self, cell: RouterCell, initial: tuple[PID, ...]) -> None:
        self.cell = cell
        self._initial = initial
        self._added_again: set[PID] = set()
        """Remote routees that were added twice. Their next `Terminated` may be for an earlier actor of that name."""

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
            case GetRoutees() | CatchUp():  # the sender of `CatchUp` only waits for earlier messages to be handled
                return self.listed()
            case BroadcastMessage(message):
                self._route(cell.broadcast, message)
            case Terminated(pid) if context.message is not cell.terminated_to_route:
                if pid in self._added_again:
                    self._added_again.remove(pid)
                    # This may be about an earlier remote actor of the same name. Watch again to find out: if the
                    # current one has stopped too, another `Terminated` follows.
                    context.watch(pid)
                else:
                    cell.remove_routee(pid)
            case Stopping() | Stopped():
                cell.routees = Routees()
            case Restarting():
                pass
            case message:  # posted before the router had started
                self._route(cell.route, message)
        return None

    def _route(self, post: Callable[[object, Sender, Headers, float | None], None], message: object) -> None:
        """Route a message during a turn. An unserializable message becomes a dead letter, not a failure."""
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
        """The routees to start with. A restart keeps the previous ones."""
        return self.cell.routees.pids or self._initial


class PoolActor(GroupActor):
    """The actor of a pool, which also spawns and stops the routees."""

    __slots__ = ("_props", "_size")

    def __init__(self, cell: RouterCell, props: Props, size: int) -> None:
        super().__init__(cell, ())
        self._props = props
        self._size = size

    def receive(self, context: Context) -> object:
        if isinstance(context.message, RetirePool):
            self._retire(context)
            return None
        response = super().receive(context)
        match context.message:
            case RemoveRoutee(pid) if context.system.registry.is_local(pid):
                if any(child.id == pid.id for child in context.children):
                    context.poison(pid)
            case Started() | Terminated() if self.cell.is_retiring:
                self._stop_when_alone(context)
        return response

    def first_routees(self, context: Context) -> Iterable[PID]:
        self.cell.routees = Routees()  # a restart has stopped the earlier ones
        return [] if self.cell.is_retiring else [context.spawn(self._props) for _ in range(self._size)]

    def _retire(self, context: Context) -> None:
        self.cell.is_retiring = True
        self.cell.routees = Routees()
        for child in context.children:
            context.watch(child)  # including removed routees that are still running
            context.poison(child)
        self._stop_when_alone(context)

    def _stop_when_alone(self, context: Context) -> None:
        if not context.children:
            context.stop(context.self)
