"""The subscriptions of this process's actors, and the actors that are spawned for handler functions.

An `OwnSubscription` exists from the first attempt to subscribe until the actor is unsubscribed. `subscription_client`
makes the changes.
"""

import asyncio
import inspect
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TypeGuard, get_origin

from dbgrains.actor.callback import Callback
from dbgrains.actor.cells.cell import Cell
from dbgrains.actor.middleware import restore_context
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.core.activation.activation import GrainCell
from dbgrains.core.grains.identity import identity_text
from dbgrains.errors import ConfigError, NoMemberForKindError
from dbgrains.model.identity import ClusterIdentity, check_name, is_system_kind
from dbgrains.pubsub.rules import TopicGap
from dbgrains.pubsub.subscription import TopicSubscription
from dbgrains.util.can_wait import Handling, function_behind, handling_of
from dbgrains.util.introspection import type_hints
lazy from dbgrains.actor.scheduler.budget import Slices
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.pubsub.subscription import TopicHandler


@dataclass(slots=True, eq=False)
class OwnSubscription:
    """The subscription of one actor to one topic. Change it only within `OwnSubscriptions.edit`."""

    subscription: TopicSubscription | None = None
    """The topic's view of it. Briefly that has the actor's former PID, after the process has rejoined."""

    former_id: str = ""
    """The member id in the actor's former PID, until the topic has confirmed the new one."""

    position: str = ""
    """For a persistent topic: the position after which it was subscribed."""

    resumes: bool = False
    """True if the actor was resubscribed at its position. The topic may treat that as a new subscription."""

    cell: Cell | None = None
    """The actor that was subscribed, if another one may get its name."""

    on_gap: Callback[TopicGap] | None = None

    @property
    def has_stopped(self) -> bool:
        return self.cell is not None and self.cell.is_stopped

    def forget(self) -> None:
        self.subscription = self.on_gap = self.cell = None


class OwnSubscriptions:
    """`on_ended` gets the topic and the local id of an actor that is no longer subscribed."""

    def __init__(self, system: ActorSystem, on_ended: Callable[[str, str], None]) -> None:
        self._system = system
        self._on_ended = on_ended
        self._actors: dict[str, dict[str, OwnSubscription]] = {}
        """Subscriptions by local id, and then by topic."""
        self.muted: set[tuple[str, str]] = set()
        """Topic and local id of the functions whose `unsubscribe` has failed. The topic may still deliver to them, so
        their inboxes discard the messages, until a refresh has removed the subscription."""

    async def by_topic(self, slices: Slices) -> dict[str, list[TopicSubscription]]:
        """All subscriptions by topic, under the current PIDs of their actors."""
        found: dict[str, list[TopicSubscription]] = {}
        for local_id, topics in list(self._actors.items()):
            if not slices.has_capacity():
                await slices.wait_for_capacity()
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

    def resumes(self, topic: str, local_id: str) -> bool:
        """True if this actor must not get the messages of its previous subscription a second time."""
        own = self._actors.get(local_id, {}).get(topic)
        return own is not None and own.resumes

    def on_gap(self, topic: str, local_id: str) -> Callback[TopicGap] | None:
        own = self._actors.get(local_id, {}).get(topic)
        return None if own is None else own.on_gap

    @contextmanager
    def edit(self, topic: str, local_id: str) -> Iterator[OwnSubscription]:
        """Change a subscription, with its `Ticket` held. An error rolls the change back."""
        own = self._actors.setdefault(local_id, {}).setdefault(topic, OwnSubscription())
        before = own.subscription, own.on_gap
        try:
            yield own
        except BaseException:
            own.subscription, own.on_gap = before
            raise
        finally:
            if own.subscription is None and self.has(topic, local_id):
                topics = self._actors[local_id]
                del topics[topic]
                if not topics:
                    del self._actors[local_id]
                self.muted.discard((topic, local_id))
                self._on_ended(topic, local_id)

    def __len__(self) -> int:
        return sum(map(len, self._actors.values()))


def plain_actor(system: ActorSystem, local_id: str) -> Cell | None:
    """The actor with this id. None for a grain, whose subscriptions outlast its activation."""
    actor = system.registry.get(local_id)
    return actor if isinstance(actor, Cell) and not isinstance(actor, GrainCell) else None


type _Name = tuple[str, Hashable]


