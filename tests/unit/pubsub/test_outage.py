"""The rules by which a producer without `on_error` resends a batch."""

import pytest

from dbgrains import (
    FencedError,
    NoMemberForKindError,
    Outcome,
    QueueTimeoutError,
    RequestTimeoutError,
    StorageUnavailableError,
    TopicOverloadedError,
)
from dbgrains.pubsub.publishing.outage import Outage, is_key_retained, may_be_outage


@pytest.mark.parametrize(
    ("error", "if_accepted", "if_delivered"),
    [
        (StorageUnavailableError("down"), True, True),
        (FencedError("no lease"), True, True),
        (RequestTimeoutError("not sent", outcome=Outcome.NOT_STARTED), True, True),
        (RequestTimeoutError("no response"), True, False),
        (QueueTimeoutError("busy", waited_s=1), False, False),
        (TopicOverloadedError("full"), False, False),
        (NoMemberForKindError("no host"), False, False),
        (ValueError("bug"), False, False),
    ],
)
def test_errors_that_may_be_an_outage(error: Exception, if_accepted: bool, if_delivered: bool):
    assert may_be_outage(error, waits_for_delivery=False) is if_accepted
    assert may_be_outage(error, waits_for_delivery=True) is if_delivered


@pytest.mark.parametrize(("keep_s", "expected"), [(None, False), (5, False), (60, True)])
def test_only_a_long_enough_retention_keeps_a_key(keep_s: float | None, expected: bool):
    assert is_key_retained(age_s=10, keep_s=keep_s) is expected


@pytest.mark.parametrize(
    ("error", "is_resent"), [(RequestTimeoutError("late"), False), (FencedError("no lease"), True)]
)
def test_time_of_a_timed_out_attempt_counts(error: Exception, is_resent: bool):
    outage = Outage.starting_with(error, sent_at=0, now=10, limit_s=10)

    assert (outage.next_backoff_s(now=10, closes_at=60, random=0) is not None) is is_resent
