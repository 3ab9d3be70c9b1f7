"""Subscriptions of this process's actors, and the actors that are made for handler functions.

An actor and a topic share one `OwnSubscription`, from the first attempt to subscribe until the actor is not subscribed
and no change is under way. Changes of it run one after the other, each with its request to the topic. Otherwise the
topic could receive two changes in another order than this process remembers.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, TypeAlias, TypeGuard

from dbgrains.actor.callback import Callback
from dbgrains.actor.can_wait import Handling, function_behind, handling_of
from dbgrains.actor.cell import Cell
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.errors import ConfigError, NoMemberForKindError, Outcome, RequestTimeoutError
from dbgrains.grains.cell import OWN_KINDS, GrainCell
from dbgrains.pubsub.subscription import TopicSubscription
from dbgrains.sansio.identity import ClusterIdentity, check_name

if TYPE_CHECKING:
    from dbgrains.actor.slices import Slices
    from dbgrains.actor.system import ActorSystem
    from dbgrains.cluster.cluster import Cluster
    from dbgrains.pubsub.rules import TopicGap
    from dbgrains.pubsub.subscription import TopicHandler

LEFT_MIN_S: Final = 0.001
"""Least time that a request gets after it waited for an earlier change."""


@dataclass(slots=True, eq=False)
class OwnSubscription:
    """The subscription of one actor to one topic. Change it within `OwnSubscriptions.change` only."""

    subscription: TopicSubscription | None = None
    """The subscription as the topic knows it: for a moment under the actor's former name, after the process has joined
    again."""

    former_id: str = ""
    """The member id in the actor's former name, until the topic has answered that it knows the new one."""

    position: str = ""
    """The position after which it was subscribed, if the topic keeps its messages."""

    goes_on: bool = False
    """True if the actor was subscribed again where it was. The topic may take that for a new subscription."""

    cell: Cell | None = None
    """The actor that was subscribed, if another one may get its name."""

    on_gap: Callback[TopicGap] | None = None
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    changes: int = 0
    """Changes that are under way or wait."""

    @property
    def has_stopped(self) -> bool:
        return self.cell is not None and self.cell.is_stopped

    def forget(self) -> None:
        self.subscription = self.on_gap = self.cell = None


class OwnSubscriptions:
    """`on_ended` gets topic and local id of an actor that is not subscribed any more, and is not about to be."""

    def __init__(self, system: ActorSystem, on_ended: Callable[[str, str], None]) -> None:
        self._system = system
        self._on_ended = on_ended
        self._actors: dict[str, dict[str, OwnSubscription]] = {}
        """Subscriptions by local id, and then by topic."""

    async def by_topic(self, slices: Slices) -> dict[str, list[TopicSubscription]]:
        """All subscriptions by topic, under the present names of their actors."""
        found: dict[str, list[TopicSubscription]] = {}
        for local_id, topics in list(self._actors.items()):
            if not slices.has_room():
                await slices.room()
            for topic, own in topics.items():
                if own.subscription is not None:
                    subscription = TopicSubscription(self._system.pid_of(local_id), own.subscription.guarantee)
                    found.setdefault(topic, []).append(subscription)
        return found

    def has(self, topic: str, local_id: str) -> bool:
        """True if this actor is subscribed, or about to be."""
        return topic in self._actors.get(local_id, {})

    def has_any(self, local_id: str) -> bool:
        """True if this actor is subscribed to any topic, or about to be."""
        return local_id in self._actors

    def has_stopped(self, topic: str, local_id: str) -> bool:
        """True if the actor that was subscribed has stopped, even if another one has its id now."""
        own = self._actors.get(local_id, {}).get(topic)
        return own is not None and own.has_stopped

    def goes_on(self, topic: str, local_id: str) -> bool:
        """True if this actor must not be given again what it got under its last subscription."""
        own = self._actors.get(local_id, {}).get(topic)
        return own is not None and own.goes_on

    def on_gap(self, topic: str, local_id: str) -> Callback[TopicGap] | None:
        own = self._actors.get(local_id, {}).get(topic)
        return None if own is None else own.on_gap

    @asynccontextmanager
    async def change(self, topic: str, local_id: str, timeout_s: float) -> AsyncIterator[tuple[OwnSubscription, float]]:
        """Wait until it may be changed; what is left of `timeout_s` comes with it. An error undoes what was changed."""
        topics = self._actors.setdefault(local_id, {})
        own = topics.setdefault(topic, OwnSubscription())
        own.changes += 1
        try:
            left_s = await _turn_of(own, f"subscription of {local_id} to topic {topic!r}", timeout_s)
            before = own.subscription, own.on_gap
            try:
                yield own, left_s
            except BaseException:
                own.subscription, own.on_gap = before
                raise
            finally:
                own.turn.release()
        finally:
            own.changes -= 1
            if not own.changes and own.subscription is None:
                del topics[topic]
                if not topics:
                    del self._actors[local_id]
                self._on_ended(topic, local_id)

    def __len__(self) -> int:
        return sum(map(len, self._actors.values()))

    def __repr__(self) -> str:
        return f"OwnSubscriptions({len(self)})"


