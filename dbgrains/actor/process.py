"""The interfaces for receiving messages and receiving responses.

A `Process` receives messages: an actor's cell, a future, a router, or a proxy for a remote actor. A `ReplyTo` receives
the response to one request. The sender of a message is a PID (the response is sent as a message), a `ReplyTo` (the
response is handed over directly), or None.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from dbgrains.actor.pid import PID
from dbgrains.config import EVERY_KIND, Action, Right
from dbgrains.errors import ActorFailedError, DbgrainsError, Outcome, RequestTimeoutError
from dbgrains.model.headers import CHAIN_HEADER, HEADER_PREFIX

type Headers = Mapping[str, str]


FOLLOW_UP: Final = "first"
"""The value of `OWN_MESSAGE_HEADER` if the grain was handling another sender's message."""

SELF_LOOP: Final = "later"
"""The value if the grain was handling a message from itself."""

ABANDONED: Final = float("-inf")
"""The `waits_until` of a caller that was cancelled or has timed out."""


class Keeper(Protocol):
    """An actor that has kept a sender in order to reply later."""

    @property
    def cancellation(self) -> asyncio.Event:
        """Set when the actor stops or restarts."""
        ...


class ReplyTo:
    """Receives the response to one request. The first `reply` or `fail` wins, and later ones are ignored.

    Neither method raises: a turn must not fail because of its caller.
    """

    __slots__ = ("__weakref__",)

    def reply(self, message: object, headers: Headers | None = None) -> None:
        """Complete the request with `message`."""
        raise NotImplementedError

    def fail(self, error: DbgrainsError) -> None:
        """Complete the request with an error."""
        raise NotImplementedError

    def no_reply(self, error: Callable[[], DbgrainsError]) -> None:
        """Called when the turn has succeeded without a response, and none will follow.

        Fails the request with `error()`, unless the caller only waits for the turn to finish.
        """
        self.fail(error())

    def queued(self) -> None:
        """Called when the request is queued. None of it runs before `begins`."""

    def begins(self) -> None:
        """Called when the turn starts."""

    def waits_again(self) -> None:
        """Called when the request must wait for other turns after all. None of it has run, and `begins` will follow."""

    def kept(self, by: Keeper | None) -> None:
        """Called after a successful turn whose handler has kept this sender to reply later.

        `by` is None for a remote actor.
        """

    def for_next_receiver(self) -> ReplyTo:
        """Return the sender for a forwarded copy of the request.

        This is the same object if the first response wins, and a new one if the caller waits for every receiver.
        """
        return self

    def knows_key(self) -> None:
        """Called when the receiver deduplicates by idempotency key itself, so the request may be retried after an
        error.
        """

    def pid(self) -> PID:
        """Return a PID to which any actor can send the response."""
        raise NotImplementedError

    @property
    def repeatable(self) -> bool:
        """True if the request is retried even when it may have run."""
        return False

    @property
    def grain(self) -> tuple[str, str] | None:
        """The target's kind and identity if the cluster's dispatcher has sent the request and can retry it."""
        return None

    @property
    def abandoned(self) -> bool:
        """True if the caller no longer waits, so the turn can be skipped."""
        return False

    @property
    def has_response(self) -> bool:
        """True if an actor has run the request, and the caller has its result or error.

        Other actors that received the same request still run it.
        """
        return False

    @property
    def hides_errors(self) -> bool:
        """True if a `fail` may never reach the caller, because another receiver's response wins."""
        return self.has_response

    @property
    def keeps_order(self) -> bool:
        """True if the request should fail rather than run after later requests from the same caller."""
        return False

    def reject_cycle(self, error: Callable[[], DbgrainsError]) -> bool:
        """Called when the receiver's current turn is waiting for this request. Returns True if the request is rejected.

        Fails with `error()`, unless the request can stay queued until that turn stops waiting.
        """
        self.fail(error())
        return True

    @property
    def waits_until(self) -> float | None:
        """The caller's deadline in `Clock.now` time, or `ABANDONED` if it no longer waits.

        None if the caller has no deadline or already has its response.
        """
        return None


type Sender = PID | ReplyTo | None


def is_abandoned(sender: Sender, deadline: float | None, now: float) -> bool:
    """True if a request can be skipped because its caller was cancelled or has timed out.

    This is never true for a plain message, whose deadline only limits the wait for mailbox capacity.
    """
    return (
        isinstance(sender, ReplyTo)
        and (sender.abandoned or (deadline is not None and deadline <= now))
        and not sender.has_response
    )


def has_changed_nothing(error: BaseException) -> bool:
    """True if the request that failed with `error` did not start, or its method has asked for a retry."""
    if not isinstance(error, DbgrainsError):
        return False
    return error.outcome is Outcome.NOT_STARTED or (error.outcome is Outcome.RAN and error.retryable)


def comes_from_a_turn(error: BaseException) -> bool:
    """True if `error` is the result of a turn that ran, and therefore counts as the response."""
    return isinstance(error, ActorFailedError) or (isinstance(error, DbgrainsError) and error.outcome is Outcome.RAN)


def turn_not_reached(request: str, receiver: str) -> RequestTimeoutError:
    """The error for a request that timed out in the queue. The caller or the receiver may notice that first."""
    return RequestTimeoutError(
        f"{request} waited for its turn at {receiver} until its deadline; it did not start", outcome=Outcome.NOT_STARTED
    )


class Process:
    """A receiver of messages. Posting never blocks."""

    __slots__ = ()

    takes_encoded = False
    """True if remote requests are posted without being decoded, because this process only relays them."""

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        """Accept a user message. After `deadline`, in `Clock.now` time, its turn may be skipped.

        If the message is rejected, a `ReplyTo` sender gets an error such as `OverloadedError` or `NotHereError`. Any
        other message becomes a dead letter. A failure of the receiver is never raised here.
        """
        raise NotImplementedError

    @property
    def is_stopped(self) -> bool:
        """True if this is an actor that has stopped."""
        return False

    def _try_shed(self, item: tuple[object, Sender, Headers | None, float | None], waited_s: float = 0.0) -> bool:
        """Fail a request and return True if it would not finish in time. `waited_s` is its time in a link's buffer."""
        return False

    def right_for(self, message: object) -> Right | None:
        """The permission that a cluster client needs to send `message` here, or None if it needs none.

        Only used with an `AccessPolicy`. Services that are open to all clients, or that have commands, override it.
        A message that names further grains must declare them: see `model/reach`.
        """
        return Right(Action.CALL, EVERY_KIND)

    def post_system(self, message: object) -> None:
        """Accept a system message such as Stop or Watch. It runs before user messages, and is never rejected."""
        raise NotImplementedError


def passed_on(headers: Headers | None) -> Headers | None:
    """Copy user-supplied headers for a new message, without the internal ones.

    Users may pass on `context.headers`. Internal headers, such as a topic position or an idempotency key, identify one
    message, so the receiver would treat the new message as a duplicate. Only the call chain is kept.

    The result is a copy, because the user may mutate the original. `FencedHeaders` are internal, and need no copy.
    """
    if headers is None or (hasattr(type(headers), "cell") and all(map(is_propagated, headers))):
        return headers
    return {name: text for name, text in headers.items() if is_propagated(name)}


def is_propagated(name: str) -> bool:
    """True if this header may be copied from a received message to a new one."""
    return name == CHAIN_HEADER or not name.startswith(HEADER_PREFIX)
