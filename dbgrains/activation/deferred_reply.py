"""The reply of a generated grain's `_reenter` method, which responds through callbacks instead of returning."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dbgrains.activation.failures import method_error, warn_of_cancelled
from dbgrains.actor.process import Headers, ReplyTo, Sender
from dbgrains.errors import ActorFailedError, DbgrainsError
from dbgrains.grains.method import GrainMethod, InvalidValue

if TYPE_CHECKING:
    from dbgrains.activation.activation import TypedCell


class DeferredReply:
    """The reply to a call whose method answers by `respond` or `on_error`, in its turn or any time later."""

    __slots__ = ("_context", "_method", "headers", "sender")

    def __init__(self, context: TypedCell, method: GrainMethod, sender: Sender, headers: Headers | None) -> None:
        self.headers = headers
        self._context = context
        self._method = method
        self.sender = sender
        context.running_turns.add_deferred(self)

    @property
    def is_oneway(self) -> bool:
        return self._method.oneway

    def respond(self, value: Any = None) -> None:
        """Answer with `value`. Only the first answer counts."""
        if not self._context.running_turns.take_deferred(self):
            return
        try:
            reply = self._method.reply(value)
        except InvalidValue as invalid:
            self._send_error(invalid.error)
        else:
            if isinstance(self.sender, ReplyTo):
                self.sender.reply(reply)

    def on_error(self, error: BaseException | str) -> None:
        """Answer with an error: an exception, or the text of one."""
        if self._context.running_turns.take_deferred(self):
            exception = error if isinstance(error, BaseException) else RuntimeError(error)
            failed = method_error(self._context, self._method, exception)
            if isinstance(failed, ActorFailedError):
                failed.forbid_retry()  # the work may have gone on outside of the turn, where its effects are not seen
            self._send_error(failed)
        elif isinstance(error, Exception):  # it has answered, so only the log can tell
            method_error(self._context, self._method, error, is_answered=True)

    def fail(self, error: DbgrainsError) -> None:
        """Answer with `error`, because the activation ends before the method has answered."""
        if self._context.running_turns.take_deferred(self):
            if self.is_oneway:
                warn_of_cancelled(self._context, self._method)
            self._send_error(error)

    def _send_error(self, error: DbgrainsError) -> None:
        if isinstance(self.sender, ReplyTo):
            self.sender.fail(error)
