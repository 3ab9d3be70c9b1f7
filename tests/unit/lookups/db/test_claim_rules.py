"""The next step after each outcome of a claim. Retries always terminate."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.config import LeaseConfig
from dbgrains.errors import (
    DbgrainsError,
    OverloadedError,
    StorageConfigError,
    StorageCorruptError,
    StorageUnavailableError,
)
from dbgrains.lookups.db.claim_rules import (
    AskLater,
    ClaimAgain,
    ClaimLimits,
    ClaimStep,
    ClaimWithNewRequest,
    FailCallers,
    Grant,
    RenewFirst,
    SendElsewhere,
    next_step,
)
from dbgrains.lookups.db.lease import (
    Claimed,
    ClaimReply,
    Corrupt,
    Held,
    NoLease,
    Quarantined,
    StaleRequest,
)

LIMITS = ClaimLimits(attempts_max=3, deadline_s=3.75, attempt_s=0.6, pause_s=0.06, ask_again_s=0.75)
AWAY = StorageUnavailableError("no answer")


@pytest.mark.parametrize(
    ("outcome", "step"),
    [
        (Claimed(7, ""), Grant(7)),
        (Claimed(8, "somebody.else"), Grant(8)),
        (Held(7, "b.1", "b:1"), SendElsewhere("b.1", "b:1")),
        (NoLease(), RenewFirst()),
        (StaleRequest(9), ClaimWithNewRequest()),
        (AWAY, ClaimAgain(0.06)),
    ],
)
def test_next_step_for_each_outcome(outcome: ClaimReply | DbgrainsError, step: ClaimStep):
    assert next_step(outcome, 1, 0.01, LIMITS) == step


@pytest.mark.parametrize(("remaining_s", "retry_after_s"), [(0.2, 0.2), (7.9, 0.75)])
def test_closed_shard_is_retried_early(remaining_s: float, retry_after_s: float):
    step = next_step(Quarantined(remaining_s), 1, 0.01, LIMITS)

    assert isinstance(step, AskLater)
    assert step.retry_after_s == retry_after_s
    assert f"{remaining_s:.1f} s" in step.reason


@pytest.mark.parametrize("error", [StorageConfigError("READONLY"), OverloadedError("full"), StorageCorruptError("?")])
def test_permanent_error_is_not_retried(error: DbgrainsError):
    assert next_step(error, 1, 0.0, LIMITS) == FailCallers(error)


def test_corrupt_record_is_named():
    step = next_step(Corrupt("A:counter/x is a list"), 1, 0.0, LIMITS)

    assert isinstance(step, FailCallers)
    assert isinstance(step.error, StorageCorruptError)
    assert "A:counter/x" in str(step.error)


@pytest.mark.parametrize("outcome", [NoLease(), StaleRequest(9), AWAY])
@pytest.mark.parametrize(("attempt", "elapsed_s"), [(3, 0.1), (1, 3.2)])
def test_attempt_limit_and_deadline_stop_retries(outcome: ClaimReply | DbgrainsError, attempt: int, elapsed_s: float):
    step = next_step(outcome, attempt, elapsed_s, LIMITS)

    assert isinstance(step, FailCallers)
    assert isinstance(step.error, StorageUnavailableError)


@pytest.mark.parametrize("lease", [LeaseConfig(), LeaseConfig.fast(), LeaseConfig.failover(), LeaseConfig.for_tests()])
def test_every_profile_allows_all_attempts(lease: LeaseConfig):
    limits = ClaimLimits.of(lease)

    assert limits.attempts_max * (limits.attempt_s + limits.pause_s) <= limits.deadline_s


outcomes = st.sampled_from([NoLease(), StaleRequest(9), AWAY, Quarantined(3.0), Held(1, "b.1", "b:1"), Claimed(4, "")])


@pytest.mark.slow
@given(st.lists(st.tuples(outcomes, st.floats(0.0, 0.6)), min_size=10, max_size=10))
def test_claim_finishes_within_deadline(attempts: list[tuple[ClaimReply | DbgrainsError, float]]):
    elapsed_s = 0.0
    for attempt, (outcome, took_s) in enumerate(attempts, 1):
        elapsed_s += took_s
        step = next_step(outcome, attempt, elapsed_s, LIMITS)
        if not isinstance(step, RenewFirst | ClaimAgain | ClaimWithNewRequest):
            break
        elapsed_s += step.after_s if isinstance(step, ClaimAgain) else 0.0

    assert not isinstance(step, RenewFirst | ClaimAgain | ClaimWithNewRequest)
    assert elapsed_s <= LIMITS.deadline_s
