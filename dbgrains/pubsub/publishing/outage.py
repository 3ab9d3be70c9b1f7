"""Outage: decides whether a producer without `on_error` resends a failed batch. It does no I/O.

A resent batch keeps its idempotency key. If an earlier attempt may have been published, the topic must still have that
key. A persistent topic stores it with the messages, and is asked to search them. Any other topic loses its keys with
its activation, so it is only asked for the result of the earlier attempt.
"""

from dataclasses import dataclass
from typing import Final

from dbgrains.errors import (
    ConnectionLostError,
    DeliveryFailedError,
    FencedError,
    Outcome,
    OverloadedError,
    RequestError,
    RequestTimeoutError,
    StorageUnavailableError,
)
from dbgrains.errors.full_database import is_database_full
from dbgrains.model.error_messages import DELIVERY_UNKNOWN, REPLY_WITHHELD
from dbgrains.util.backoff import backoff_s

BACKOFF_FIRST_S: Final = 0.05

BACKOFF_MAX_S: Final = 0.5

ATTEMPT_MIN_S: Final = 0.25
"""Time that must remain for another attempt. A shorter one would probably time out with an unknown outcome."""


def may_be_outage(error: Exception, *, waits_for_delivery: bool) -> bool:
    """True for the errors of a publish whose topic cannot reach the database, or has lost its lease or its member."""
    if isinstance(error, OverloadedError) or is_database_full(error):
        return False
    if isinstance(error, RequestTimeoutError):
        may_be_slow_subscriber = waits_for_delivery and error.outcome is Outcome.MAY_HAVE_RUN
        return not may_be_slow_subscriber
    return isinstance(error, StorageUnavailableError | FencedError | ConnectionLostError)


def is_reply_withheld(error: Exception) -> bool:
    """True if a retry has found that the topic handled the batch, but could not send the result.

    The topic responds again, and the batch is never resent, so later batches cannot duplicate or overtake it.
    """
    if isinstance(error, DeliveryFailedError):  # a persistent topic has found the key in its log
        return all(DELIVERY_UNKNOWN in failure.text for failure in error.result.failures)
    return type(error) is RequestError and REPLY_WITHHELD in str(error)


def is_key_retained(*, age_s: float, keep_s: float | None) -> bool:
    """True if a topic with the retention `keep_s` can find the key of a batch that was first sent `age_s` earlier."""
    return keep_s is not None and age_s < keep_s


@dataclass(slots=True)
class Outage:
    """The time during which one batch is resent."""

    first_error: Exception
    """The error that the batch fails with if the outage lasts too long."""
    ends_at: float
    backoffs: int = 0

    @classmethod
    def starting_with(cls, error: Exception, *, sent_at: float, now: float, limit_s: float) -> Outage:
        """An attempt that has timed out has already waited for the database, so its time counts towards the limit."""
        started_at = sent_at if isinstance(error, RequestTimeoutError) else now
        return cls(error, ends_at=started_at + limit_s)

    def next_backoff_s(self, *, now: float, closes_at: float, random: float) -> float | None:
        """The delay before the next attempt. None if the limit, or the producer's close, leaves no time for one."""
        delay_s = backoff_s(self.backoffs, first_s=BACKOFF_FIRST_S, max_s=BACKOFF_MAX_S, jitter=0.5, random=random)
        self.backoffs += 1
        return delay_s if now + delay_s + ATTEMPT_MIN_S <= min(self.ends_at, closes_at) else None
