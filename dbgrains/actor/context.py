"""Context: everything that an actor can see and do in a turn.

`Context` is the interface for users; the object behind it is an `ActorCell` (see `actor_cell`). Use a context only in
the actor to which it belongs, and the properties of the current message (`message`, `sender`, `headers`) only during
the turn.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from dbgrains.actor.process import Headers, ReplyTo, Sender

if TYPE_CHECKING:
    from dbgrains.actor.future import Future
    from dbgrains.actor.pid import PID
    from dbgrains.actor.props import Props
    from dbgrains.actor.reply import SharedRequest
    from dbgrains.actor.system import ActorSystem
    from dbgrains.actor.timers import Timers

T = TypeVar("T")


class CapturedContext:
    """Message with its sender and headers, kept for later: `context.capture()`, `context.apply(captured)`."""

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
    """Argument of an actor's `receive`."""

    # --- this actor

    @property
    def self(self) -> PID:
        """PID of this actor."""

    @property
    def parent(self) -> PID | None:
        """Actor that spawned this one; None for actors spawned by the root, and for grains."""

    @property
    def children(self) -> Sequence[PID]:
        """Actors that this one has spawned and that have not stopped, oldest first."""

    @property
    def actor(self) -> Any:
        """Object whose `receive` is called."""

    @property
    def system(self) -> ActorSystem: ...

    @property
    def cluster(self) -> Any:
        """Cluster of the system; raises ClusterNotRunningError if there is none."""

    @property
    def may_act(self) -> bool:
        """True if this actor may send, answer and write now.

        False for a grain and its children while its lease is over or in doubt, and after the grain has stopped.
        """

    # --- the current message

    @property
    def message(self) -> Any: ...

    @property
    def headers(self) -> Headers:
        """Headers of the message; empty if there are none. Another message may be sent with them."""

    @property
    def sender(self) -> Sender:
        """Sender of the message: a PID (send the answer to it), a ReplyTo (call `reply` once), or None.

        A turn that has read this property may end without a response, and answer later. So read it only if you will
        answer.
        """

    def respond(self, message: object, headers: Headers | None = None) -> None:
        """Answer the current message. Only the first answer counts. Without a sender nothing happens."""

    def forward(self, target: PID) -> None:
        """Send the current message to `target`, which answers the original sender.

        Does nothing for `Started`, `Stopping`, `Stopped` and `Restarting`: `target` would take them for its own.
        """

    def capture(self) -> CapturedContext:
        """Keep message, sender and headers for a later turn."""

    def apply(self, captured: CapturedContext) -> None:
        """Make a captured message the current one for the rest of this turn."""

    # --- other actors

    def spawn(self, props: Props) -> PID:
        """Spawn a child with a generated name."""

    def spawn_named(self, props: Props, name: str) -> PID:
        """Spawn a child with this name. Raises NameTakenError while another actor has it."""

    def spawn_prefix(self, props: Props, prefix: str) -> PID:
        """Spawn a child whose generated name begins with `prefix`."""

    def send(self, target: PID | ReplyTo, message: object, headers: Headers | None = None) -> None:
        """Send a message. Does not wait, and asks for no answer."""

    def send_wait(self, target: PID, message: object, *, timeout: float | None = None) -> Coroutine[Any, Any, None]:
        """Send a message. If the mailbox is full and lets senders wait, wait for room."""

    def request(self, target: PID, message: object, headers: Headers | None = None) -> None:
        """Send a message with this actor as the sender: the answer comes as a message.

        No answer comes if the handler fails or the answer cannot be sent. `request_async` raises an error then.
        """

    def request_future(
        self, target: PID, message: object, timeout: float | None = None, *, headers: Headers | None = None
    ) -> Future:
        """Send a request; await the future when the answer is needed."""

    def request_async(
        self, target: PID, message: object, timeout: float | None = None, *, headers: Headers | None = None
    ) -> Coroutine[Any, Any, Any]:
        """Send a request and wait for the answer. This turn does not end meanwhile: see `reenter_after`."""

    def reenter_after(self, awaitable: Awaitable[Any], callback: Callable[[asyncio.Future[Any]], Any]) -> None:
        """Run `callback` in a later turn, when `awaitable` is done.

        The current turn ends meanwhile, and other messages are handled.

        `callback` gets the finished future. In its turn message, sender and headers are those of the current turn, and
        its return value is the response, unless there was one before. It is not called if the actor stops or restarts
        first. A coroutine is run in a Task, which is cancelled then.
        """

    def stop(self, target: PID) -> None:
        """Stop an actor after its current turn, before the messages that wait for it."""

    def poison(self, target: PID) -> None:
        """Stop an actor after the messages that wait for it now."""

    async def stop_and_wait(self, target: PID, timeout: float | None = None) -> None:
        """Stop an actor, and wait until it has stopped."""

    async def poison_and_wait(self, target: PID, timeout: float | None = None) -> None:
        """Poison an actor, and wait until it has stopped."""

    def watch(self, target: PID) -> None:
        """Receive `Terminated` when that actor is gone. If it is gone already, `Terminated` comes at once."""

    def unwatch(self, target: PID) -> None:
        """Don't receive `Terminated` for that actor any more."""

    # --- time and state

    def set_receive_timeout(self, seconds: float) -> None:
        """Receive `ReceiveTimeout` each time when no message has come for so long, until the timeout is cancelled.

        Messages that are NotInfluenceReceiveTimeout don't count.
        """

    def cancel_receive_timeout(self) -> None: ...

    @property
    def timers(self) -> Timers:
        """Timers that send messages later. They end when this incarnation of the actor ends."""

    @property
    def cancellation(self) -> asyncio.Event:
        """Event that is set when this incarnation of the actor ends: for work that runs outside of turns."""

    def get(self, key: type[T]) -> T | None:
        """Return the value stored under this type with `set`, or None. A restart removes all values."""

    def set(self, value: object, key: type | None = None) -> None:
        """Store a value for this actor and its middleware, under its own type or under `key`."""
