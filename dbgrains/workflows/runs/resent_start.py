"""Keeps a resent start from starting a second run.

A resend that finds no run cannot tell whether its first attempt was lost, or its run has ended and expired. Only the
time can: no run expires within `keep` of the first attempt. The host estimates that time, with a margin for network
delay, and rejects the resend if in doubt. The caller has the exact time, and so makes the final decision.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from dbgrains.core.activation.turns.turn import CURRENT_TURN
from dbgrains.core.grains.idempotency_key import unsure_since
from dbgrains.core.grains.method import InvalidValue
from dbgrains.errors import GrainError, Outcome, RequestError
from dbgrains.jobs.queue.calls import job_of

_MAY_HAVE_EXPIRED: Final = "run_may_have_expired"


def check_cannot_have_expired(run_id: str, keep_s: float, now: float, *, is_child: bool) -> None:
    """Called if a request to start a run finds none. Raises if starting it could execute the workflow twice.

    For example, the first request starts the run, but its reply is lost. The run ends, and is deleted after `keep_s`.
    A resend after that looks like a new request. An earlier resend is safe, because it would have found the run.
    """
    turn = CURRENT_TURN.get()
    if turn is None or not turn.headers or job_of(turn.headers) is not None:
        return  # a job is never rejected, because its queue would retry it anyway
    first_sent_at = unsure_since(turn.headers, turn.waits_until)  # infinite unless an earlier attempt may have run
    if first_sent_at + keep_s > now:
        return
    text = (
        f"run {run_id} may have ended and expired before its start was retried, so it was not started again. "
        f"The workflow keeps its runs for only {keep_s:g} s: raise `keep` or `keep_failed`"
    )
    # `first_sent_at` is only a cautious estimate. The caller has the exact time, and resends if that is recent enough.
    # A parent run does so after any unknown outcome, and other callers (`send_start`) after this error code.
    if is_child:  # `InvalidValue` only makes the parent get the inner error, instead of a GrainError
        raise InvalidValue(RequestError(text, outcome=Outcome.MAY_HAVE_RUN))
    raise GrainError(text, code=_MAY_HAVE_EXPIRED, details={"keep_s": keep_s})


async def send_start[T](send: Callable[[], Awaitable[T]], now: Callable[[], float]) -> T:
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
