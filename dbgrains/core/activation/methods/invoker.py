"""The actor that wraps a grain object, and turns messages into calls of its methods and hooks.

The cell passes each message to `receive`. The class of a call message selects a `MethodHandler`, and the method's
return value becomes the reply. An exception fails the call but not the grain (`failures.py`).

`GrainActor` is the base class of the actors in `inline_invoker.py` and `waiting_invoker.py`.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial

from dbgrains.actor.cells.status import APPLIED
from dbgrains.actor.messages import Restarting, Started, Stopped, Stopping
from dbgrains.core.activation.idempotency.outside_transaction import receive_unless_duplicate
from dbgrains.core.activation.methods.failures import fail_call, message_error, method_error
from dbgrains.core.activation.methods.saved_changes import checked_on_receive, release_values
from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.method import CallMessage, InvalidValue
from dbgrains.model.headers import IDEMPOTENCY_HEADER
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.methods.method_handler import MethodHandler
lazy from dbgrains.core.grains.kind import GrainKind
lazy from dbgrains.core.grains.method import GrainMethod


class GrainActor:
    """Turns messages into calls of the user's grain object. `context` is always the grain's activation."""

    __slots__ = ("_grain", "_handlers", "_kind")

    def __init__(self, kind: GrainKind, grain: GrainBase | None, handlers: Mapping[type, MethodHandler]) -> None:
        self._kind = kind
        self._grain = grain
        self._handlers = handlers

    @property
    def grain(self) -> GrainBase | None:
        """The user's grain object, or None until it is created."""
        return self._grain

    @property
    def starts_without_work(self) -> bool:
        """True if the grain exists and has nothing to do at activation."""
        if self._grain is None:
            return False
        cls = type(self._grain)
        return cls.on_started is GrainBase.on_started and not cls.__dbgrains_participants__

    @property
    def stops_without_work(self) -> bool:
        """True if the grain has nothing to do or close at deactivation."""
        if self._grain is None:
            return False
        cls = type(self._grain)
        has_hooks = cls.on_stopping is not GrainBase.on_stopping or cls.on_stopped is not GrainBase.on_stopped
        return not has_hooks and not self.has_pending_saves

    @property
    def has_stopping_hook(self) -> bool:
        grain = self._grain
        if grain is None or grain.__dbgrains_is_forgotten__:
            return False
        return type(grain).on_stopping is not GrainBase.on_stopping

    @property
    def has_pending_saves(self) -> bool:
        """True if the grain has called `save_later`, and the changes are not stored yet."""
        if (grain := self._grain) is not None:
            for participant in grain.__dbgrains_participants__:
                if participant.has_pending_saves(grain):
                    return True
        return False

    def notify_deactivated(self) -> None:
        """Notify the components that take part in the grain's lifecycle, such as its declared state."""
        if (grain := self._grain) is not None:
            for participant in grain.__dbgrains_participants__:
                participant.deactivated(grain)

    def dispose_participants(self) -> None:
        """Let those components free their memory, after the last of the grain's code has run."""
        if (grain := self._grain) is not None:
            for participant in grain.__dbgrains_participants__:
                participant.dispose(grain)

    def receive(self, context: GrainCell) -> object:
        raise NotImplementedError

    async def _run_without_waiting(self, context: GrainCell, handler: MethodHandler, message: CallMessage) -> object:
        """Run a method that cannot wait. It needs no `Turn`, because nothing can interleave with it."""
        method = handler.method
        try:
            if method.attribute in context.hosted.checks.finished:
                assert self._grain is not None
                value = await handler.invoke(self._grain, message)
            else:
                value = await self._invoke_checked(context, handler, message)
            value = oneway_reply(context, method) if method.oneway else method.reply(value)
        except BaseException as error:  # noqa: BLE001 - the caller gets whatever the method raises
            value = self._fail_call(context, method, error)
        if context._mailbox_turn is not None:
            release_values(context._mailbox_turn)
        return value

    async def _invoke_checked(self, context: GrainCell, handler: MethodHandler, message: CallMessage) -> object:
        with context.hosted.checks.around(self._grain, handler.method.attribute):
            assert self._grain is not None
            return await handler.invoke(self._grain, message)

    def _reply(self, context: GrainCell, method: GrainMethod, value: object) -> object:
        try:
            return method.reply(value)
        except InvalidValue as invalid:
            return self._fail_call(context, method, invalid)

    def _fail_call(self, context: GrainCell, method: GrainMethod, error: BaseException) -> object:
        """Send a method's exception to its caller, and return None as the turn's reply.

        The exception of a one-way method is only logged, and the reply is the usual acknowledgement.
        """
        error_for_caller = method_error(context, method, error)
        is_sender_replaced = context._status & APPLIED  # by `context.apply`, with the sender of an earlier message
        if method.oneway and not is_sender_replaced:
            return method.accepted
        fail_call(context, error_for_caller)
        return None

    def _fail_message(self, context: GrainCell, error: BaseException) -> None:
        fail_call(context, message_error(context, error))

    def _on_receive(self, context: GrainCell, message: object) -> Awaitable[object]:
        """Call the grain's `on_receive` in the message's trace context."""
        grain = self._grain
        assert grain is not None
        has_key = context._headers is not None and IDEMPOTENCY_HEADER in context._headers
        receive = grain.on_receive if grain.__dbgrains_states__ is None else checked_on_receive(context, grain)
        if has_key:
            receive = partial(receive_unless_duplicate, grain, receive)
        if self._kind.around_receive:
            for around in self._kind.around_receive.values():
                receive = partial(_receive_within, around(context, context.headers), receive)
        propagation = context._system.propagation
        if propagation is None:
            return receive(message)
        name, headers = type(message).__name__, context.headers
        return propagation.run(context, name, headers, lambda: receive(message))  # type: ignore[no-any-return]

    def _start_traced(self, context: GrainCell, start: Callable[[], Awaitable[None]]) -> Awaitable[None]:
        """Call `start` in the trace context of the oldest call that waits for the activation."""
        propagation = context._system.propagation
        if propagation is None:
            return start()
        pending = context.transition
        headers = None
        if pending is not None and pending.oldest is not None:
            _, _, headers, _ = pending.oldest
        return propagation.run(context, "on_started", headers, start)  # type: ignore[no-any-return]

    def _hook(self, message: object) -> Callable[[], Awaitable[None]] | None:
        """The grain's hook for a lifecycle message. None if there is nothing to run."""
        grain = self._grain
        if grain is None:  # its async factory has failed, or has not run
            return None
        if isinstance(message, Started):
            return None if self.starts_without_work else grain.on_started
        if isinstance(message, Stopping):  # a deleted grain must not save anything
            return None if grain.__dbgrains_is_forgotten__ else grain.on_stopping
        if isinstance(message, Stopped | Restarting):  # a restart discards this grain object too
            return grain.on_stopped
        return None


async def _receive_within(
    manager: AbstractContextManager[object] | None, receive: Callable[[object], Awaitable[object]], message: object
) -> object:
    with manager or nullcontext():
        return await receive(message)


def oneway_reply(context: GrainCell, method: GrainMethod) -> object:
    """The reply of a one-way method. None after `apply`, because the applied message's sender must not get it."""
    return None if context._status & APPLIED else method.accepted
