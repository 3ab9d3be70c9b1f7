"""SubscriptionClient: subscribes and unsubscribes for this process, and renews the subscriptions of its actors.

`ChangeOrder` serializes the changes of each subscription. The topic's side is `subscription_writer`.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from dbgrains.actor.callback import Callback
from dbgrains.actor.fence import with_header
from dbgrains.actor.pid import PID
from dbgrains.core.grains.idempotency_key import with_key
from dbgrains.core.messaging.grain_client import GrainRequests
from dbgrains.errors import ConfigError, DbgrainsError, Outcome, RequestCancelledError, RequestTimeoutError
from dbgrains.model.headers import FORMER_HEADER
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.messages import ChangeSubscription, SubscribeFrom
from dbgrains.pubsub.service import find_missing
from dbgrains.pubsub.subscriber.subscriptions import (
    OwnSubscription,
    check_reachable,
    handler_key,
    is_handler,
    is_own,
    plain_actor,
    subscriber_of,
    wait_for_host,
)
from dbgrains.pubsub.subscription import AT_LEAST_ONCE, AT_MOST_ONCE, Choice, Guarantee, TopicHandler, TopicSubscription
from dbgrains.wire.pubsub_pb2 import SubscriptionChanged
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.actor.scheduler.budget import Slices
lazy from dbgrains.core.messaging.client import Requests
lazy from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.pubsub.host import TopicHost
lazy from dbgrains.pubsub.rules import TopicGap
lazy from dbgrains.pubsub.subscriber_store import SubscriberStore

LEAVE_TIMEOUT_S: Final = 1.0
"""Timeout of each unsubscribe during a shutdown. Topics remove the remaining actors later."""

LEAVE_CONCURRENCY: Final = 1_000

STORE_WAIT_S: Final = 0.5
"""Timeout of the query whether a grain is already subscribed."""

STORE_BACKOFF_S: Final = 1.0
"""After that query has failed, it is skipped for this long. A grain with many topics would time out once for each."""

TOPIC_WAIT_S: Final = 0.1
"""Time that a starting grain that is already subscribed waits for its topic."""

LEFT_MIN_S: Final = 0.001


class SubscriptionClient:
    """Sends this process's subscribe and unsubscribe requests to topics, and tracks the subscriptions of its *own*
    actors, to restore them if the store loses them. Changes of one subscription run one at a time, in call order: each
    takes a *ticket*, waits until that is first in the queue, and gives it up by leaving its `with` block.

    `requests` is the cluster, or the cluster as a grain sees it.
    """

    def __init__(self, runtime: TopicHost) -> None:
        self.store: SubscriberStore | None = None
        """Set while this process hosts topics."""
        self.order = ChangeOrder(runtime.slices)
        self._runtime, self._cluster, self._own = runtime, runtime.cluster, runtime.own
        self._queries_store_at = 0.0

    def _ticket(self, topic: str, subscriber: Any, timeout_s: float | None = None) -> Ticket:
        """A function and its actor share a queue. An actor keeps its queue when its process rejoins the cluster."""
        key: Hashable
        if is_handler(subscriber):
            key = handler_key(subscriber)
        else:
            key = subscriber_of(subscriber, self._cluster)
            if is_own(key, self._cluster):
                key = self._runtime.handlers.key_of(topic, key.id)
        return self.order.ticket(topic, key, timeout_s or self._cluster.config.request_timeout_s)

    # --- subscribe ---

    async def subscribe(
        self,
        requests: Requests,
        topic: str,
        subscriber: Any,
        guarantee: Guarantee | None,
        start: str,
        on_gap: Callable[[TopicGap], object] | None,
        timeout_s: float,
    ) -> PID | ClusterIdentity:
        """Subscribe a function, an actor or a grain, after this process's earlier changes of that subscription.

        A function runs in an actor of this process. This process tracks and renews the subscriptions of its own actors.
        For any other subscriber, it only sends the request.
        """
        who = None if is_handler(subscriber) else subscriber_of(subscriber, self._cluster)
        if who is not None and not is_own(who, self._cluster):
            check_reachable(who, self._cluster)
            if on_gap is not None:
                raise ConfigError(
                    f"on_gap: {who} is not an actor of this process; listen to TopicGap on its own event stream"
                )
            await self._subscribe_other(requests, topic, who, guarantee, start, timeout_s)
            return who
        with self._ticket(topic, subscriber, timeout_s) as ticket:
            await ticket.wait_until_first()
            pid = who if isinstance(who, PID) else await self._actor_of(requests, topic, subscriber, ticket)
            return await self._subscribe_own(requests, topic, pid.id, guarantee or AT_MOST_ONCE, start, on_gap, ticket)

    async def _subscribe_other(
        self,
        requests: Requests,
        topic: str,
        who: PID | ClusterIdentity,
        guarantee: Guarantee | None,
        start: str,
        timeout_s: float,
    ) -> None:
        """Subscribe a grain, or an actor of another process."""
        ticket = self._ticket(topic, who, timeout_s)

        async def send() -> None:
            await self.send(requests, topic, _change_for(who, guarantee, start), ticket.left_s)

        if _is_starting(requests, who):  # that request may outlive this call, so it takes the ticket along
            await self._subscribe_starting(topic, who, guarantee, send, ticket)
            return
        with ticket:
            await ticket.wait_until_first()
            await wait_for_host(who, self._cluster, ticket.left_s)
            await send()

    async def _actor_of(self, requests: Requests, topic: str, handler: TopicHandler, ticket: Ticket) -> PID:
        """The actor of a handler. If it is stopping or muted, it is unsubscribed and replaced."""
        handlers = self._runtime.handlers
        if (pid := handlers.find(topic, handler)) is not None:
            if not handlers.is_stopping(pid) and (topic, pid.id) not in self._own.muted:
                return pid
            await self._unsubscribe_own(requests, topic, pid, ticket)
        return handlers.spawn(topic, handler, requests.context if isinstance(requests, GrainRequests) else None)

    async def _subscribe_own(
        self,
        requests: Requests,
        topic: str,
        local_id: str,
        guarantee: Guarantee,
        start: str,
        on_gap: Callable[[TopicGap], object] | None,
        ticket: Ticket,
    ) -> PID:
        system = self._runtime.system
        await self._unsubscribe_stopped(topic, local_id, ticket)
        with self._own.edit(topic, local_id) as own:
            own.cell = plain_actor(system, local_id)
            self._own.muted.discard((topic, local_id))
            if on_gap is not None:
                own.on_gap = Callback(on_gap, system.event_stream.tasks)
            while True:  # the actor gets a new PID if this process rejoins the cluster during the request
                pid = system.pid_of(local_id)
                await self._send_own(requests, topic, own, TopicSubscription(pid, guarantee), start, ticket)
                if pid == system.pid_of(local_id):
                    return pid

    async def _send_own(
        self,
        requests: Requests,
        topic: str,
        own: OwnSubscription,
        wanted: TopicSubscription,
        start: str,
        ticket: Ticket,
    ) -> None:
        """Subscribe an actor of this process, and update `own`, its local record.

        An actor that was already subscribed to a persistent topic resumes where it was, instead of at `start`.
        """
        resume_after = ""
        if own.subscription is not None:
            # Its last finished message, or else where its subscription started. Empty for a non-persistent topic.
            resume_after = self._runtime.delivery.position(topic, wanted.local_id) or own.position
            former = own.subscription.subscriber
            if isinstance(former, PID) and former != wanted.subscriber:
                own.former_id = former.member_id  # this process has rejoined, so the topic must replace the old PID
        headers = with_header(None, FORMER_HEADER, own.former_id) if own.former_id else None
        own.subscription, own.resumes = wanted, bool(resume_after)  # now, as a delivery may precede the response
        change = _subscribing(wanted, resume_after or start)
        try:
            changed = await self.send(requests, topic, change, ticket.left_s, headers)
        except ConfigError as error:
            if not resume_after or error.retryable:
                raise
            # A topic that is no longer persistent rejects any position, so subscribe without resuming.
            changed = await self.send(requests, topic, _subscribing(wanted, start), ticket.left_s, headers)
        own.position, own.former_id = changed.position, ""
        is_persistent = bool(changed.position)
        if own.on_gap is not None and not is_persistent:
            self._runtime.delivery.failovers.add(topic, wanted.local_id, changed.epoch)

    async def _subscribe_starting(
        self,
        topic: str,
        who: PID | ClusterIdentity,
        guarantee: Guarantee | None,
        send: Callable[[], Awaitable[None]],
        ticket: Ticket,
    ) -> None:
        """Subscribe a grain during its activation. If it is already subscribed, wait only briefly for the topic.

        This avoids a deadlock. A stopping topic may activate a subscribed grain for its last messages, and takes no
        requests until that is done. If the grain subscribes again in `on_started`, each waits for the other.

        So the request runs in a task, and `stop_waiting` lets this call return before it ends. The request is sent even
        if the subscription is stored: after a write with an unknown outcome, the topic may still lack it.
        """
        stop_waiting = asyncio.Event()

        async def change_in_order() -> None:
            with ticket:
                # Query before sending. A later query could find the write of this very request, and let the grain
                # continue before the topic delivers to it.
                stored = await self._stored_guarantee(topic, who, ticket)
                if stored is not None and guarantee in (None, stored):
                    asyncio.get_running_loop().call_later(TOPIC_WAIT_S, stop_waiting.set)
                await ticket.wait_until_first()
                await send()

        await self._shielded(change_in_order(), topic, "subscriptions not renewed", stop_waiting)

    async def has(self, topic: str, who: ClusterIdentity, guarantee: Guarantee) -> bool:
        """True if this subscription is stored."""
        return not await self._find_missing(topic, [TopicSubscription(who, guarantee)])

    async def _stored_guarantee(self, topic: str, who: PID | ClusterIdentity, ticket: Ticket) -> Guarantee | None:
        """None if the subscriber is not subscribed, or the store does not respond soon."""
        now = self._runtime.system.now
        if now() < self._queries_store_at:
            return None
        either = [TopicSubscription(who, guarantee) for guarantee in (AT_MOST_ONCE, AT_LEAST_ONCE)]
        try:
            async with asyncio.timeout(min(STORE_WAIT_S, ticket.left_s / 2)):
                missing = await self._find_missing(topic, either)
        except DbgrainsError, TimeoutError:
            self._queries_store_at = now() + STORE_BACKOFF_S
            return None
        return next((subscription.guarantee for subscription in either if subscription not in missing), None)

    # --- unsubscribe ---

    async def unsubscribe(self, requests: Requests, topic: str, subscriber: Any, timeout_s: float) -> bool:
        """Unsubscribe a function, an actor or a grain, and return whether it was subscribed.

        Completes even if the caller is cancelled: a closed WebSocket, for example, unsubscribes in that state.
        """
        runtime = self._runtime
        ticket = self._ticket(topic, subscriber, timeout_s)  # taken before the task starts, to keep the order of calls

        async def change_in_order() -> bool:
            with ticket:
                await ticket.wait_until_first()
                is_function = is_handler(subscriber)
                who = (
                    runtime.handlers.find(topic, subscriber)
                    if is_function
                    else subscriber_of(subscriber, runtime.cluster)
                )
                if who is None:
                    return False
                if is_own(who, runtime.cluster):
                    return await self._unsubscribe_own(requests, topic, who, ticket)
                subscription = TopicSubscription(who)
                changed = await self.send(requests, topic, ChangeSubscription(subscription, remove=True), ticket.left_s)
                # Reset a grain's inbox in this process now, because the topic's notification may be late or lost. A
                # position in the response means that the grain has subscribed again, and needs its inbox.
                if not isinstance(who, PID) and not changed.position:
                    runtime.delivery.forget(topic, subscription.local_id)
                return changed.changed

        async def change_or_mute() -> bool:
            try:
                return await change_in_order()
            except DbgrainsError:
                self._mute_if_function(topic, subscriber)
                raise

        stop_waiting = asyncio.Event()  # nothing here sets it early, so this call waits for the result
        return bool(await self._shielded(change_or_mute(), topic, "unsubscribe failed", stop_waiting))

    def _mute_if_function(self, topic: str, subscriber: Any) -> None:
        """End the deliveries to a function, given itself or its PID, that the topic has failed to unsubscribe.

        Its actor is not stopped yet: the topic would count later messages as lost, and dead-letter them.
        """
        runtime = self._runtime
        who = runtime.handlers.find(topic, subscriber) if is_handler(subscriber) else subscriber
        if not isinstance(who, PID) or not runtime.system.registry.is_local(who):
            return
        if runtime.handlers.has(who.id) and self._own.has(topic, who.id):
            self._own.muted.add((topic, who.id))
            runtime.delivery.failovers.remove(topic, who.id)
            runtime.delivery.forget(topic, who.id)

    async def _unsubscribe_own(
        self, requests: Requests, topic: str, pid: PID, ticket: Ticket, *, gone: bool = False
    ) -> bool:
        with self._own.edit(topic, pid.id) as own:
            change = ChangeSubscription(own.subscription or TopicSubscription(pid), remove=True, gone=gone)
            changed = await self.send(requests, topic, change, ticket.left_s)
            own.forget()
        return changed.changed

    async def _unsubscribe_stopped(self, topic: str, local_id: str, ticket: Ticket) -> None:
        """Unsubscribe an actor if it has stopped, so that a new actor with its name does not get its messages."""
        if self._own.has_stopped(topic, local_id):
            await self._unsubscribe_own(self._cluster, topic, self._runtime.system.pid_of(local_id), ticket, gone=True)

    async def leave(self, until: float) -> None:
        """Unsubscribe all actors of this process, and let them finish their inboxes until a deadline."""
        runtime = self._runtime
        by_topic = await self._own.by_topic(runtime.slices)
        own = [(topic, subscription) for topic, subscriptions in by_topic.items() for subscription in subscriptions]
        queued = iter(own)
        await asyncio.gather(*(self._leave_each(queued, until) for _ in own[:LEAVE_CONCURRENCY]))
        # Topics of this process wait for their subscribers themselves, when they drain.
        remote = [(topic, subscription.local_id) for topic, subscription in own if topic not in runtime.dispatchers]
        await runtime.wait_while(lambda: bool(runtime.delivery.busy_inboxes(remote)), until)
        for inbox in runtime.delivery.busy_inboxes(remote):
            inbox.abort()

    async def _leave_each(self, queued: Iterator[tuple[str, TopicSubscription]], until: float) -> None:
        for topic, subscription in queued:
            if (timeout_s := min(LEAVE_TIMEOUT_S, until - self._runtime.system.now())) <= 0:
                return
            with suppress(DbgrainsError):
                await self.send(
                    self._cluster, topic, ChangeSubscription(subscription, remove=True, gone=True), timeout_s
                )

    # --- reconciliation with the store ---

    async def renew(self) -> bool:
        """Resubscribe the actors that the store lacks, and forget the stopped ones. False if some may be missing."""
        is_complete = True
        for topic, subscriptions in (await self._own.by_topic(self._runtime.slices)).items():
            try:
                await self._renew(topic, subscriptions)
            except DbgrainsError as error:
                is_complete = False
                self._warn("subscriptions not renewed", topic, error)
        return is_complete

    async def _renew(self, topic: str, subscriptions: Iterable[TopicSubscription]) -> None:
        """Unsubscribe the actors that have stopped or are muted, and resubscribe the others if the store lacks them."""
        runtime = self._runtime
        alive: list[TopicSubscription] = []
        for subscription in subscriptions:
            if not runtime.slices.has_capacity():  # let other tasks run
                await runtime.slices.wait_for_capacity()
            exists = runtime.system.registry.get(subscription.local_id) is not None
            if (topic, subscription.local_id) in self._own.muted:
                await self._unsubscribe_if_muted(topic, subscription.local_id)
            elif exists and not self._own.has_stopped(topic, subscription.local_id):
                alive.append(subscription)
            else:
                await self._forget_if_stopped(topic, subscription.local_id)
        for subscription in await self._find_missing(topic, alive):
            await self._resubscribe_if_wanted(topic, subscription)

    async def _unsubscribe_if_muted(self, topic: str, local_id: str) -> None:
        """Complete a failed `unsubscribe`, unless an earlier change has done so, or has subscribed the actor again."""
        pid = self._runtime.system.pid_of(local_id)
        with self._ticket(topic, pid) as ticket:
            await ticket.wait_until_first()
            if (topic, local_id) in self._own.muted:
                await self._unsubscribe_own(self._cluster, topic, pid, ticket)

    async def _forget_if_stopped(self, topic: str, local_id: str) -> None:
        """Drop a stopped actor's subscription, unless an earlier change has subscribed a new actor under its name."""
        system = self._runtime.system
        with self._ticket(topic, system.pid_of(local_id)) as ticket:
            await ticket.wait_until_first()
            await self._unsubscribe_stopped(topic, local_id, ticket)
            if system.registry.get(local_id) is None:
                with self._own.edit(topic, local_id) as own:
                    own.forget()

    async def _resubscribe_if_wanted(self, topic: str, missing: TopicSubscription) -> None:
        """Restore a subscription, unless the application has ended or changed it since the store was queried."""
        with self._ticket(topic, self._runtime.system.pid_of(missing.local_id)) as ticket:
            await ticket.wait_until_first()
            with self._own.edit(topic, missing.local_id) as own:
                is_wanted = (topic, missing.local_id) not in self._own.muted
                if is_wanted and own.subscription is not None and own.subscription.guarantee == missing.guarantee:
                    await self._send_own(self._cluster, topic, own, missing, start="", ticket=ticket)

    async def check_unsubscribed(self, topic: str, local_id: str) -> None:
        """Handle the notification that an actor was unsubscribed. It may be outdated, so the store decides."""
        try:
            with self._ticket(topic, self._runtime.system.pid_of(local_id)) as ticket:
                await ticket.wait_until_first()
                with self._own.edit(topic, local_id) as own:
                    if own.subscription is not None and await self._find_missing(topic, [own.subscription]):
                        own.forget()
        except DbgrainsError as error:
            help_text = "the store could not confirm that an actor was unsubscribed, so it may be subscribed again"
            self._warn("subscription not looked up", topic, error, help=help_text)

    async def _find_missing(self, topic: str, subscriptions: Sequence[TopicSubscription]) -> list[TopicSubscription]:
        return await find_missing(self._runtime, self.store, topic, subscriptions)

    # --- requests ---

    async def send(
        self,
        requests: Requests,
        topic: str,
        change: ChangeSubscription,
        timeout_s: float,
        headers: Headers | None = None,
    ) -> SubscriptionChanged:
        key = f"subscription.{self._runtime.system.draw_ulid()}"  # a change is idempotent, so it may be retried
        request = requests._send_request
        if change.remove:  # a method may clean up after the deadline of its caller
            request = getattr(requests, "_request_detached", request)
        changed: SubscriptionChanged = await request(topic, TOPIC_KIND, change, timeout_s, with_key(headers, key))
        return changed

    async def _shielded[T](
        self, change: Coroutine[object, None, T], topic: str, failure_event: str, stop_waiting: asyncio.Event
    ) -> T | None:
        """Run a change in a task that outlives its caller, and return its result, or None if `stop_waiting` is set.

        If the caller has left or was cancelled by the time the change fails, the error is logged as `failure_event`.
        """

        async def run() -> T | Exception:
            try:
                return await change
            except Exception as error:  # noqa: BLE001  raised below, or logged
                has_caller_left = stop_waiting.is_set()
                if has_caller_left:
                    self._warn(failure_event, topic, error)
                return error

        task = self._runtime.run(run(), "subscription")
        task.add_done_callback(lambda _: change.close())  # it may be cancelled before it starts
        task.add_done_callback(lambda _: stop_waiting.set())
        try:
            await stop_waiting.wait()
        finally:
            stop_waiting.set()  # a cancelled caller has stopped waiting too
        if task.cancelled():
            raise RequestCancelledError(f"topic {topic!r}: the cluster stopped while a subscription was being changed")
        result = task.result() if task.done() else None
        if isinstance(result, Exception):
            raise result
        return result

    def _warn(self, event: str, topic: str, error: Exception, **fields: str) -> None:
        about, member = {"topic": topic, "text": str(error), **fields}, self._runtime.system.id
        self._runtime.summary.warning(event, about, member=member, error=type(error).__name__)


