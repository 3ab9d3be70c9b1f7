"""The reply of a generated grain's `_reenter` method, which responds through callbacks instead of returning."""

from dbgrains.actor.process import Headers, ReplyTo, Sender
from dbgrains.core.activation.methods.failures import method_error, warn_of_cancelled
from dbgrains.core.grains.method import GrainMethod, InvalidValue
from dbgrains.errors import ActorFailedError, DbgrainsError
lazy from dbgrains.core.activation.activation import GrainCell


class DeferredReply:
    """A pending reply, which `respond` or `on_error` completes during the turn or at any later time."""

    __slots__ = ("_context", "_method", "headers", "sender")

    def __init__(self, context: GrainCell, method: GrainMethod, sender: Sender, headers: Headers | None) -> None:
        self.headers = headers
        self._context = context
        self._method = method
        self.sender = sender
        context.running_turns.add_deferred(self)

    @property
    def is_oneway(self) -> bool:
        return self._method.oneway

    def respond(self, value: object = None) -> None:
        """Reply with `value`. The first response wins."""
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
        """Fail the call with an exception or an error message."""
        if self._context.running_turns.take_deferred(self):
            exception = error if isinstance(error, BaseException) else RuntimeError(error)
            failed = method_error(self._context, self._method, exception)
            if isinstance(failed, ActorFailedError):
                failed.forbid_retry()  # effects outside the turn cannot be tracked
            self._send_error(failed)
        elif isinstance(error, Exception):  # already replied, so just log it
            method_error(self._context, self._method, error, has_response=True)

    def fail(self, error: DbgrainsError) -> None:
        """Fail the call, because the activation is stopping before the method has replied."""
        if self._context.running_turns.take_deferred(self):
            if self.is_oneway:
                warn_of_cancelled(self._context, self._method)
            self._send_error(error)

    def _send_error(self, error: DbgrainsError) -> None:
        if isinstance(self.sender, ReplyTo):
            self.sender.fail(error)
