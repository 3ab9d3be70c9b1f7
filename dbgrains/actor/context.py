"""Context: the API that an actor uses during a turn. `ActorCell` implements it.

Use a context only in its own actor. Use `message`, `sender` and `headers` only during the turn. Turns share their
asyncio tasks, so do not keep `asyncio.current_task()`, a task group or a cancel scope beyond a turn.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from datetime import timedelta
from typing import Any, Protocol

from dbgrains.actor.process import Headers, ReplyTo, Sender
lazy from dbgrains.actor.future import Future
lazy from dbgrains.actor.pid import PID
lazy from dbgrains.actor.props import Props
lazy from dbgrains.actor.reply import SharedRequest
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.actor.timers import Timers


class CapturedContext:
    """A message with its sender and headers, saved by `context.capture()` for a later `context.apply()`."""

    __slots__ = ("headers", "message", "request", "sender")

    def __init__(
        self, message: object, sender: Sender, headers: Headers | None, request: SharedRequest | None = None
    ) -> None:
        self.message = message
        self.sender = sender
        self.headers = headers
        self.request = request

    def __repr__(self) -> str:
        return f"CapturedContext({type(self.message).__name__})"


class Context(Protocol):
    """The argument of an actor's `receive`.

    `timers` schedules messages. To stop an idle actor, call `set_receive_timeout` and handle `ReceiveTimeout`.
    """

    # --- this actor

    @property
    def self(self) -> PID:
        """The PID of this actor."""

    @property
    def parent(self) -> PID | None:
        """The actor that spawned this one. None for top-level actors and for grains."""

    @property
    def children(self) -> Sequence[PID]:
        """The running actors that this actor has spawned, oldest first."""

    @property
    def actor(self) -> Any:
        """The object whose `receive` is called."""

    @property
    def system(self) -> ActorSystem:
        """The actor system in which this actor runs."""

    @property
    def cluster(self) -> Any:
        """The system's cluster. Raises `ClusterNotRunningError` if there is none."""

    @property
    def may_act(self) -> bool:
        """True if this actor may send, respond and write now.

        For a grain and its children, this is False while the lease is expired or in doubt, and after deactivation.
        """

    # --- the current message

    @property
    def message(self) -> Any:
        """The message that is being handled."""

    @property
    def headers(self) -> Headers:
        """The headers of the current message, or an empty mapping. You can pass them on with another message.

        Do not mutate them: the receivers of a forwarded, broadcast or published message share them.
        """

    @property
    def sender(self) -> Sender:
        """The sender of the current message: a PID (send it the response), a `ReplyTo` (call `reply` once), or None.

        A turn that reads this property may end without a response and reply later. Read it only if you will reply.
        A task that outlives the turn must reply through the sender that the turn read, not through `respond`.
        """

    def respond(self, message: object, headers: Headers | None = None) -> None:
        """Respond to the current message. The first response wins. Does nothing if there is no sender."""

    def forward(self, target: PID) -> None:
        """Send the current message to `target`, which responds to the original sender.

        Does nothing for `Started`, `Stopping`, `Stopped` and `Restarting`, which `target` would mistake for its own.

        A forwarded request may be skipped once its caller has timed out, or another receiver has failed it. If `target`
        must get the message regardless, use `send`, or call `respond` first.
        """

    def capture(self) -> CapturedContext:
        """Save the current message, sender and headers for a later turn."""

    def apply(self, captured: CapturedContext) -> None:
        """Make a captured message the current one for the rest of this turn."""

    # --- other actors

    def spawn(self, props: Props) -> PID:
        """Spawn a child with a generated name."""

    def spawn_named(self, props: Props, name: str) -> PID:
        """Spawn a child with this name. Raises `NameTakenError` if another actor has it."""

    def spawn_prefix(self, props: Props, prefix: str) -> PID:
        """Spawn a child whose generated name starts with `prefix`."""

    def send(self, target: PID | ReplyTo, message: object, headers: Headers | None = None) -> None:
        """Send a message without waiting for a response. Raises `MessageError` if it cannot be serialized.

        A message for an unreachable process waits for `RemoteConfig.unreachable_after_s`, and then becomes a dead
        letter. One that is in flight when the connection breaks or closes may be lost without a dead letter.
        """

    def send_wait(
        self, target: PID, message: object, *, timeout: float | timedelta | None = None
    ) -> Coroutine[Any, Any, None]:
        """Send a message. If the mailbox is full and has `Overflow.WAIT`, wait until it has capacity.

        For a remote actor or a `Broadcast` router, it returns immediately, as `send` does.
        """

    def request(self, target: PID, message: object, headers: Headers | None = None) -> None:
        """Send a message with this actor as the sender. The response arrives as a message.

        No response arrives if the handler fails or its response cannot be sent. Use `request_async` to get an error.
        """

    def request_future(
        self, target: PID, message: object, timeout: float | timedelta | None = None, *, headers: Headers | None = None
    ) -> Future:
        """Send a request now, and return a future of its response."""

    def request_async(
        self, target: PID, message: object, timeout: float | timedelta | None = None, *, headers: Headers | None = None
    ) -> Coroutine[Any, Any, Any]:
        """Send a request and await the response. The actor handles no other message until then: see `reenter_after`."""

    def reenter_after(self, awaitable: Awaitable[Any], callback: Callable[[asyncio.Future[Any]], Any]) -> None:
        """Run `callback` in a later turn, when `awaitable` is done. The actor handles other messages until then.

        `callback` gets the finished future, and sees the message, sender and headers of the current turn. Its return
        value is the response, unless one was already sent. If the actor stops or restarts first, `callback` is not
        called, and a coroutine that was passed as `awaitable` is cancelled.
        """

    def stop(self, target: PID) -> None:
        """Stop an actor after its current turn, ahead of its queued messages."""

    def poison(self, target: PID) -> None:
        """Stop an actor after the messages that are already queued."""

    async def stop_and_wait(self, target: PID, timeout: float | timedelta | None = None) -> None:
        """Stop an actor, and wait until it has stopped."""

    async def poison_and_wait(self, target: PID, timeout: float | timedelta | None = None) -> None:
        """Poison an actor, and wait until it has stopped."""

    def watch(self, target: PID) -> None:
        """Receive `Terminated` when `target` stops or its member is gone, or immediately if it does not exist.

        `Terminated` overtakes queued messages. A watch on a remote actor survives reconnects. Do not reuse the names of
        remote actors, or a watch may reach the next actor of that name.
        """

    def unwatch(self, target: PID) -> None:
        """Undo `watch`."""

    # --- time and state

    def set_receive_timeout(self, seconds: float | timedelta) -> None:
        """Receive `ReceiveTimeout` after every `seconds` without a message, until the timeout is cancelled.

        Messages that subclass `NotInfluenceReceiveTimeout` do not reset it.
        """

    def cancel_receive_timeout(self) -> None:
        """Undo `set_receive_timeout`."""

    @property
    def timers(self) -> Timers:
        """Timers for delayed messages. They are cancelled when the actor stops or restarts."""

    @property
    def cancellation(self) -> asyncio.Event:
        """An event that is set when the actor stops or restarts. Use it to end background work."""

    def get[T](self, key: type[T]) -> T | None:
        """Return the value stored under this type with `set`, or None. A restart removes all values."""

    def set(self, value: object, key: type | None = None) -> None:
        """Store a value for this actor and its middleware, under its own type or under `key`."""
