"""The rule for a method that is called with an idempotency key, and is no transaction.

After a crash, dbgrains' own retry runs it again, and repeats its calls. So these follow the rule of a transaction's
direct calls (`calling_transaction`): unless they are keyed or `@idempotent`, they can only read.

Jobs, reminders and a workflow's calls also carry a key, but dbgrains has chosen it, and the rule does not apply.
"""

from typing import Final

from dbgrains.actor.fence import with_header
from dbgrains.core.activation.hosted_grain import grain_in, is_built_in
from dbgrains.core.activation.turns.call_chain import call_name
from dbgrains.core.activation.turns.turn import CURRENT_TURN
from dbgrains.core.grains.idempotency_key import QUEUE_HEADERS
from dbgrains.core.grains.method import IS_TRANSACTION, CallMessage
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import ConfigError
from dbgrains.model.headers import IDEMPOTENCY_HEADER, RUN_HEADER, TRANSACTION_HEADER
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.core.activation.turns.turn import Turn
lazy from dbgrains.core.activation.view import ActivationView

KEYED: Final = " (a keyed call)"
"""Ends the caller's name in `TRANSACTION_HEADER` if the mark is for this rule. Release 0.11 only prints that name."""

PASS_KEY: Final = "idempotency_key=self.context.idempotency_key"

NUMBER_KEYS: Final = 'Equal calls with one key count as one, so in a loop pass `key and f"{key}:{number}"`'

_OWN_KEY_HEADERS: Final = QUEUE_HEADERS | {RUN_HEADER}


def _has_callers_key(headers: Headers | None) -> bool:
    return headers is not None and IDEMPOTENCY_HEADER in headers and _OWN_KEY_HEADERS.isdisjoint(headers)


def keyed_method_name(cell: ActivationView | None = None) -> str:
    """The grain and method of the running code, if the rule applies to it. Otherwise empty.

    A method that cannot suspend has no `Turn`, so it is found only through its `cell`.
    """
    turn = CURRENT_TURN.get()
    if turn is not None and not turn.is_over:
        cell = turn.cell
    elif turn is not None or cell is None or not cell.is_in_handler():  # a background task
        return ""
    if not _has_callers_key(cell.headers) or (grain := grain_in(cell)) is None or is_built_in(grain):
        return ""
    name = attribute = "on_receive"
    if isinstance(cell.message, CallMessage):
        is_middleware = turn is not None and not turn.is_method
        if is_middleware or cell.message.method.repeatable:
            return ""
        name, attribute = cell.message.method.name, cell.message.method.attribute
    is_transaction = hasattr(getattr(type(grain), attribute, None), IS_TRANSACTION)
    return "" if is_transaction else call_name(cell.kind, cell.identity, name)


def check_not_repeated(effect: str, remedy: str, cell: ActivationView | None = None) -> None:
    """Raise ConfigError if the rule applies to the running code. `effect` completes the sentence "it cannot ..."."""
    if caller := keyed_method_name(cell):
        raise ConfigError(
            f"{caller} cannot {effect}, because it has an idempotency key and is no transaction, so its retry after a "
            f"crash would do that again. It was not done. {remedy}. {NUMBER_KEYS}. If all of {caller} is safe to "
            "repeat, mark it @idempotent"
        )


def headers_in_keyed_turn(turn: Turn, message: object, headers: Headers | None) -> Headers | None:
    """The headers for a call that `turn` makes. Either they have the mark, or the turn records a possible change."""
    if turn.is_over or not _has_callers_key(turn.headers) or TRANSACTION_HEADER in (headers or ()):
        return headers
    method = message.method if isinstance(message, CallMessage) else None
    if not (IDEMPOTENCY_HEADER in (headers or ()) or (method is not None and method.repeatable)):
        if method is not None and method.oneway:  # its caller would not learn of the callee's refusal
            check_not_repeated(f"call the @oneway method {method.full_name}", f"Give that call `{PASS_KEY}`")
        if caller := keyed_method_name():
            return with_header(headers, TRANSACTION_HEADER, caller + KEYED)
    turn.has_outside_change |= method is None or method.mode is not TurnMode.SHARED
    return headers
