"""Turns a failure of grain code into the error that the caller gets, and logs it.

An exception in a method fails the call, not the grain. The exceptions are a cancellation by the system and a signal
that ends the process: `check_failed` raises those again, so that the cell handles them.
"""

import asyncio
from typing import cast

from dbgrains.actor.cells.shared_requests import take_replaced_sender
from dbgrains.actor.pid import PID
from dbgrains.actor.process import ReplyTo
from dbgrains.actor.timers import timer_of
from dbgrains.core.activation.turns.effects import has_effects
from dbgrains.core.activation.turns.job_attempt import is_suspension
from dbgrains.core.activation.turns.open_transaction import is_in_transaction_across
from dbgrains.core.activation.turns.outage import reported_error
from dbgrains.core.activation.turns.queries import interleaved_turn
from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.core.grains.method import GrainMethod, InvalidValue
from dbgrains.errors import (
    DbgrainsError,
    FencedError,
    GrainError,
    Outcome,
    StorageUnavailableError,
    TransactionAbortedError,
)
from dbgrains.errors.driver_errors import name_driver_error
from dbgrains.errors.failure import is_exit_by_signal, is_failure
from dbgrains.errors.failure_text import group_details, message_of, traceback_of
from dbgrains.errors.non_retryable import NON_RETRYABLE_GROUP, is_non_retryable
from dbgrains.remote.failure import plain_error
from dbgrains.serialization.exceptions.kept_class import class_record_of, hint_at_keep_class, with_kept_class
from dbgrains.serialization.web import dump_shown
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.grains.kind import GrainKind


def fail_call(cell: GrainCell, error: DbgrainsError) -> None:
    """Fail the call that holds the mailbox, and the one that `apply` has replaced in this turn, if any."""
    for sender in (cell.kept_sender, cell._fenced_sender(take_replaced_sender(cell))):
        if isinstance(sender, ReplyTo):
            sender.fail(error)


def fenced_before_start(cell: GrainCell) -> DbgrainsError:
    """The error for a call that could not start because the activation has no valid lease."""
    if cell.fence is not None and cell.fence.rejection is not None:
        return cell.fence.rejection()
    return FencedError(
        f"{cell.describe()} is fenced: it has no valid lease; nothing was run", outcome=Outcome.NOT_STARTED
    )


def method_error(
    cell: GrainCell, method: GrainMethod, error: BaseException, *, has_response: bool = False
) -> DbgrainsError:
    """The error for the caller of a method that has raised `error`.

    `InvalidValue` wraps a ready-made error about arguments or a result. The caller of a one-way method does not wait,
    so its errors are logged.
    """
    if isinstance(error, InvalidValue) and not method.oneway:
        if error.error.outcome is Outcome.RAN:  # an invalid result is the grain's bug, unlike invalid arguments
            about = {"identity": cell.identity}
            cell.system.summary.report_bug(
                "grain method failed", about, error.error, kind=cell.kind, method=method.name
            )
        return error.error
    if isinstance(error, TransactionAbortedError) and is_in_transaction_across():
        return error  # the method is one of its calls, and has only passed that on
    if method.oneway and (_is_cancelled_by_system(cell, error) or is_exit_by_signal(error)):
        warn_of_cancelled(cell, method)
    has_caller = not (method.oneway or has_response) and timer_of(cell.headers) is None
    return grain_error(cell, method.name, error, has_caller=has_caller, is_repeatable=method.repeatable)


def message_error(cell: GrainCell, error: BaseException) -> DbgrainsError:
    """The error for the sender of a message for which `on_receive` has raised `error`."""
    if isinstance(error, InvalidValue):
        return error.error
    return grain_error(cell, f"on_receive({type(cell._message).__name__})", error, has_caller=cell._sender is not None)