def _is_starting(requests: Requests, subscriber: PID | ClusterIdentity) -> bool:
    """True if a grain subscribes itself during its activation."""
    cell = requests.context if isinstance(requests, GrainRequests) else None
    return cell is not None and cell.cluster_identity == subscriber and cell.hosted.is_activating(cell.identity)


def _change_for(who: PID | ClusterIdentity, guarantee: Guarantee | None, start: str) -> ChangeSubscription:
    """The topic decides the guarantee of a grain."""
    choice = Choice.UNCHECKED if isinstance(who, PID) else Choice.DEFAULT if guarantee is None else Choice.EXPLICIT
    return _subscribing(TopicSubscription(who, guarantee or AT_MOST_ONCE), start, choice)


def _subscribing(subscription: TopicSubscription, start: str, choice: Choice = Choice.UNCHECKED) -> ChangeSubscription:
    if start:
        return SubscribeFrom(subscription, choice=choice, start=start)
    return ChangeSubscription(subscription, choice=choice)


class ChangeOrder:
    """Makes the changes of one subscription run one at a time, in the order of the calls.

    Two requests in flight could reach the topic in either order, and an old unsubscribe could undo a new subscribe. So
    each change takes a ticket before its first `await`, and holds it until its request has ended. A change that
    outlives its caller takes the ticket into a background task.
    """

    def __init__(self, slices: Slices) -> None:
        self.slices = slices
        self.queues: dict[tuple[str, Hashable], deque[Ticket]] = {}

    def ticket(self, topic: str, subscriber: Hashable, timeout_s: float) -> Ticket:
        """Join the queue of a subscription. Use the ticket in a `with` block, and await `wait_until_first` there."""
        ticket = Ticket(self, (topic, subscriber), timeout_s)
        queue = self.queues.setdefault((topic, subscriber), deque())
        queue.append(ticket)
        queue[0].is_first.set()
        return ticket


