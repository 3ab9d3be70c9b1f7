"""Keeps the order of one sender's jobs if one of them has `across=True`.

That method waits for its grains without holding the mailbox, so the next job would overtake it. Instead, the sender's
later jobs wait outside the mailbox, and delay nothing else.
"""

from collections.abc import Mapping
from typing import Final

from dbgrains.actor.process import ReplyTo
from dbgrains.actor.reply import FencedReply
from dbgrains.core.activation.turns.across import is_moving
from dbgrains.model.headers import OUTBOX_HEADER
lazy from dbgrains.actor.mailbox import Queued
lazy from dbgrains.actor.process import Headers, Sender
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.methods.method_handler import MethodHandler
lazy from dbgrains.core.activation.turns.turn import Turn

_LATER_JOBS: Final = "later jobs"
"""Key in `Turn.extensions`: the jobs that wait for this one."""


def _sender_of(headers: Headers | None) -> str:
    """The grain with which a job is stored. Empty if the call is no job."""
    return "" if headers is None else headers.get(OUTBOX_HEADER, "").partition(" ")[0]


def job_ahead(cell: GrainCell, handlers: Mapping[type, MethodHandler], headers: Headers | None) -> Turn | None:
    """The running job with `across=True` for which the call with these headers must wait, if any."""
    if cell._running_turns is not None and (sender := _sender_of(headers)):
        for turn in cell._running_turns.interleaved:
            handler = handlers.get(type(turn.message))
            if handler is not None and handler.is_across and _sender_of(turn.headers) == sender:
                return turn
    return None


def wait_behind(turn: Turn, cell: GrainCell) -> None:
    """Set the current job aside until `turn` has ended."""
    caller, cell._sender = cell._keep_sender(), None  # so that this turn ends without a response
    _later_jobs(turn).append(_queued_again(cell._message, caller, cell._headers))


def keep_if_moving(turn: Turn, error: BaseException) -> None:
    """If the grain has stopped before the job of `turn` could start, let `resume_jobs` pass it on with the later ones.

    Its sender would resend it too, but only after those.
    """
    if is_moving(error) and turn.cell.running_turns.is_finishing:
        caller, turn.caller = turn.caller, None
        caller = caller.sender if isinstance(caller, FencedReply) else caller
        _later_jobs(turn).insert(0, _queued_again(turn.message, caller, turn.headers))


def _later_jobs(turn: Turn) -> list[Queued]:
    turn.extensions = turn.extensions or {}
    jobs: list[Queued] = turn.extensions.setdefault(_LATER_JOBS, [])
    return jobs


def _queued_again(message: object, caller: Sender, headers: Headers | None) -> Queued:
    if isinstance(caller, ReplyTo):
        caller.waits_again()
    return message, caller, headers, None


def resume_jobs(turn: Turn) -> None:
    """Return the jobs that have waited behind `turn` to the head of the mailbox, where they were."""
    turn.message = None  # no further job may wait for it
    jobs: list[Queued] = (turn.extensions or {}).pop(_LATER_JOBS, [])
    if jobs:
        turn.cell.put_back(jobs)
