"""Publishes a system's events, such as dead letters and topology changes, to in-process subscribers.

Handlers are called synchronously, in subscription order. Their exceptions are logged, and do not reach the publisher.
An async handler has its own bounded queue (`callback.py`). Every subscriber gets a copy of the event, because even a
plain function may keep it.
"""

from abc import ABCMeta
from collections.abc import Callable
from typing import Any, Final, cast, get_args

from dbgrains.actor.callback import QUEUE_MAX, Callback
from dbgrains.actor.dead_letter import DeadLetterProcess
from dbgrains.actor.pid import PID
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.config import check_count, check_function
from dbgrains.errors.failure import is_failure
from dbgrains.errors.failure_text import failure_fields, repr_of
from dbgrains.logs.logger import get_logger
from dbgrains.serialization.message_copy import copied
lazy from dbgrains.actor.process_registry import ProcessRegistry

_log = get_logger(__name__)


CLOSE_GRACE_S: Final = 0.5
"""How long shutdown waits for queued events, and then again for cancelled handlers."""


class Subscription[E]:
    """The subscription of one handler."""

    __slots__ = ("_callback", "_events", "_handler", "_process", "_stream", "_where")

    def __init__(
        self,
        stream: EventStream,
        events: type[E] | tuple[type[E], ...],
        handler: Callable[[E], Any] | PID,
        where: Callable[[E], bool] | None,
        queue_max: int,
    ) -> None:
        self._stream = stream
        self._events = events
        self._handler = handler
        self._where = where
        if not _depends_only_on_class(events):
            # The stream caches subscriptions by event class. So match every class, and test each event in the filter.
            self._events = cast("type[E]", object)
            self._where = lambda event: isinstance(event, events) and (where is None or where(event))
        self._process = stream._registry.resolve(handler) if isinstance(handler, PID) else None
        self._callback = None if isinstance(handler, PID) else Callback(handler, stream.tasks, queue_max)

    @property
    def dropped(self) -> int:
        """The number of events that were dropped because the async handler was too slow."""
        return 0 if self._callback is None else self._callback.dropped

    def unsubscribe(self) -> None:
        """End the subscription, and drop the events that are queued for an async handler. Idempotent."""
        self._stream._forget(self)
        if self._callback is not None:
            self._callback.forget_waiting()

    def _publish(self, event: E) -> None:
        try:
            if self._where is not None and not self._where(event):
                return
            if isinstance(self._handler, PID):
                self._post(self._handler, event)
        except BaseException as error:
            if not is_failure(error):
                raise
            _log.warning("event handler failed", handler=repr_of(self._handler), **failure_fields(error))
        else:
            if self._callback is not None:
                self._callback(copied(event))

    def _post(self, subscriber: PID, event: E) -> None:
        process = self._stream._registry.resolve(subscriber)
        if isinstance(process, DeadLetterProcess) or (self._process is not None and self._process.is_stopped):
            self.unsubscribe()  # the actor has stopped; a new one with this name must subscribe itself
        else:
            process.post_user(copied(event))

    def __repr__(self) -> str:
        return f"Subscription({self._events!r}, {self._handler!r})"


def _depends_only_on_class(events: Any) -> bool:
    """False if `isinstance` can differ between instances of one class, as it can for a Protocol."""
    parts = events if isinstance(events, tuple) else get_args(events)
    if parts:  # a tuple or a union
        return all(map(_depends_only_on_class, parts))
    check: Any = type(events).__instancecheck__
    return check in (type.__instancecheck__, ABCMeta.__instancecheck__)


class EventStream:
    """Publishes each event to the subscriptions for its type."""

    def __init__(self, registry: ProcessRegistry) -> None:
        self._registry = registry
        self._subscriptions: dict[Subscription[Any], None] = {}
        self._by_type: dict[type, tuple[Subscription[Any], ...]] = {}
        self.tasks = TaskSet(_log, "event handler failed")

    def subscribe[E](
        self,
        events: type[E] | tuple[type[E], ...],
        handler: Callable[[E], Any] | PID,
        *,
        where: Callable[[E], bool] | None = None,
        queue_max: int = QUEUE_MAX,
    ) -> Subscription[E]:
        """Deliver events of these types and their subclasses to `handler`: a `def`, an `async def` or an actor's PID.

        `where` filters the events. `queue_max` limits the queue of an async handler; further events are dropped with a
        warning. An actor's subscription ends when it stops but survives a restart, so an actor that subscribes in
        `Started` must unsubscribe in `Restarting`.
        """
        try:
            isinstance(None, events)
        except TypeError:
            raise TypeError(f"events: got {events!r:.80}; expected a class, or a tuple of classes") from None
        check_count("queue_max", queue_max)
        if not isinstance(handler, PID):
            check_function("handler", handler, "the event")
        if where is not None:
            check_function("where", where, "the event and returns a bool", may_wait=False)
        subscription = Subscription(self, events, handler, where, queue_max)
        self._subscriptions[subscription] = None
        self._by_type.clear()
        return subscription

    def unsubscribe(self, subscription: Subscription[Any]) -> None:
        subscription.unsubscribe()

    def publish(self, event: object) -> None:
        """Call the handlers that are subscribed to the type of `event`. Never raises."""
        kind = type(event)
        takers = self._by_type.get(kind)
        if takers is None:
            takers = self._by_type[kind] = tuple(s for s in self._subscriptions if isinstance(event, s._events))
        for subscription in takers:
            if subscription in self._subscriptions:  # an earlier handler may have unsubscribed it
                subscription._publish(event)

    async def close(self) -> None:
        """Remove all subscriptions. Async handlers get a short grace period, and are then cancelled."""
        callbacks = [
            subscription._callback for subscription in self._subscriptions if subscription._callback is not None
        ]
        self._subscriptions.clear()
        self._by_type.clear()
        await self.tasks.idle(CLOSE_GRACE_S)
        for callback in callbacks:
            callback.give_up()
        if stuck := await self.tasks.close(CLOSE_GRACE_S):
            _log.error("event handlers did not stop after cancellation; no longer waited for", count=stuck)

    def _forget(self, subscription: Subscription[Any]) -> None:
        self._subscriptions.pop(subscription, None)
        self._by_type.clear()

    def __len__(self) -> int:
        return len(self._subscriptions)