def plain_actor(system: ActorSystem, local_id: str) -> Cell | None:
    """The actor with this id. None for a grain, whose subscriptions outlast its activation."""
    actor = system.registry.get(local_id)
    return actor if isinstance(actor, Cell) and not isinstance(actor, GrainCell) else None


async def _turn_of(own: OwnSubscription, name: str, timeout_s: float) -> float:
    loop = asyncio.get_running_loop()
    until = loop.time() + timeout_s
    try:
        async with asyncio.timeout_at(until):
            await own.turn.acquire()
    except TimeoutError:
        raise RequestTimeoutError(
            f"{name}: an earlier change of it took longer than {timeout_s:g} s; this one was not begun",
            outcome=Outcome.NOT_STARTED,
        ) from None
    return max(until - loop.time(), LEFT_MIN_S)


_Name: TypeAlias = tuple[str, object]


class HandlerActors:
    """Actors that receive for handler functions: one per topic and handler, from `make` to `end`.

    A handler that is a method of a grain belongs to that activation: its actor is a child, which ends with it, and may
    act for as long as it may.
    """

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._local_ids: dict[_Name, str] = {}
        self._names: dict[str, tuple[_Name, TopicHandler, bool]] = {}
        """Name, handler and whether that is a grain's method, by local id. The handler is kept, so that no other object
        gets its id."""

    def find(self, topic: str, handler: TopicHandler) -> PID | None:
        """The actor of a handler, be it about to stop, or gone; None when it has none."""
        local_id = self._local_ids.get(handler_name(topic, handler))
        return None if local_id is None else self._system.pid_of(local_id)

    def name_of(self, local_id: str) -> _Name | None:
        """The `handler_name` for which an actor was made; None if it was not made here."""
        return self._names[local_id][0] if local_id in self._names else None

    def is_ending(self, pid: PID) -> bool:
        """True if the actor has stopped, or is about to."""
        actor = self._system.registry.get(pid.id)
        return not isinstance(actor, Cell) or actor.will_stop

    def make(self, topic: str, handler: TopicHandler, grain: GrainCell | None) -> PID:
        """An actor for a handler that has none, or one that ends. ConfigError if it is no coroutine function.

        `grain` is the activation that subscribes it.
        """
        parent = self._system.root if grain is None or not _is_method_of(grain, handler) else grain
        props = _props_of(handler)
        if self._system.propagation is not None:
            props = props.with_receive_middleware(self._system.propagation.middleware(_label(handler)))
        pid = parent.spawn_prefix(props, "topic-handler-")
        name = handler_name(topic, handler)
        if name in self._local_ids:
            del self._names[self._local_ids[name]]
        self._local_ids[name] = pid.id
        self._names[pid.id] = name, handler, parent is grain
        return pid

    def end(self, local_id: str) -> None:
        """Stop an actor after what it has already. Does nothing to actors that were not made here."""
        if local_id not in self._names:
            return
        name, _, _ = self._names.pop(local_id)
        del self._local_ids[name]
        pid = self._system.pid_of(local_id)
        if not self.is_ending(pid):
            self._system.root.poison(pid)

    def topics_of_functions(self) -> list[str]:
        """The topics with a handler that belongs to no grain."""
        return sorted({topic for (topic, _), _, is_of_grain in self._names.values() if not is_of_grain})

    def __repr__(self) -> str:
        return f"HandlerActors({len(self._names)})"


