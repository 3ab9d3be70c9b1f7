"""The actor of a grain class in which no method or hook can wait. Its turns run inline, and never interleave."""

from typing import ClassVar

from dbgrains.actor.messages import Restarting, Started, Stopped, Stopping
from dbgrains.concurrency.awaitables import step_to_end
from dbgrains.core.activation.methods.invoker import GrainActor
from dbgrains.core.activation.methods.streams import stream_message
from dbgrains.core.activation.methods.waiting_invoker import WaitingGrainActor
from dbgrains.core.grains.context import ForgetGrain, GrainForgotten, HoldGrain
from dbgrains.core.grains.streams import StreamCancel, StreamNext
from dbgrains.util.can_wait import Handling, cannot_wait
lazy from dbgrains.core.activation.activation import GrainCell


class InlineGrainActor(GrainActor):
    """Turns messages into calls of a grain object whose methods and hooks never suspend, so that they need no task.
    `context` is the grain's activation, which has the current message and its sender.
    """

    __slots__ = ()
    __dbgrains_handling__: ClassVar = Handling.ASYNC_CANNOT_WAIT

    @cannot_wait
    async def receive(self, context: GrainCell) -> object:
        """Handle the current message, and return its reply. An exception in a method fails only that call."""
        message = context._message
        handler = self._handlers.get(type(message))
        if handler is None:
            return self._receive_other(context, message)
        if handler.look_up() is not handler.function:
            handler.rebind()
        if handler.waits:  # only a replaced method can
            self._restart_turn_with_waiting_actor(context)
            return None
        if handler.oneway:
            return await self._run_without_waiting(context, handler, message)

        # The rest repeats `_run_without_waiting`, to save two function calls on the hottest path.
        try:
            assert self._grain is not None
            value = await handler.invoke(self._grain, message)
        except BaseException as error:  # noqa: BLE001 - the caller gets whatever the method raises
            return self._fail_call(context, handler.method, error)
        # A simple immutable result needs no encoding or copy, unless it is an integer that is too large for msgpack.
        if type(value) in handler.bare_results and (type(value) is not int or value.bit_length() < 64):
            return value
        return self._reply(context, handler.method, value)

    def _receive_other(self, context: GrainCell, message: object) -> object:
        """Handle a message that is not a method call, and return its reply, if any.

        `step_to_end` runs a coroutine synchronously, which works because this grain never suspends.
        """
        if isinstance(message, StreamNext | StreamCancel):
            stream_message(context, message, context.kept_sender)  # sends the response itself
            return None
        if isinstance(message, ForgetGrain):
            context.deactivate()  # there is nothing to delete: a grain with stored state would suspend to load it
            return GrainForgotten()
        if isinstance(message, HoldGrain):
            self._restart_turn_with_waiting_actor(context)
            return None
        if isinstance(message, Started | Stopping | Stopped | Restarting):
            hook = self._hook(message)
            if hook is not None:
                step_to_end(self._start_traced(context, hook) if isinstance(message, Started) else hook())
            return None
        try:
            response = step_to_end(self._on_receive(context, message))
            return context.system.copy_for_wire(response)  # a local caller must not share the grain's objects
        except BaseException as error:  # noqa: BLE001 - the sender gets whatever `on_receive` raises
            self._fail_message(context, error)
            return None

    def _restart_turn_with_waiting_actor(self, context: GrainCell) -> None:
        """Return the current call to the head of the mailbox, because its method could suspend in an inline turn."""
        assert isinstance(context.actor, GrainActor)
        WaitingGrainActor.replace_inline_actor(context, context.actor)
        sender = context._keep_sender()
        context._sender = None  # so that this turn ends without a response
        context._make_box().push_front((context._message, sender, context._headers, None))