class HandlerActors:
    """The actors that run handler functions: one per topic and handler, from `spawn` to `stop`.

    If the handler is a method of a grain, its actor is a child of that activation, and shares its lifetime and lease.
    """

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._local_ids: dict[_Name, str] = {}
        self._names: dict[str, tuple[_Name, TopicHandler, bool]] = {}
        """Name, handler and whether that is a grain's method, by local id. Holding the handler prevents the reuse of
        its `id`."""

    def find(self, topic: str, handler: TopicHandler) -> PID | None:
        """The actor of a handler, even if it has stopped."""
        local_id = self._local_ids.get((topic, handler_key(handler)))
        return None if local_id is None else self._system.pid_of(local_id)

    def key_of(self, topic: str, local_id: str) -> Hashable:
        """The `handler_key` for which an actor was spawned, if that was for this topic. Otherwise its id."""
        if local_id not in self._names:
            return local_id
        (spawned_for, key), _, _ = self._names[local_id]
        return key if spawned_for == topic else local_id

    def has(self, local_id: str) -> bool:
        """True if this actor was spawned for a handler."""
        return local_id in self._names

    def is_stopping(self, pid: PID) -> bool:
        """True if the actor has stopped, or is about to."""
        actor = self._system.registry.get(pid.id)
        return not isinstance(actor, Cell) or actor.will_stop

    def spawn(self, topic: str, handler: TopicHandler, grain: GrainCell | None) -> PID:
        """Spawn an actor for a handler, replacing a stopped one. `grain` is the activation that subscribes it."""
        parent = self._system.root if grain is None or not _is_method_of(grain, handler) else grain
        props = _props_of(handler)
        if self._system.propagation is not None:
            props = props.with_receive_middleware(restore_context(self._system.propagation, _label(handler)))
        pid = parent.spawn_prefix(props, "topic-handler-")
        name = topic, handler_key(handler)
        if name in self._local_ids:
            del self._names[self._local_ids[name]]
        self._local_ids[name] = pid.id
        self._names[pid.id] = name, handler, parent is grain
        return pid

    def stop(self, local_id: str) -> None:
        """Stop an actor after its queued messages. Ignores actors that were not spawned here."""
        if local_id not in self._names:
            return
        name, _, _ = self._names.pop(local_id)
        del self._local_ids[name]
        pid = self._system.pid_of(local_id)
        if not self.is_stopping(pid):
            self._system.root.poison(pid)

    def topics_of_functions(self) -> list[str]:
        """The topics with a handler that belongs to no grain."""
        return sorted({topic for (topic, _), _, is_of_grain in self._names.values() if not is_of_grain})


def _is_method_of(grain: GrainCell, handler: TopicHandler) -> bool:
    owner = getattr(handler, "__self__", None)
    actor = grain.actor
    return owner is not None and (owner is actor or owner is getattr(actor, "grain", None))


def handler_key(handler: TopicHandler) -> Hashable:
    """Handlers are compared by identity. Bound methods are compared by equality, because each access creates one."""
    return handler if inspect.ismethod(handler) else id(handler)


def _props_of(handler: TopicHandler) -> Props:
    """After an error the handler continues with the next message: it has no state that a restart would reset."""
    name = _label(handler)
    try:
        handling = handling_of(handler)
    except TypeError as error:
        raise ConfigError(f"topic handler {name}: {error}") from None
    if handling is Handling.PLAIN or function_behind(handler) is None:
        raise ConfigError(
            f"topic handler {name} is not a coroutine function; write it as `async def` with one parameter, the context"
        )
    return replace(Props.from_function(handler, messages_only=True), _always_resumes=True)


def annotated_message_type(handler: TopicHandler) -> type | None:
    """The annotation of a handler's parameter, if it is a class of data. The handler gets a context instead."""
    try:
        parameter = next(iter(inspect.signature(handler).parameters))
        annotation = type_hints(handler, include_extras=False).get(parameter)
    except Exception:  # noqa: BLE001 - annotations need not be resolvable
        return None
    cls = get_origin(annotation) or annotation
    if not isinstance(cls, type) or "message" in dir(cls) or "message" in getattr(cls, "__dataclass_fields__", ()):
        return None
    has_fields = any(hasattr(cls, mark) for mark in ("__dataclass_fields__", "__struct_fields__", "model_fields"))
    return cls if has_fields or cls in (str, bytes, int, float, list, dict) else None


def _label(handler: TopicHandler) -> str:
    return getattr(handler, "__qualname__", None) or repr(handler)


def is_handler(given: object) -> bool:
    """True for a callable that is neither a PID nor a reference to a grain."""
    return callable(given) and _named_by(given) is None


def subscriber_of(given: object, cluster: CoreCluster) -> PID | ClusterIdentity:
    """The subscriber that `given` names, with its member if that is known. ConfigError if it names none."""
    named = _named_by(given)
    if isinstance(named, ClusterIdentity):
        return ClusterIdentity(check_name("kind", named.kind), check_name("identity", identity_text(named.identity)))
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


def is_own(subscriber: PID | ClusterIdentity, cluster: CoreCluster) -> TypeGuard[PID]:
    return isinstance(subscriber, PID) and cluster.system.registry.is_local(subscriber)


def check_reachable(subscriber: PID | ClusterIdentity, cluster: CoreCluster) -> None:
    """ConfigError for an actor of which no member is known."""
    if isinstance(subscriber, PID) and not subscriber.member_id and not is_own(subscriber, cluster):
        raise ConfigError(
            f"subscriber: got {subscriber}, and no member of cluster {cluster.name!r} has that address "
            f"({cluster.member_list.describe()})"
        )


async def wait_for_host(subscriber: PID | ClusterIdentity, cluster: CoreCluster, timeout_s: float) -> None:
    """Wait until a member hosts the kind of a grain, as a call does: that member may still be starting.

    Raises NoMemberForKindError on timeout. While no member hosts any grains, every kind is accepted.
    """
    if isinstance(subscriber, PID) or (not cluster.is_client and subscriber.kind in cluster.kinds):
        return
    loop, members = asyncio.get_running_loop(), cluster.member_list
    until = loop.time() + timeout_s
    while not members.select(subscriber.kind) and any(
        not is_system_kind(kind) for member in members.members for kind in member.kinds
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


def _named_by(given: object) -> PID | ClusterIdentity | None:
    if isinstance(given, PID | ClusterIdentity):
        return given
    identity = getattr(given, "cluster_identity", None)  # a mock has every attribute, so check the type
    return identity if isinstance(identity, ClusterIdentity) else None