def _is_method_of(grain: GrainCell, handler: TopicHandler) -> bool:
    owner = getattr(handler, "__self__", None)
    actor = grain.actor
    return owner is not None and (owner is actor or owner is getattr(actor, "grain", None))


def handler_name(topic: str, handler: TopicHandler) -> _Name:
    """A handler is the same if it is the same object, whatever it says of being equal to others.

    But a method is another object each time it is named, and equal if it is the same method of the same object.
    """
    return topic, handler if inspect.ismethod(handler) else id(handler)


def _props_of(handler: TopicHandler) -> Props:
    """A handler that raises goes on with the next message: it has no state that a restart could mend."""
    name = _label(handler)
    try:
        handling = handling_of(handler)
    except TypeError as error:
        raise ConfigError(f"topic handler {name}: {error}") from None
    if handling is Handling.PLAIN or function_behind(handler) is None:
        raise ConfigError(
            f"topic handler {name} is no coroutine function; write it as `async def` with one parameter, the context"
        )
    return replace(Props.from_function(handler, messages_only=True), _always_resumes=True)


def _label(handler: TopicHandler) -> str:
    return getattr(handler, "__qualname__", None) or repr(handler)


def is_handler(given: object) -> bool:
    """True if the object is meant as a handler: a function of some kind, and nothing that has a place of its own."""
    return callable(given) and _named_by(given) is None


def subscriber_of(given: object, cluster: Cluster) -> PID | ClusterIdentity:
    """The subscriber that `given` names, with its member if that is known. ConfigError if it names none."""
    named = _named_by(given)
    if isinstance(named, ClusterIdentity):
        check_name("kind", named.kind)
        check_name("identity", named.identity)
        return named
    if named is None:
        raise ConfigError(
            f"subscriber: got {given!r:.80}; expected a coroutine function, a PID, a ClusterIdentity or a reference to "
            "a grain"
        )
    if cluster.system.registry.is_local(named):
        return cluster.system.pid_of(named.id)
    if not named.member_id:
        for member in cluster.member_list.members:
            if member.address == named.address:
                return PID(named.address, named.id, member.id)
    return named


def is_own(subscriber: PID | ClusterIdentity, cluster: Cluster) -> TypeGuard[PID]:
    return isinstance(subscriber, PID) and cluster.system.registry.is_local(subscriber)


def check_reachable(subscriber: PID | ClusterIdentity, cluster: Cluster) -> None:
    """ConfigError for an actor of which no member is known."""
    if isinstance(subscriber, PID) and not subscriber.member_id and not is_own(subscriber, cluster):
        raise ConfigError(
            f"subscriber: got {subscriber}, and no member of cluster {cluster.name!r} has that address "
            f"({cluster.member_list.describe()})"
        )


async def wait_for_host(subscriber: PID | ClusterIdentity, cluster: Cluster, timeout_s: float) -> float:
    """Wait until a member hosts the kind of a grain, and return what is left of the time.

    A call waits for such a member, too: it may still be starting. NoMemberForKindError when none comes in time, or none
    can come. While no member hosts any grains, nothing is known of kinds, and each one is accepted.
    """
    if isinstance(subscriber, PID) or (not cluster.is_client and subscriber.kind in cluster.kinds):
        return timeout_s
    loop, members = asyncio.get_running_loop(), cluster.member_list
    until = loop.time() + timeout_s
    while not members.select(subscriber.kind) and any(
        not kind.startswith(OWN_KINDS) for member in members.members for kind in member.kinds
    ):
        changed = members.on_next_change()
        if cluster.provider is not None:
            await asyncio.wait((changed,), timeout=until - loop.time())
        if not changed.done():
            changed.cancel()
            raise NoMemberForKindError(
                f"subscriber: no member hosts the kind {subscriber.kind!r} of {subscriber!r} "
                f"({members.describe()}){members.guess(subscriber)}"
            )
    return max(until - loop.time(), LEFT_MIN_S)


def _named_by(given: object) -> PID | ClusterIdentity | None:
    if isinstance(given, PID | ClusterIdentity):
        return given
    identity = getattr(given, "cluster_identity", None)  # mocks have everything, so look at what it is
    return identity if isinstance(identity, ClusterIdentity) else None
