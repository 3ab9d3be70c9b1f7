"""Has the end of a method, stream or hook checked for unsaved state. `state/tracking/call_end` has the rules."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.activation.idempotency.outside_transaction import is_whole_transaction
from dbgrains.core.activation.turns.task_marker import mark_tasks
from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.core.grains.reentrancy import TurnMode
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.methods.method_handler import Invoke, MethodHandler
lazy from dbgrains.core.grains.context import GrainBase, StateLoader
lazy from dbgrains.core.grains.method import CallMessage

_DELAYS_S: Final = tuple(2**power / 1000 for power in range(10))
"""About a second in all. The other call may be a long poll, which never saves."""


def add_check_of_saves(handlers: Mapping[type, MethodHandler], cls: type[GrainBase]) -> None:
    """Wrap the methods that could leave a change unsaved. This is the innermost wrapper, so all others see its error.

    A method that replies through callbacks may save in a later turn, and so counts as a background task.
    """
    if cls.__dbgrains_states__ is None:
        return
    has_generated_defaults = cls.__dbgrains_states__.has_generated_defaults(cls)
    for handler in handlers.values():
        method = handler.method
        if method.is_stream or handler.responds_later or is_whole_transaction(getattr(cls, method.attribute)):
            continue
        if method.mode is not TurnMode.SHARED:
            handler.invoke = handler.own_invoke = _checking(handler.invoke)
        elif has_generated_defaults:
            handler.invoke = handler.own_invoke = partial(_storing_defaults, handler.invoke)
        handler.waits |= has_generated_defaults


async def _storing_defaults(invoke: Invoke, grain: GrainBase, call: CallMessage) -> object:
    result = await invoke(grain, call)
    await store_read_defaults(CURRENT_TURN.get())
    return result


def _checking(invoke: Invoke) -> Invoke:
    def run(grain: GrainBase, call: CallMessage) -> Awaitable[object]:
        return checking_saves(grain.context, invoke(grain, call))  # type: ignore[arg-type]

    return run


def checked_on_receive(cell: GrainCell, grain: GrainBase) -> Callable[[object], Awaitable[object]]:
    if is_whole_transaction(type(grain).on_receive):
        return grain.on_receive
    return lambda message: checking_saves(cell, grain.on_receive(message))


async def checking_saves[T](cell: GrainCell, code: Awaitable[T]) -> T:
    """Await the grain's code in the running turn. Raises StateError if that has left a change unsaved."""
    mark_tasks()
    try:
        result = await code
    except BaseException as error:
        await check_saved(_running_turn(cell), error)
        raise
    if (turn := _running_turn(cell)) is not None and turn.used_values is not None:
        await check_saved(turn, None, result)
    return result


def _running_turn(cell: GrainCell) -> Turn | None:
    turn = CURRENT_TURN.get()
    return turn if turn is not None and turn.cell is cell else cell._mailbox_turn


async def check_saved(turn: Turn | None, error: BaseException | None, result: object = None) -> None:
    """Check a turn whose code has ended. If a change may be a concurrent call's, first give that time to save it."""
    if turn is None or turn.used_values is None:
        return
    check = _states_of(turn).check_saved
    for delay_s in _DELAYS_S if error is None or isinstance(error, Exception) else ():
        if check(turn, result, error, may_wait=True):
            break
        try:
            await asyncio.sleep(delay_s)
        except asyncio.CancelledError as cancelled:
            check(turn, result, cancelled, may_wait=False)
            raise
    else:
        check(turn, result, error, may_wait=False)
    if error is None and turn.used_values.has_read_generated_default:
        await store_read_defaults(turn)


async def store_read_defaults(turn: Turn | None) -> None:
    """Store the generated defaults that a turn has read, before its caller can get one."""
    if turn is not None and turn.used_values is not None and turn.used_values.has_read_generated_default:
        await _states_of(turn).store_defaults(grain_in(turn.cell))
        turn.used_values.has_read_generated_default = False


def release_values(turn: Turn | None) -> None:
    """Call this once the turn's result is encoded. Until then it refers to the state's objects."""
    if turn is not None and turn.used_values is not None:
        _states_of(turn).release_values(turn)


def _states_of(turn: Turn) -> StateLoader:
    grain = grain_in(turn.cell)
    assert grain is not None
    assert grain.__dbgrains_states__ is not None
    return grain.__dbgrains_states__
