"""Parts that all turns share: the bits of a cell's `_status`, and helpers for coroutines.

The state of a cell is one number, so that one comparison is enough for the common cases:

    status <= ASYNC       idle. A turn can run in the step that posts the message
    status <= MAY_WAIT    idle, but turns need a worker
    larger                the actor runs or is scheduled, or waits for its start, its supervisor or its gate. The
                          message is only queued

`turns` contains the turns themselves.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, Keeper, ReplyTo, has_changed_nothing, passed_on
from dbgrains.errors import ActorFailedError, DbgrainsError, GrainError, NoReplyError, Outcome
from dbgrains.serialization.message_copy import copied
from dbgrains.util.failure_text import text_of

if TYPE_CHECKING:
    from dbgrains.actor.system import ActorSystem


class SharedRequest:
    """State of a request that several turns handle, by `reenter_after` or `capture`. Together they give one answer."""

    __slots__ = ("continuations", "is_answered", "is_kept")

    def __init__(self, *, is_answered: bool) -> None:
        self.is_answered = is_answered
        self.is_kept = False
        """True if one of the turns has taken the sender, so that the answer may come after the last of them."""
        self.continuations = 0
        """Turns that `reenter_after` has asked for, and that have not begun."""


class GatedCell(Protocol):
    """Part of a cell that `GatedReply` needs."""

    @property
    def may_act(self) -> bool:
        """True if messages and replies may leave the actor now."""

    def _fenced(self) -> DbgrainsError: ...


class _WrappedReply(ReplyTo):
    """Wraps another sender. A subclass may change the answer before it passes it on."""

    __slots__ = ("sender",)

    sender: ReplyTo

    def __eq__(self, other: object) -> bool:
        """Each `context.sender` is a new wrapper, and a program may look for it in a list or a dict."""
        return type(other) is type(self) and other.sender == self.sender

    def __hash__(self) -> int:
        return hash(self.sender)

    def kept(self, by: Keeper | None) -> None:
        self.sender.kept(by)

    def knows_key(self) -> None:
        self.sender.knows_key()

    def pid(self) -> PID:
        self.sender.begins()  # so a dead letter that comes back by this PID doesn't say "not started"
        return self.sender.pid()

    @property
    def abandoned(self) -> bool:
        return self.sender.abandoned

    @property
    def is_answered(self) -> bool:
        return self.sender.is_answered

    @property
    def hides_errors(self) -> bool:
        return self.sender.hides_errors

    @property
    def waits_until(self) -> float | None:
        return self.sender.waits_until


class GatedReply(_WrappedReply):
    """Sender that a handler of a leased activation keeps to answer later. The gate is checked for the answer, too."""

    __slots__ = ("_cell",)

    def __init__(self, cell: GatedCell, sender: ReplyTo) -> None:
        self._cell = cell
        self.sender = sender

    def reply(self, message: object, headers: Headers | None = None) -> None:
        if self._cell.may_act:
            self.sender.reply(message, headers)
        else:
            self.sender.fail(self._cell._fenced())

    def fail(self, error: DbgrainsError) -> None:
        self.sender.fail(error if self._cell.may_act else self._cell._fenced())

    def for_next_receiver(self) -> ReplyTo:
        following = self.sender.for_next_receiver()
        return self if following is self.sender else GatedReply(self._cell, following)


class PassedOnReply(_WrappedReply):
    """Sender of a request that an actor has forwarded, or taken from its context.

    A turn has run for it, and perhaps one of another receiver. So no error that it gets may say "not started", or ask
    for another attempt: the call would be sent again.
    """

    __slots__ = ("_actor", "_copy")

    def __init__(self, actor: str, sender: ReplyTo, copy: Callable[[object], object]) -> None:
        self._actor = actor
        self._copy = copy
        self.sender = sender

    @classmethod
    def of(cls, actor: str, sender: ReplyTo, copy: Callable[[object], object] = copied) -> PassedOnReply:
        """Wrap `sender` only once: a request may be forwarded more often than Python can nest calls."""
        return sender if isinstance(sender, PassedOnReply) else cls(actor, sender, copy)

    def reply(self, message: object, headers: Headers | None = None) -> None:
        self.sender.reply(self._copy(message), passed_on(headers))  # perhaps after the turn

    def fail(self, error: DbgrainsError) -> None:
        self.sender.fail(self._after_turn(error.again() if isinstance(error, GrainError) else error))  # copies details

    def no_reply(self, error: Callable[[], DbgrainsError]) -> None:
        self.sender.no_reply(error)

    def refuse_cycle(self, error: Callable[[], DbgrainsError]) -> bool:
        return self.sender.refuse_cycle(lambda: self._after_turn(error()))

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
    """Sender of a request to an actor of another process.

    That process can't know whether the caller will hear of a refusal. If it may not, the message is a dead letter here.
    If it is not known whether it has run, that is a warning.
    """

    __slots__ = ("_headers", "_message", "_system", "_target")

    def __init__(
        self, system: ActorSystem, target: PID, message: object, sender: ReplyTo, headers: Headers | None
    ) -> None:
        self._system = system
        self._target = target
        self._message = message
        self._headers = headers
        self.sender = sender

    def reply(self, message: object, headers: Headers | None = None) -> None:
        self.sender.reply(message, headers)

    def fail(self, error: DbgrainsError) -> None:
        if self.sender.hides_errors:
            if error.outcome in (Outcome.NOT_STARTED, Outcome.REJECTED):
                self._system.dead_letters.add(self._target, self._message, self.sender, self._headers, error)
                return
            if not isinstance(error, ActorFailedError | NoReplyError):  # these come from its turn
                about = {"target": str(self._target), "help": "call `respond` before `forward`, or use `send`"}
                self._system.summary.warning("forwarded request may not have run", about, error=str(error))
        self.sender.fail(error)


def actor_failed(what: str, error: BaseException) -> ActorFailedError:
    """Return the error for the requester of a failed turn. Its cause is the original error."""
    type_name = type(error).__name__
    text = text_of(error)
    failed = ActorFailedError(f"{what} failed: {type_name}: {text}", type_name=type_name, text=text)
    failed.__cause__ = error
    return failed.follow(error)