def grain_error(
    cell: GrainCell, what: str, error: BaseException, *, has_caller: bool, is_repeatable: bool = False
) -> GrainError:
    """Log an exception of the grain's code, and wrap it for the caller. `what` names the method that has raised it.

    The result is retryable only if the exception is, and a retry cannot repeat a side effect: the turn had none, or its
    method `is_repeatable`.
    """
    check_failed(cell, error)  # re-raises a cancellation by the system, or a process exit
    traceback = traceback_of(error) if cast("GrainKind", cell.hosted.kind).tracebacks else None
    _log_unless_expected(cell, what, error, has_caller=has_caller)
    reported = reported_error(error)  # a database driver's connection error is reported as a storage outage
    if isinstance(error, GrainError):
        wrapped = plain_error(error, traceback, dump_shown)
        if has_caller:
            hint_at_keep_class(error)
    else:
        type_name, text = type(reported).__name__, message_of(reported)
        if isinstance(error, asyncio.CancelledError) and not text:
            text = "a task or future that it awaited was cancelled"
        wrapped = GrainError(
            f"{cell.kind}/{cell.identity:.80}.{what} failed: {type_name}: {text}{group_details(reported)}",
            details={NON_RETRYABLE_GROUP: True} if is_non_retryable(error) else None,
            type_name=type_name,
            text=text,
            traceback=traceback,
        )
        if isinstance(reported, StorageUnavailableError):
            name_driver_error(wrapped, reported._driver_type_name)
    wrapped.__cause__ = error
    wrapped.follow(reported)  # takes over whether the outcome is unknown, and whether and when to retry
    turn = CURRENT_TURN.get() or cell._mailbox_turn
    if isinstance(error, TimeoutError) and turn is not None and turn.has_unreported_write:
        wrapped.leave_open()  # `turn_timeout_s`, or the grain's own timeout, has interrupted a write
    if wrapped.retryable and not is_repeatable and has_effects(turn):
        wrapped.forbid_retry()
    return with_kept_class(wrapped, class_record_of(error)) if isinstance(error, GrainError) else wrapped


def _log_unless_expected(cell: GrainCell, what: str, error: BaseException, *, has_caller: bool) -> None:
    """Log a failure, unless it is a `GrainError` that reaches a caller, or that only reports a suspended job."""
    turn = interleaved_turn(cell)
    caller = cell._sender if turn is None else turn.caller  # reading `cell.sender` would defer the response
    if isinstance(caller, PID) or (caller is not None and (caller.has_response or caller.abandoned)):
        has_caller = False  # errors are not sent to actors, and the other callers no longer wait
    is_expected = isinstance(error, GrainError) and (has_caller or is_suspension(error))
    if not is_expected:
        cell.system.summary.failure(
            "grain method failed",
            {"identity": cell.identity},
            error,
            cluster=cell.system.name,
            member=cell.system.id,
            kind=cell.kind,
            method=what,
            type=type(error).__name__,
        )


def warn_of_cancelled(cell: GrainCell, method: GrainMethod) -> None:
    """Log that a one-way call did not finish. It has no caller to report that to."""
    about = {"identity": cell.identity}
    cell.system.summary.warning(
        "one-way call cancelled while it ran", about, member=cell.system.id, kind=cell.kind, method=method.name
    )


def check_failed(cell: GrainCell, error: BaseException) -> None:
    """Raise `error` again unless it is a failure of the grain's own code."""
    if not is_failure(error) or _is_cancelled_by_system(cell, error):
        raise error


def _is_cancelled_by_system(cell: GrainCell, error: BaseException) -> bool:
    return isinstance(error, asyncio.CancelledError) and cell.system.workers.cancels(asyncio.current_task())


def report_callback_error(cell: GrainCell, scheduling_turn: Turn | None, error: BaseException) -> None:
    """Send the error of a `reenter_after` callback to the caller that waits for the callback, or else log it."""
    if scheduling_turn is not None and scheduling_turn.cell is cell:
        # A method that replies through callbacks may have left its reply to this one.
        reply = scheduling_turn.deferred_reply
        if reply is not None and reply in cell.running_turns.deferred:  # not sent yet
            check_failed(cell, error)  # re-raises a cancellation by the system, or a process exit
            reply.on_error(error)
            return
    has_caller = cell._sender is not None
    fail_call(cell, grain_error(cell, "reenter_after callback", error, has_caller=has_caller))
