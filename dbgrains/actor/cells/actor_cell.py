"""ActorCell: the implementation of `Context`. Each actor has one instance; `cell.py` describes its base classes.

`context.py` documents the methods. Those that are not in `Context` are internal.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from datetime import timedelta
from typing import Any

from dbgrains.actor import sending
from dbgrains.actor.cells.children import Children, awaits_children
from dbgrains.actor.cells.lifecycle import LifecycleCell
from dbgrains.actor.cells.receive_timeout import ReceiveTimer
from dbgrains.actor.cells.shared_requests import (
    continue_request,
    keep_open_for_callback,
    mark_responded,
    sender_for_forward,
    set_current_request_aside,
    share_request,
)
from dbgrains.actor.cells.status import ENDED, KEPT, RESPONDED, RUNNING
from dbgrains.actor.cells.urgent import push_urgent, reenter_later
from dbgrains.actor.cells.watching import Watching, key_of
from dbgrains.actor.context import CapturedContext, Context
from dbgrains.actor.fence import FencedHeaders
from dbgrains.actor.future import Future
from dbgrains.actor.mailbox import NO_HEADERS
from dbgrains.actor.messages import RECEIVE_TIMEOUT, STARTS_AND_ENDS, Unwatch, Watch
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, ReplyTo, Sender, passed_on
from dbgrains.actor.process_registry import check_actor_name
from dbgrains.actor.props import Props, SpawnCall
from dbgrains.actor.reply import Continuation, FencedReply, PassedOnReply
from dbgrains.actor.scheduler.inline import InlineCaller
from dbgrains.actor.timers import Timers
from dbgrains.concurrency.tasks import task_that_cannot_exit
from dbgrains.config.durations import check_seconds
from dbgrains.errors import ClusterNotRunningError, ConfigError, StoppedError
from dbgrains.model.headers import FORWARDER_HEADER, TIMER_HEADER, TOPIC_HEADER
lazy from dbgrains.actor.system import ActorSystem


class ActorCell(LifecycleCell):
    """The cell of an actor, with the API of its context.

    A layer that hosts actors itself, as the grain runtime does, overrides `id`, `describe`, `rejection`,
    `_on_cell_stopped` and `_on_failure`, and supplies a `fence`.
    """

    __slots__ = ()

    def __dir__(self) -> list[str]:
        """Debuggers and completion show only the context's API."""
        return [name for name in dir(Context) if not name.startswith("_")]

    # --- this actor

    @property
    def parent(self) -> PID | None:
        return None if self._parent is None else self._parent.self

    @property
    def system(self) -> ActorSystem:
        return self._system

    @property
    def cluster(self) -> Any:
        cluster = self._system.cluster
        if cluster is None:
            raise ClusterNotRunningError(f"{self.describe()} has no cluster: its actor system does not belong to one")
        return cluster

    # --- the current message

    @property
    def message(self) -> Any:
        return self._message

    @property
    def headers(self) -> Headers:
        return self._headers if self._headers is not None else NO_HEADERS

    @property
    def sender(self) -> Sender:
        return self._for_user_code(self._keep_sender())

    def _for_user_code(self, sender: Sender) -> Sender:
        if not isinstance(sender, ReplyTo):
            return sender
        return self._fenced_sender(PassedOnReply.of(self.describe(), sender, self._copy_response))

    @property
    def kept_sender(self) -> Sender:
        """Like `sender`, but replies are not copied. For internal code, which never mutates a sent reply."""
        return self._fenced_sender(self._keep_sender())

    def _keep_sender(self) -> Sender:
        """Return the current sender in a form that outlives the turn. For a waiting caller this sets `KEPT`, so that
        the turn may end without a response.
        """
        sender = self._sender
        if isinstance(sender, ReplyTo):
            self._status |= KEPT
            if isinstance(sender, InlineCaller):
                sender = self._sender = sender.future(self)
            else:
                sender.begins()  # an inline turn has not said so, and the request may have waited before
        return sender

    def respond(self, message: object, headers: Headers | None = None) -> None:
        sender = self._keep_sender() if isinstance(self._sender, InlineCaller) else self._sender
        if sender is not None and not self._status & RESPONDED:
            mark_responded(self)
            self._send_response(sender, message, passed_on(headers))

    def forward(self, target: PID) -> None:
        """Send the current message to `target`, which responds to the original sender in place of this actor."""
        if self._message is None and not self._status & RUNNING:
            raise ConfigError(
                f"{self.describe()} has no message to forward between its turns. Keep context.message and "
                "context.sender in the turn"
            )
        if isinstance(self._message, STARTS_AND_ENDS):  # `target` would mistake it for its own lifecycle message
            return
        headers = self._forwarded_headers()
        if headers is not None and TOPIC_HEADER in headers and not self._system.registry.is_local(target):
            # Name the first forwarder, which is the subscriber. A local target finds it in its `PassedOnReply`.
            first = self._sender._actor if isinstance(self._sender, PassedOnReply) else self.describe()
            headers = {FORWARDER_HEADER: first, **headers}
        headers = self._fenced_headers(target, headers)
        kept_by_handler = bool(self._status & KEPT)
        sender = self._keep_sender()  # sets `KEPT`, so that this turn may end without responding
        if self._status & RESPONDED:
            sender = None  # the caller has its response, so `target` gets a plain message
        deadline = None
        if isinstance(sender, ReplyTo):
            target_sender = sender_for_forward(self, sender, kept_by_handler=kept_by_handler)
            # If `target` reports "not started", the caller would retry, and this actor would handle the request twice.
            # The wrapper rewrites such errors.
            sender = PassedOnReply.of(self.describe(), target_sender, self._copy_response)
            deadline = getattr(sender.sender, "deadline", None)  # local and remote callers have one
        sending.send(self, self.props.sender_middleware, target, self._message, sender, headers, deadline)

    def _forwarded_headers(self) -> Headers | None:
        # The receiver would take a tick for one of its own, and drop it when it is deactivated.
        headers = self._headers
        if headers is None or TIMER_HEADER not in headers:
            return headers
        return {name: text for name, text in headers.items() if name != TIMER_HEADER}

    def capture(self) -> CapturedContext:
        request = None if self._sender is None else share_request(self)
        return CapturedContext(self._message, self.sender, self._headers, request)

    def apply(self, captured: CapturedContext) -> None:
        """Make a message from `capture` the current one, so that this turn responds to its sender.

        For example, an actor captures a request while it is not ready, and applies it in the turn of a `Ready` message.
        """
        set_current_request_aside(self)
        sender = captured.sender
        self._message = captured.message
        self._sender = sender.sender if isinstance(sender, FencedReply) else sender  # the cell checks the fence itself
        self._headers = captured.headers
        if captured.request is not None:
            captured.request.is_kept = False  # it was kept for a later turn, and this is that turn
        continue_request(self, captured.request)

    # --- other actors

    def spawn(self, props: Props) -> PID:
        return self._spawn(props, self._system.registry.next_id())

    def spawn_named(self, props: Props, name: str) -> PID:
        return self._spawn(props, check_actor_name(name))

    def spawn_prefix(self, props: Props, prefix: str) -> PID:
        return self._spawn(props, check_actor_name(prefix) + self._system.registry.next_id())

    def _spawn(self, props: Props, name: str) -> PID:
        if self._status & ENDED:
            raise StoppedError(f"{self.describe()} has stopped and cannot spawn {name!r}")
        return self._system.spawn(SpawnCall(self._system, props, f"{self.id}/{name}", self))

    def send(self, target: PID | ReplyTo, message: object, headers: Headers | None = None) -> None:
        headers = passed_on(headers)
        if self.fence is not None or target is self._pid or self._system.propagation is not None:
            headers = self._fenced_headers(target, headers)
        if self.props.sender_middleware:
            sending.send(self, self.props.sender_middleware, target, message, None, headers)
        elif isinstance(target, PID):
            sending.post(self._system, target, message, None, headers)
        else:
            target.reply(message, headers)

    def send_wait(
        self, target: PID, message: object, *, timeout: float | timedelta | None = None
    ) -> Coroutine[Any, Any, None]:
        return self._send_wait(target, sending.copied_for(self._system, target, message), timeout)

    async def _send_wait(self, target: PID, message: object, timeout: float | timedelta | None) -> None:
        headers = self._fenced_headers(target, None)
        await sending.send_wait(self, self.props.sender_middleware, target, message, headers, timeout)

    def request(self, target: PID, message: object, headers: Headers | None = None) -> None:
        headers = self._fenced_headers(target, passed_on(headers))
        sending.send(self, self.props.sender_middleware, target, message, self.self, headers)

    def request_future(
        self, target: PID, message: object, timeout: float | timedelta | None = None, *, headers: Headers | None = None
    ) -> Future:
        headers = self._fenced_headers(target, passed_on(headers))
        return sending.request_future(self, self.props.sender_middleware, target, message, headers, timeout)

    def request_async(
        self, target: PID, message: object, timeout: float | timedelta | None = None, *, headers: Headers | None = None
    ) -> Coroutine[Any, Any, Any]:
        return self._request(target, sending.copied_for(self._system, target, message), timeout, passed_on(headers))

    async def _request(
        self, target: PID, message: object, timeout: float | timedelta | None, headers: Headers | None
    ) -> Any:
        if self.fence is not None or target is self._pid or self._system.propagation is not None:
            headers = self._fenced_headers(target, headers)
        return await sending.request(self, self.props.sender_middleware, target, message, headers, timeout)

    def _fenced_headers(self, target: PID | ReplyTo, headers: Headers | None) -> Headers | None:
        """Check the lease, and return the headers for a message to `target`, including the trace context.

        A remote message gets `FencedHeaders`, so that the lease is checked again when it leaves the send queue. A
        message to the actor itself gets them too, which is how it is recognized.
        """
        self.check_fence()
        if headers is None and (propagation := self._system.propagation) is not None:
            headers = propagation.carried()
        if target is self._pid:
            return FencedHeaders.of(self, headers)
        if self.fence is None or isinstance(target, ReplyTo) or self._system.registry.is_local(target):
            return headers
        return FencedHeaders.of(self, headers)

    def reenter_after(self, awaitable: Awaitable[Any], callback: Callable[[asyncio.Future[Any]], Any]) -> None:
        """Run `callback` in a new turn once `awaitable` is done. Until then the actor handles other messages.

        The callback's turn has the current message and sender again, so it may respond to them.
        """
        if self._status & ENDED:
            raise StoppedError(f"{self.describe()} has stopped, so a `reenter_after` callback would never run")
        if type(awaitable) is Future:  # already sent, and not cancelled if this actor stops
            awaitable = awaitable.asyncio_future
        done = task_that_cannot_exit(awaitable)
        sender, request = keep_open_for_callback(self)
        reenter_later(
            self,
            Continuation(
                callback,
                done,
                message=self._message,
                sender=sender,
                headers=self._headers,
                request=request,
                owns_task=done is not awaitable,
            ),
        )

    def run_next(self, callback: Callable[[], Awaitable[None]]) -> None:
        """Run `callback` in its own turn, after the current turn and ahead of queued messages."""
        done = self._system.loop.create_future()
        done.set_result(None)
        push_urgent(self, Continuation(lambda _: callback(), done))

    def stop(self, target: PID) -> None:
        sending.stop(self._system, target)

    def poison(self, target: PID) -> None:
        sending.poison(self._system, target)

    async def stop_and_wait(self, target: PID, timeout: float | timedelta | None = None) -> None:
        self._check_other(target)
        await sending.stop_and_wait(self._system, target, timeout, poisoned=False)

    async def poison_and_wait(self, target: PID, timeout: float | timedelta | None = None) -> None:
        self._check_other(target)
        await sending.stop_and_wait(self._system, target, timeout, poisoned=True)

    def _check_other(self, target: PID) -> None:
        if key_of(self._system.registry, target) == key_of(self._system.registry, self.self):
            raise ConfigError(
                f"{self.describe()} cannot wait for its own stop, which comes after this turn. Use `context.stop`."
            )

    def watch(self, target: PID) -> None:
        if self._status & ENDED:
            return
        rare = self._rare_state()
        if rare.watching is None:
            rare.watching = Watching(self._system.registry)
        rare.watching.add(target)
        self._system.registry.resolve(target).post_system(Watch(self.self))

    def unwatch(self, target: PID) -> None:
        rare = self._rare
        if rare is not None and rare.watching and rare.watching.remove(target):
            self._system.registry.resolve(target).post_system(Unwatch(self.self))

    # --- time and state

    def set_receive_timeout(self, seconds: float | timedelta) -> None:
        seconds = check_seconds("receive timeout", seconds)
        if self._status & ENDED:
            return
        self.cancel_receive_timeout()
        self._rare_state().receive_timer = ReceiveTimer(self._system, seconds, self._post_receive_timeout)

    def _post_receive_timeout(self) -> None:
        if self.is_idle:  # a long turn does not count as idle time
            self.post_user(RECEIVE_TIMEOUT, None, FencedHeaders.of(self, None))

    def cancel_receive_timeout(self) -> None:
        rare = self._rare
        if rare is not None and rare.receive_timer is not None:
            rare.receive_timer.cancel()
            rare.receive_timer = None

    @property
    def timers(self) -> Timers:
        rare = self._rare_state()
        if rare.timers is None:
            rare.timers = Timers(self, self)
            if self._status & ENDED:
                rare.timers.close()
        return rare.timers

    @property
    def _is_reachable(self) -> bool:
        """False if messages to the actor's PID no longer reach it, although its timers still run."""
        return True

    def _unfinished_headers(self) -> list[Headers | None]:
        """The headers of the running and the queued messages."""
        return [self._headers, *(headers for _, _, headers, _ in self.box or ())]

    def _timer_started(self) -> None:
        """Called in the turn or task that has started a timer."""

    def get[T](self, key: type[T]) -> T | None:
        store = self._rare.store if self._rare is not None else None
        return store.get(key) if store else None

    def set(self, value: object, key: type | None = None) -> None:
        rare = self._rare_state()
        if rare.store is None:
            rare.store = {}
        rare.store[key or type(value)] = value


def start_actor(call: SpawnCall) -> PID:
    """Create and start an actor's cell. This is the default spawner, and the innermost `next` of spawn middleware."""
    return start_cell(ActorCell(call.system, call.props, call.id, call.parent), call.parent)


def start_cell(cell: ActorCell, parent: ActorCell | None) -> PID:
    """Register and start a new cell. A child without a fence of its own inherits its parent's."""
    cell.system.registry.add(cell.id, cell)
    if parent is not None:
        cell.fence = cell.fence or parent.fence
        rare = parent._rare_state()
        if rare.children is None:
            rare.children = Children()
        rare.children.add(cell)
    pid = cell.self
    cell.start()
    # A parent that waits for its children has already told them to stop, and would wait forever for this late one.
    if parent is not None and awaits_children(parent):
        cell.stop_cell()
    return pid
