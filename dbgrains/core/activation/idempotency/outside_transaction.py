"""Deduplicates the keyed calls of code that runs outside a transaction: a plain method, or decorators around one.

`state.receipts.key_after_call` stores their keys. A duplicate must also skip the decorators, which may have side
effects or reject it.

The state store has only the transaction's result, from which the decorators make the reply. So the activation caches
that reply. A duplicate gets it once the store has confirmed the key, because a database failover may have undone the
commit. Without a cached reply, as after a reactivation, the decorators run around the stored result.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from dbgrains.core.activation.idempotency.keyed_run import KeyedRun
from dbgrains.core.activation.idempotency.queries import keyed_run_in
from dbgrains.core.activation.methods.method_handler import Invoke
from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.core.grains.codec import PASSES_ARGUMENTS_ON
from dbgrains.core.grains.method import IS_TRANSACTION
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.model.headers import IDEMPOTENCY_HEADER
lazy from dbgrains.core.activation.methods.method_handler import MethodHandler
lazy from dbgrains.core.grains.context import GrainBase
lazy from dbgrains.core.grains.method import CallMessage, GrainMethod


def is_decorated_transaction(function: object) -> bool:
    """True if another decorator wraps a `@transaction`. `functools.wraps` has then copied the transaction's markers."""
    return hasattr(function, IS_TRANSACTION) and getattr(function, PASSES_ARGUMENTS_ON, None) is not function


def add_deduplication(handlers: Mapping[type, MethodHandler], cls: type[GrainBase]) -> None:
    """Wrap the handlers that may save. Interceptors are added afterwards, so they see every duplicate."""
    if cls.__dbgrains_states__ is None:
        return
    for handler in handlers.values():
        method = handler.method
        may_save = handler.waits and method.mode is not TurnMode.SHARED
        has_result = not (handler.responds_later or method.is_stream)
        if may_save and has_result and not is_whole_transaction(getattr(cls, method.attribute)):
            handler.invoke = handler.own_invoke = _unless_duplicate(method, handler.invoke)


def is_whole_transaction(function: object) -> bool:
    """True if all code of a method is in its transaction."""
    return hasattr(function, IS_TRANSACTION) and not is_decorated_transaction(function)


def receive_unless_duplicate(
    grain: GrainBase, on_receive: Callable[[object], Awaitable[object]], message: object
) -> Awaitable[object]:
    """Call the grain's `on_receive`, or respond with the cached reply to an earlier message with this idempotency key.

    A cached reply alone does not prove a duplicate: a database failover may have undone the earlier transaction. That
    transaction has also stored the key, so the reply is used only if the state store still has it.
    """
    turn = CURRENT_TURN.get()
    if turn is None or is_whole_transaction(type(grain).on_receive):
        return on_receive(message)
    run = partial(_run_keyed, grain, None, partial(on_receive, message))  # None selects `on_receive`
    if (earlier := _earlier_run(turn)) is None:
        return run()

    async def replay_if_committed() -> object:
        if not await _is_key_stored(grain, method=None):
            return await run()
        turn.cell.respond(earlier.sent_reply, earlier.sent_headers)
        return None

    return replay_if_committed()


def _unless_duplicate(method: GrainMethod, invoke: Invoke) -> Invoke:
    """Wrap `invoke` so that a call with a known idempotency key gets the cached reply, and skips the method.

    The state store must still have the key. Otherwise a database failover has undone the earlier transaction, or the
    key has expired, and the method runs again.
    """

    async def replay_if_committed(grain: GrainBase, call: CallMessage, turn: Turn, cached_reply: object) -> object:
        if not await _is_key_stored(grain, method):
            return await _run_keyed(grain, method, partial(invoke, grain, call))
        # A returned value would be encoded as the method's result. This hook makes the turn send a finished reply.
        turn.replayed_reply = lambda _result: cached_reply
        return None

    def run(grain: GrainBase, call: CallMessage) -> object:
        turn = CURRENT_TURN.get()
        if turn is None or turn.headers is None or IDEMPOTENCY_HEADER not in turn.headers:
            return invoke(grain, call)
        if (earlier := _earlier_run(turn)) is None:
            return _run_keyed(grain, method, partial(invoke, grain, call))
        return replay_if_committed(grain, call, turn, earlier.sent_reply)

    return run


def _run_keyed(
    grain: GrainBase, method: GrainMethod | None, call: Callable[[], Awaitable[object]]
) -> Awaitable[object]:
    states = grain.__dbgrains_states__
    return call() if states is None else states.run_keyed(grain, method, call)


def _earlier_run(turn: Turn) -> KeyedRun | None:
    """The earlier run with this turn's idempotency key, if its reply is cached."""
    if turn.headers is None or (key := turn.headers.get(IDEMPOTENCY_HEADER)) is None:
        return None
    run = keyed_run_in(turn.cell, key)
    return None if run is None else run.run_to_confirm


async def _is_key_stored(grain: GrainBase, method: GrainMethod | None) -> bool:
    """True if the state store has the idempotency key of the running call to `method`, or to `on_receive` if None."""
    states = grain.__dbgrains_states__
    return states is not None and await states.has_stored_key(grain, method)
