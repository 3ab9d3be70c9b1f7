"""Requests whose response is not simply the result of one local turn: their continuations, and `ReplyTo` wrappers."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, Keeper, ReplyTo, Sender, has_changed_nothing, passed_on
from dbgrains.errors import ActorFailedError, DbgrainsError, GrainError, NoReplyError, Outcome
from dbgrains.errors.failure_text import summary_of, text_of
from dbgrains.serialization.message_copy import copied
lazy from dbgrains.actor.dead_letter import DeadLetters
lazy from dbgrains.actor.fence import Fenced


class SharedRequest:
    """A request that several turns handle, through `reenter_after` or `capture`. They give one response in total."""

    __slots__ = ("continuations", "has_response", "is_kept")

    def __init__(self, *, has_response: bool) -> None:
        self.has_response = has_response
        self.is_kept = False
        """True if one of the turns has taken the sender, so the response may come after the last turn."""
        self.continuations = 0
        """The number of `reenter_after` callbacks that have not started."""


@dataclass(frozen=True, slots=True, eq=False)
class Continuation:
    """A pending `reenter_after` callback, with the message that it continues."""

    callback: Callable[[asyncio.Future[object]], object]
    done: asyncio.Future[Any]
    message: object = None
    sender: Sender = None
    headers: Headers | None = None
    owns_task: bool = False
    """True if `done` is a task that the cell has created, and must cancel when the actor stops."""
    is_dependent: bool = True
    """False if nothing is lost when the actor stops before the callback runs."""
    request: SharedRequest | None = None
    """None if the message has no sender."""


class _WrappedReply(ReplyTo):
    """Delegates to another sender. Subclasses intercept the response."""

    __slots__ = ("sender",)

    sender: ReplyTo

    def __eq__(self, other: object) -> bool:
        """Each read of `context.sender` creates a new wrapper, and users may look it up in a list or dict."""
        return type(other) is type(self) and other.sender == self.sender

    def __hash__(self) -> int:
        return hash(self.sender)

    def kept(self, by: Keeper | None) -> None:
        self.sender.kept(by)

    def knows_key(self) -> None:
        self.sender.knows_key()

    def pid(self) -> PID:
        self.sender.begins()  # a dead letter response to this PID must not say "not started"
        return self.sender.pid()

    @property
    def abandoned(self) -> bool:
        return self.sender.abandoned

    @property
    def has_response(self) -> bool:
        return self.sender.has_response

    @property
    def hides_errors(self) -> bool:
        return self.sender.hides_errors

    @property
    def waits_until(self) -> float | None:
        return self.sender.waits_until


class FencedReply(_WrappedReply):
    """A sender that an activation has kept to reply later. The lease is checked again when it replies."""

    __slots__ = ("_cell",)

    def __init__(self, cell: Fenced, sender: ReplyTo) -> None:
        self._cell = cell
        self.sender = sender

    def reply(self, message: object, headers: Headers | None = None) -> None:
        if self._cell.may_act:
            self.sender.reply(message, headers)
        else:
            self.sender.fail(self._cell.fenced_error())

    def fail(self, error: DbgrainsError) -> None:
        self.sender.fail(error if self._cell.may_act else self._cell.fenced_error())

    def for_next_receiver(self) -> ReplyTo:
        following = self.sender.for_next_receiver()
        return self if following is self.sender else FencedReply(self._cell, following)


class UnfencedReply(_WrappedReply):
    """A sender that gets its response even if the activation's lease has expired by then."""

    __slots__ = ()

    def __init__(self, sender: ReplyTo) -> None:
        self.sender = sender.sender if isinstance(sender, FencedReply | UnfencedReply) else sender

    def reply(self, message: object, headers: Headers | None = None) -> None:
        self.sender.reply(message, headers)

    def fail(self, error: DbgrainsError) -> None:
        self.sender.fail(error)


class PassedOnReply(_WrappedReply):
    """The sender of a request that an actor has forwarded, or has read from its context.

    At least one turn has run for this request. Errors that say "not started" or ask for a retry are therefore
    rewritten, because the caller would retry and run that turn twice.
    """

    __slots__ = ("_actor", "_copy")

    def __init__(self, actor: str, sender: ReplyTo, copy: Callable[[object], object]) -> None:
        self._actor = actor
        self._copy = copy
        self.sender = sender

    @classmethod
    def of(cls, actor: str, sender: ReplyTo, copy: Callable[[object], object] = copied) -> PassedOnReply:
        """Wrap `sender` at most once. A long chain of forwards would otherwise exceed the recursion limit."""
        return sender if isinstance(sender, PassedOnReply) else cls(actor, sender, copy)

    def reply(self, message: object, headers: Headers | None = None) -> None:
        self.sender.reply(self._copy(message), passed_on(headers))  # the handler may mutate it later

    def fail(self, error: DbgrainsError) -> None:
        if isinstance(error, GrainError):
            error = error.again()  # a copy, because the handler may mutate its details later
        self.sender.fail(self._after_turn(error))

    def no_reply(self, error: Callable[[], DbgrainsError]) -> None:
        self.sender.no_reply(error)

    def reject_cycle(self, error: Callable[[], DbgrainsError]) -> bool:
        return self.sender.reject_cycle(lambda: self._after_turn(error()))

    def _after_turn(self, error: DbgrainsError) -> DbgrainsError:
        if has_changed_nothing(error):
            error = error.again()
            error.args = (f"{self._actor} has run the call, and passed on this error: {error}",)
            error.outcome, error.retryable = Outcome.RAN, False
        return error

    def for_next_receiver(self) -> ReplyTo:
        following = self.sender.for_next_receiver()
        return self if following is self.sender else PassedOnReply(self._actor, following, self._copy)


class RemoteReply(_WrappedReply):
    """The sender of a request to a remote actor.

    The remote process cannot know whether a rejection will reach the caller. If it might not, the message becomes a
    dead letter here, or a warning is logged if its outcome is unknown.
    """

    __slots__ = ("_dead_letters", "_headers", "_message", "_target")

    def __init__(
        self, dead_letters: DeadLetters, target: PID, message: object, sender: ReplyTo, headers: Headers | None
    ) -> None:
        self._dead_letters = dead_letters
        self._target = target
        self._message = message
        self._headers = headers
        self.sender = sender

    def reply(self, message: object, headers: Headers | None = None) -> None:
        self.sender.reply(message, headers)

    def fail(self, error: DbgrainsError) -> None:
        if self.sender.hides_errors:
            if error.outcome in (Outcome.NOT_STARTED, Outcome.REJECTED):
                self._dead_letters.add(self._target, self._message, self.sender, self._headers, error)
                return
            if not isinstance(error, ActorFailedError | NoReplyError):  # these come from its turn
                about = {"target": str(self._target), "help": "call `respond` before `forward`, or use `send`"}
                self._dead_letters.summary.warning("forwarded request may not have run", about, error=str(error))
        self.sender.fail(error)


def actor_failed(what: str, error: BaseException) -> ActorFailedError:
    """The error for the caller of a failed turn, with the original exception as its cause."""
    type_name = type(error).__name__
    text = text_of(error)
    failed = ActorFailedError(f"{what} failed: {summary_of(error)}", type_name=type_name, text=text)
    failed.__cause__ = error
    return failed.follow(error)
