"""Prepares the handlers of methods with `across=True`. `state/across` has their transactions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from dbgrains.core.activation.methods.interceptor import set_invoke
from dbgrains.core.activation.turns.effects import has_effects
from dbgrains.core.activation.turns.turn import CURRENT_TURN
from dbgrains.core.grains.class_errors import reject
from dbgrains.core.grains.method import ACROSS, InvalidValue
from dbgrains.core.overload.overtaking import STORED_CALL_HEADERS
from dbgrains.errors import TransactionAbortedError

if TYPE_CHECKING:
    from dbgrains.core.activation.methods.method_handler import Invoke, MethodHandler
    from dbgrains.core.grains.context import GrainBase
    from dbgrains.core.grains.method import CallMessage


def enable_across(handlers: Mapping[type, MethodHandler], cls: type[GrainBase]) -> None:
    """Make the calls of these methods start without holding the mailbox."""
    for handler in handlers.values():
        function = getattr(cls, handler.method.attribute)
        if getattr(function, ACROSS, None) is None:
            continue
        if not handler.is_simple:
            reason = "its contract is @oneway, @readonly or @reentrant, which a transaction across grains cannot be"
            reject(cls, handler.method.attribute, function, reason)
        handler.is_across, handler.is_simple = True, False
        set_invoke(handler, _reporting_aborts(handler.invoke))


def _reporting_aborts(invoke: Invoke) -> Invoke:
    """Give the caller an abort as itself, and not as a GrainError, unless a retry could repeat a side effect.

    For a job, a reminder or a workflow's step, it is a failed attempt like any other.
    """

    async def run(grain: GrainBase, call: CallMessage) -> object:
        try:
            return await invoke(grain, call)
        except TransactionAbortedError as error:
            turn = CURRENT_TURN.get()
            if turn is None or has_effects(turn) or not STORED_CALL_HEADERS.isdisjoint(turn.headers or ()):
                raise
            raise InvalidValue(error) from None

    return run
