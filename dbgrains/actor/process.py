"""Base classes of everything that takes messages, and of everything that takes answers.

A `Process` takes messages: the cell of an actor, a future, a router, a proxy for a remote actor. A `ReplyTo` takes the
answer to one request: a local future, or a request that came from another process. A sender is a PID (the answer is
sent as a message), a ReplyTo (the answer is given directly), or None.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final, Protocol, TypeAlias

from dbgrains.actor.pid import PID
from dbgrains.config import EVERY_KIND, Action, Right
from dbgrains.errors import ActorFailedError, DbgrainsError, Outcome, RequestTimeoutError

Headers: TypeAlias = Mapping[str, str]

CHAIN_HEADER: Final = "dbgrains-chain"
"""The header with the call chain, by which `grains.turns` finds cycles."""


OWN_MESSAGE_HEADER: Final = "dbgrains-own-message"
"""Marks a message that a grain has sent to itself, with one of the next two values. Timers don't set it."""

FOLLOW_UP: Final = "first"
"""The grain sent it while it handled a call or message of another sender."""

SELF_LOOP: Final = "later"
"""The grain sent it while it handled one of its own, as a loop does."""

ABANDONED: Final = float("-inf")
"""`waits_until` of a caller that does not wait any more."""


class Keeper(Protocol):
    """An actor that has kept a sender."""

    @property
    def cancellation(self) -> asyncio.Event:
        """Event that is set when the actor stops or restarts."""
        ...


class ReplyTo:
    """Takes the answer to one request. The first `reply` or `fail` counts, later ones are ignored.

    Both never raise: they are called at the end of a turn, which must not fail because of its caller.
    """

    __slots__ = ("__weakref__",)

    def reply(self, message: object, headers: Headers | None = None) -> None:
        """Answer with `message`."""
        raise NotImplementedError

    def fail(self, error: DbgrainsError) -> None:
        """Answer with an error."""
        raise NotImplementedError

    def no_reply(self, error: Callable[[], DbgrainsError]) -> None:
        """Called when the turn has ended well without an answer, and none will come.

        Fails with `error()`, unless the caller waits only for the end of the turn.
        """
        self.fail(error())

    def queued(self) -> None:
        """Called when the request begins to wait for its turn. Nothing of it runs before `begins`."""

    def begins(self) -> None:
        """Called when the turn begins."""

    def waits_again(self) -> None:
        """Called when the turn has to wait for others before anything of the request runs. `begins` comes again."""

    def kept(self, by: Keeper | None) -> None:
        """Called when the turn has ended well, and its handler has kept this sender: the answer may come later.

        `by` is None for an actor of another process.
        """

    def for_next_receiver(self) -> ReplyTo:
        """Return the sender for an actor to which the request is forwarded.

        That is this one if the first answer counts, and a new one if the caller waits for each receiver.
        """
        return self

    def knows_key(self) -> None:
        """Called when the receiver remembers the idempotency key itself: after an error the request may come again."""

    def pid(self) -> PID:
        """Return a PID to which other actors can send the answer."""
        raise NotImplementedError

    @property
    def repeatable(self) -> bool:
        """True if the request is sent again even if it may have run."""
        return False

    @property
    def grain(self) -> tuple[str, str] | None:
        """Kind and identity, if a router has sent the request and can send it again; otherwise None."""
        return None

    @property
    def abandoned(self) -> bool:
        """True if the caller has given up: a turn for it need not start."""
        return False

    @property
    def is_answered(self) -> bool:
        """True if an actor has run the request, and the caller has its answer or its error.

        Other actors that got the same request still run it.
        """
        return False

    @property
    def hides_errors(self) -> bool:
        """True if the caller may never hear of a `fail`, because the answer of another receiver counts."""
        return self.is_answered

    @property
    def keeps_order(self) -> bool:
        """True if the request should fail rather than run after later ones of its caller."""
        return False

    def refuse_cycle(self, error: Callable[[], DbgrainsError]) -> bool:
        """Called when the receiver is in a turn that waits for this request. Returns whether the request is refused.

        Fails with `error()`, unless the request can wait until the receiver has stopped waiting for it.
        """
        self.fail(error())
        return True

    @property
    def waits_until(self) -> float | None:
        """Time at which the caller gives up, in `Clock.now` time; `ABANDONED` if it has.

        None: it waits without a limit, or has its answer.
        """
        return None


Sender: TypeAlias = PID | ReplyTo | None


def is_abandoned(sender: Sender, deadline: float | None, now: float) -> bool:
    """True if a request need not begin: its caller doesn't wait any more. A plain message has no caller that could give
    up; its deadline was for the wait for room."""
    return (
        isinstance(sender, ReplyTo)
        and (sender.abandoned or (deadline is not None and deadline <= now))
        and not sender.is_answered
    )


def has_changed_nothing(error: BaseException) -> bool:
    """True if the request that ended with `error` did not start, or its method asks for another attempt."""
    if not isinstance(error, DbgrainsError):
        return False
    return error.outcome is Outcome.NOT_STARTED or (error.outcome is Outcome.RAN and error.retryable)


def comes_from_a_turn(error: BaseException) -> bool:
    """True if `error` is the result of a turn that has run, and so counts as the answer to its request."""
    return isinstance(error, ActorFailedError) or (isinstance(error, DbgrainsError) and error.outcome is Outcome.RAN)


def turn_not_reached(request: str, receiver: str) -> RequestTimeoutError:
    """The error for a request whose deadline has passed while it waited for its turn. Caller and receiver use it."""
    return RequestTimeoutError(
        f"{request} waited for its turn at {receiver} until its deadline; it did not start", outcome=Outcome.NOT_STARTED
    )


class Process:
    """Takes messages. Posting never waits."""

    __slots__ = ()

    takes_encoded = False
    """True if requests of other processes are posted to it as they were received, because it only passes them on."""

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        """Take a user message. `deadline` is in `Clock.now` time: after it the turn need not start.

        If the message cannot be taken, `sender` gets an error (OverloadedError, NotHereError) if it is a ReplyTo;
        otherwise the message becomes a dead letter. Never raises because of the receiver.
        """
        raise NotImplementedError

    def right_for(self, message: object) -> Right | None:
        """The right that a client of the cluster needs to send `message` here; None if it needs none.

        Asked only where there is an `AccessPolicy`. Services that answer all clients, or have commands, override it.
        """
        return Right(Action.CALL, EVERY_KIND)

    def post_system(self, message: object) -> None:
        """Take a system message (stop, watch, failure, ...). It runs before user messages, and always fits."""
        raise NotImplementedError


def passed_on(headers: Headers | None) -> Headers | None:
    """Return what a new message may have of these headers, which may be those of the message that its sender handles.

    The headers of dbgrains are about that one message: it has come by a topic, say, or must run once. A receiver would
    take each message that has them for the same one. Only the chain of calls goes on. The result is a copy, because
    the owner may change them for the next message. Only `GatedHeaders`, which dbgrains has made, stay the same object.
    """
    if headers is None or (hasattr(type(headers), "cell") and all(map(goes_on, headers))):
        return headers
    return {name: text for name, text in headers.items() if goes_on(name)}


def goes_on(name: str) -> bool:
    """True if this header may be copied from a received message to a new one."""
    return name == CHAIN_HEADER or not name.startswith("dbgrains-")
