"""GrainRequests: the cluster as a grain sees it (`context.cluster`).

An activation that has lost its lease must not act through others either. So each call first checks the gate of the
activation, and its headers let the link check again before the call leaves.

`TopicRequests` are the methods for topics, which `Cluster` has as well. They hand the work to an extension: this
package only knows the protocol `interfaces.PubSub`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, overload

from dbgrains.activation.call_chain import begin_call
from dbgrains.activation.effects import Operation
from dbgrains.activation.one_way import TOLD_BY_HEADER
from dbgrains.activation.turn import responsible_turns
from dbgrains.actor.fence import GatedHeaders
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers
from dbgrains.grains.idempotency_key import IDEMPOTENCY_HEADER
from dbgrains.grains.method import CallMessage
from dbgrains.grains.reference import GrainCalls
from dbgrains.grains.streams import StreamOpened
from dbgrains.interfaces.plugins import PubSub
from dbgrains.messaging.client import Requests
from dbgrains.messaging.store_and_forward import OnewayCall, mark_of
from dbgrains.model.identity import ClusterIdentity

if TYPE_CHECKING:
    from datetime import datetime

    from dbgrains.activation.activation import GrainCell
    from dbgrains.activation.catalog import Activator
    from dbgrains.actor.system import ActorSystem
    from dbgrains.config import BatchingProducerConfig
    from dbgrains.grains.contract import GrainContract
    from dbgrains.grains.method import GrainMethod
    from dbgrains.interfaces.state_index import FindGrains, FoundGrains
    from dbgrains.messaging.client import RequestPath
    from dbgrains.pubsub.producer import BatchingProducer
    from dbgrains.pubsub.publisher import Publisher
    from dbgrains.pubsub.replay import KeptMessage
    from dbgrains.pubsub.rules import TopicGap
    from dbgrains.pubsub.subscription import Guarantee, HasClusterIdentity, TopicHandler


class TopicRequests:
    """Methods for topics. They need an extension: `Cluster(extensions=[Topics(...)])`; ConfigError without one."""

    __slots__ = ()

    @property
    def pubsub(self) -> PubSub:
        """Extension that knows topics. ConfigError when there is none."""
        raise NotImplementedError

    def publisher(self) -> Publisher:
        """Return a publisher for topics. Keep it: its messages to one topic arrive in order."""
        publisher: Publisher = self.pubsub.publisher(self)
        return publisher

    @overload
    async def subscribe(
        self,
        topic: str,
        subscriber: PID | TopicHandler,
        *,
        guarantee: Guarantee = ...,
        on_gap: Callable[[TopicGap], object] | None = ...,
        timeout: float | None = ...,
        start: str | datetime | None = ...,
    ) -> PID: ...

    @overload
    async def subscribe(
        self,
        topic: str,
        subscriber: ClusterIdentity | HasClusterIdentity,
        *,
        guarantee: Guarantee = ...,
        timeout: float | None = ...,
        start: str | datetime | None = ...,
    ) -> ClusterIdentity: ...

    async def subscribe(
        self,
        topic: str,
        subscriber: Any,
        *,
        guarantee: Guarantee = "at_most_once",
        on_gap: Callable[[TopicGap], object] | None = None,
        timeout: float | None = None,
        start: str | datetime | None = None,
    ) -> Any:
        """Subscribe to a topic from now on. Returns the value that `unsubscribe` takes.

        A topic that keeps its messages can begin with old ones: at `start="first"`, after a position, or at a moment.
        One who is subscribed already goes on where it is.

        A coroutine function becomes an actor, whose PID is returned; it gets a context for each message. An actor gets
        the messages like any others, a grain in its `on_receive`. A second subscription of the same subscriber or
        handler replaces the first: the later `guarantee` counts. `on_gap`, for actors of this process, is called when
        messages are missing; an `async def` runs beside the messages that follow, one gap after the other.

        NoMemberForKindError when no member hosts the grain's kind, and none comes within the time, as for a call.
        """
        found = await self.pubsub.subscribe(
            self, topic, subscriber, guarantee=guarantee, on_gap=on_gap, timeout=timeout, start=start
        )
        await self._changed(topic, found, is_subscribed=True)
        return found

    def messages(
        self, topic: str, *, after: str | None = None, start: str | datetime | None = None
    ) -> AsyncIterator[KeptMessage]:
        """Read a topic that keeps its messages: those after a position, or from `start` on, and then the new ones.

        `start` is "first" or a moment. Without either of them only those come that are published after the first
        `anext`.
        """
        messages: AsyncIterator[KeptMessage] = self.pubsub.messages(self, topic, after=after, start=start)
        return messages

    async def unsubscribe(
        self,
        topic: str,
        subscriber: PID | TopicHandler | ClusterIdentity | HasClusterIdentity,
        *,
        timeout: float | None = None,
    ) -> bool:
        """End a subscription. Returns whether there was one. The actor that was made for a handler stops.

        A handler is known only in the process that subscribed it; other processes need its PID.
        """
        is_found = await self.pubsub.unsubscribe(self, topic, subscriber, timeout=timeout)
        await self._changed(topic, subscriber, is_subscribed=False)
        return is_found

    async def _changed(self, topic: str, subscriber: object, *, is_subscribed: bool) -> None:
        """Called when a subscription has changed."""

    def batching_producer(self, topic: str, config: BatchingProducerConfig | None = None) -> BatchingProducer:
        """Return a producer that publishes a stream of messages in batches. Use it with `async with`."""
        producer: BatchingProducer = self.pubsub.batching_producer(self, topic, config)
        return producer


class GrainRequests(Requests, TopicRequests, GrainCalls):
    """`context.cluster` inside a grain. Raises FencedError while the activation may not act."""

    __slots__ = ("_activator", "_cell", "_cluster")

    def __init__(self, cell: GrainCell, cluster: RequestPath, activator: Activator) -> None:
        self._cell = cell
        self._cluster = cluster
        self._activator = activator

    @property
    def context(self) -> GrainCell:
        return self._cell

    @property
    def system(self) -> ActorSystem:  # type: ignore[override]  # pyright: ignore[reportIncompatibleVariableOverride]
        return self._cell.system

    @property
    def pubsub(self) -> PubSub:
        pubsub: PubSub = self._cell.system.cluster.pubsub
        return pubsub

    def use_contract(self, contract: GrainContract) -> Mapping[GrainMethod, GrainMethod]:
        known: Mapping[GrainMethod, GrainMethod] = self._cell.system.cluster.use_contract(contract)
        return known

    async def find_entries(self, search: FindGrains) -> FoundGrains:
        self._cell.check_gate()
        found: FoundGrains = await self._cell.system.cluster.find_entries(search)
        return found

    async def _changed(self, topic: str, subscriber: object, *, is_subscribed: bool) -> None:
        """Let a grain note its own subscriptions beside its states, so that they end when it is forgotten."""
        identity = self._cell.cluster_identity
        grain = getattr(self._cell.actor, "grain", None)
        loader = getattr(grain, "__dbgrains_states__", None)
        if loader is not None and identity in (subscriber, getattr(subscriber, "cluster_identity", None)):
            await loader.note_topic(grain, topic, is_subscribed=is_subscribed)

    async def send_request(
        self,
        identity: str,
        kind: str,
        message: object,
        timeout: float | None = None,
        headers: Headers | None = None,
        *,
        has_own_time: bool = False,
    ) -> Any:
        """Send a request in the name of the activation. A one-way call doesn't wait for a receiver that is away.

        `has_own_time`: it doesn't end when the caller of the turn gives up.
        """
        if isinstance(message, CallMessage) and message.method.oneway:
            answer = await self.tell(identity, kind, message, timeout, headers)
            return message.method.accepted if answer is None else answer
        cell = self._cell
        if cell.gate is not None:
            cell.check_gate()
        turn = cell.current_turn()
        is_repeatable = isinstance(message, CallMessage) and message.method.repeatable
        if turn is None:
            with Operation(responsible_turns(cell), is_repeatable=is_repeatable):
                return await self._cluster.send_request(
                    identity, kind, message, timeout, GatedHeaders.of(cell, headers)
                )
        receiver = (kind, identity, message)
        with begin_call(
            turn, timeout, headers, receiver, is_repeatable=is_repeatable, has_own_time=has_own_time
        ) as call:
            if call.is_late:
                raise await call.refusal(f"{kind}/{identity}")
            answer = await self._cluster.send_request(identity, kind, message, call.timeout, call.headers)
            if type(answer) is StreamOpened:
                call.stream = answer
            return answer

    async def tell(
        self, identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
    ) -> Any | None:
        """Send a request whose answer only says that it was accepted; it has its own time, and belongs to no chain.

        None: the receiver is away or full, and the request goes on by itself (see `store_and_forward`).
        """
        own = self._headers_apart(headers)
        with Operation(responsible_turns(self._cell)):
            here = self._activator.find(kind, identity)
            if here is not None and _accepts_at_once(here, message, own):
                return await self._cluster.send_request(identity, kind, message, timeout, own)
            own[TOLD_BY_HEADER] = mark_of(self._cell)
            timeout_s = self._activator.config.request_timeout_s if timeout is None else timeout
            told = OnewayCall(self._cell, (kind, identity), message, self.system.loop.time(), timeout_s)
            call = self._cluster.send_request(identity, kind, message, timeout, own)
            return await self._activator.one_way_calls.send(told, call)

    def request_apart(
        self, identity: str, kind: str, message: object, timeout: float | None = None, headers: Headers | None = None
    ) -> Coroutine[Any, Any, Any]:
        """Send a request that belongs to no turn: it has its own time, also when the caller of a turn has given up."""
        return self._cluster.send_request(identity, kind, message, timeout, self._headers_apart(headers))

    def _headers_apart(self, headers: Headers | None) -> GatedHeaders:
        cell = self._cell
        if cell.gate is not None:
            cell.check_gate()
        return GatedHeaders.of(cell, headers)

    async def get(
        self, identity: str, kind: str, timeout: float | None = None, *, headers: Headers | None = None
    ) -> PID:
        """Start a grain, as `Cluster.get` does."""
        self._cell.check_gate()
        turn = self._cell.current_turn()
        if turn is None:
            return await self._cluster.get(identity, kind, timeout, headers=GatedHeaders.of(self._cell, headers))
        with begin_call(turn, timeout, headers, (kind, identity, None), is_repeatable=True) as call:
            if call.is_late:
                raise await call.refusal(f"{kind}/{identity}")
            return await self._cluster.get(identity, kind, call.timeout, headers=call.headers)

    def __repr__(self) -> str:
        return f"GrainRequests({self._cell.describe()})"


def _accepts_at_once(receiver: GrainCell, message: object, headers: Headers) -> bool:
    """True if `receiver`, a grain of this member, accepts the message without a wait.

    A one-way call is accepted in the mailbox. A publish needs a turn, and in the mailbox it may have to wait for the
    end of its topic. One with a key always passes through the mailbox.
    """
    if isinstance(message, CallMessage):
        return not receiver.is_full
    return receiver.is_idle and IDEMPOTENCY_HEADER not in headers
