"""Stores an idempotency key after its method has ended, if no commit can include it. A crash may come in between.

A method that is not a transaction has made its writes by then. And the rejection of a decorated transaction is final
only once its decorators have ended, because one of them may retry it.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from dbgrains.core.activation.turns.effects import has_effects
from dbgrains.core.grains.method import IS_TRANSACTION, GrainMethod
from dbgrains.errors import DbgrainsError
from dbgrains.state.commit.changes import Changes
from dbgrains.state.receipts.answer import is_rejection
from dbgrains.state.receipts.keyed_call import KeyReceipt, handler_of, keyed_turn, last_attempt_of
lazy from dbgrains.core.activation.turns.turn import Turn
lazy from dbgrains.state.session import StateSession

Call = Callable[[], Awaitable[object]]


def run_keyed(session: StateSession, grain: object, method: GrainMethod | None, call: Call) -> Awaitable[object]:
    """Make a keyed call of anything but an undecorated transaction. `method` is None for `on_receive`."""
    turn = keyed_turn(session)
    if turn is None or not session.supports_keys:
        return call()
    if hasattr(handler_of(grain, method), IS_TRANSACTION):
        return _run_decorators(turn, call)
    return _run_without_transaction(session, turn, method, call)


def key_of_deleting_call(session: StateSession, grain: object) -> Changes:
    """The key of a running method that is no transaction. No write can follow a deletion, so that includes it."""
    turn = keyed_turn(session)
    if turn is None or hasattr(handler_of(grain, turn.grain_method), IS_TRANSACTION):
        return Changes()
    return KeyReceipt(session, turn, turn.grain_method, is_decorated=False).deletion_outside_transaction()


async def _run_decorators(turn: Turn, call: Call) -> object:
    """Store the rejection of the last attempt, unless the decorators have made an error of it that is not final.

    If they turn an exception of the method into a rejection, that is stored, and a duplicate's transaction raises it.
    """
    try:
        result = await call()
    except BaseException as error:
        if (receipt := last_attempt_of(turn)) is not None and is_rejection(error):
            if receipt.has_own_exception:
                receipt.record_error(error)
            await receipt.write_rejection()
        raise
    if (receipt := last_attempt_of(turn)) is not None:
        await receipt.write_rejection()
    return result


async def _run_without_transaction(session: StateSession, turn: Turn, method: GrainMethod | None, call: Call) -> object:
    """Skip a duplicate, or else store the key if the method has changed a grain or stored a job, and returns.

    The lookup takes no lock, because a `@reentrant` method must not wait for a transaction.
    """
    receipt = KeyReceipt(session, turn, method, is_decorated=False)
    if (duplicate := await receipt.find()) is not None:
        return duplicate.result
    version = session.version
    result = await call()
    has_saved = session.version > version and has_effects(turn)  # the version alone may be due to an interleaved call
    if has_saved or (turn.has_outside_change and (session.has_data or session.keys.can_stand_alone)):
        with suppress(DbgrainsError):  # the method has succeeded, and the activation still caches its reply
            await receipt.write_result(result)
    return result
