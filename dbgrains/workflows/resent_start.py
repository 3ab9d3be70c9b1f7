"""Keeps a resent start from starting a second run.

A resend that finds no run cannot tell whether its first attempt was lost, or its run has ended and expired. Only the
time can: no run expires within `keep` of the first attempt. The host estimates that time, with a margin for network
delay, and rejects the resend if in doubt. The caller has the exact time, and so makes the final decision.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from dbgrains.activation.turn import CURRENT_TURN
from dbgrains.errors import GrainError, Outcome, RequestError
from dbgrains.grains.idempotency_key import IDEMPOTENCY_HEADER, unsure_since

T = TypeVar("T")

_MAY_HAVE_EXPIRED: Final = "run_may_have_expired"


def check_cannot_have_expired(run_id: str, keep_s: float, now: float) -> None:
    """Called by the host if a start finds no run. Raises the GrainError that `send_start` handles.

    Jobs and parents send an idempotency key. They do not use `send_start`, and are never rejected.
    """
    turn = CURRENT_TURN.get()
    if turn is None or not turn.headers or IDEMPOTENCY_HEADER in turn.headers:
        return
    if unsure_since(turn.headers, turn.waits_until) + keep_s <= now:
        text = (
            f"run {run_id} may have ended and expired before its start was retried, so it was not started again. "
            f"The workflow keeps its runs for only {keep_s:g} s: raise `keep` or `keep_failed`"
        )
        raise GrainError(text, code=_MAY_HAVE_EXPIRED, details={"keep_s": keep_s})


async def send_start(send: Callable[[], Awaitable[T]], now: Callable[[], float]) -> T:
    """Send a start. If its host finds no run within `keep` of the first attempt, there was none, so send it again."""
    first_sent_at = now()
    while True:
        try:
            return await send()
        except GrainError as error:
            if error.code != _MAY_HAVE_EXPIRED:
                raise
            if now() - first_sent_at >= error.details["keep_s"]:
                raise RequestError(error.text, outcome=Outcome.MAY_HAVE_RUN) from None