class Ticket:
    """A place in the queue of changes to one subscription. Leaving its `with` block lets the next change start."""

    def __init__(self, order: ChangeOrder, name: tuple[str, Hashable], timeout_s: float) -> None:
        self.is_first = asyncio.Event()
        self._order, self._name, self._timeout_s = order, name, timeout_s
        self._deadline = asyncio.get_running_loop().time() + timeout_s

    @property
    def left_s(self) -> float:
        """The rest of the change's timeout."""
        return max(LEFT_MIN_S, self._deadline - asyncio.get_running_loop().time())

    async def wait_until_first(self) -> None:
        """Wait until all earlier changes have ended."""
        loop = asyncio.get_running_loop()
        if not self._order.slices.has_capacity():
            waited_from = loop.time()
            await self._order.slices.wait_for_capacity()
            self._deadline += loop.time() - waited_from  # thousands of concurrent callers must not time out here
        if self.is_first.is_set():
            return
        try:
            async with asyncio.timeout_at(self._deadline):
                await self.is_first.wait()
        except TimeoutError:
            raise RequestTimeoutError(
                f"topic {self._name[0]!r}: an earlier change of this subscription took longer than "
                f"{self._timeout_s:g} s; nothing was changed",
                outcome=Outcome.NOT_STARTED,
            ) from None

    def __enter__(self) -> Ticket:
        return self

    def __exit__(self, *_: object) -> None:
        queue = self._order.queues[self._name]
        queue.remove(self)
        if queue:
            queue[0].is_first.set()
        else:
            del self._order.queues[self._name]
