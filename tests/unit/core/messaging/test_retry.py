"""A call that may have run is retried only if it opts in, and retries always terminate."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.core.messaging.retry import HOPS_MAX, Attempt, Follow, Raise, Relay, Relocate, Wait, next_step
from dbgrains.errors import (
    ActivationFailedError,
    ActorFailedError,
    ConnectionLostError,
    FencedError,
    IdentityRefusedError,
    MovedError,
    NoMemberForKindError,
    NoReplyError,
    NotHereError,
    Outcome,
    OverloadedError,
    QueueTimeoutError,
    RequestCancelledError,
    RequestTimeoutError,
    SerializationError,
    StorageUnavailableError,
    TopicOverloadedError,
    UnreachableError,
)

MOVED = MovedError("moved", member_id="b", address="b:1")
NOT_HERE = NotHereError("not here")
UNREACHABLE = UnreachableError("unreachable")
LOST = ConnectionLostError("lost")
FENCED = FencedError("fenced")
ERRORS = [
    MOVED, NOT_HERE, UNREACHABLE, LOST, FENCED, NoMemberForKindError("nobody"), RequestCancelledError("stopped"),
    OverloadedError("full"), StorageUnavailableError("away"), ActivationFailedError("failed"),
    ActorFailedError("raised", type_name="E", text=""), NoReplyError("none"), IdentityRefusedError("no"),
    RequestTimeoutError("late"), RequestTimeoutError("late", outcome=Outcome.NOT_STARTED), SerializationError("odd"),
]  # fmt: skip


def at(
    *,
    hops: int = 0,
    waits: int = 0,
    repeatable: bool = False,
    now: float = 0.0,
    deadline: float = 10.0,
    unreachable: tuple[str, ...] = (),
    lease_ends: float = 0.0,
    relays: bool = False,
    has_no_caller: bool = False,
) -> Attempt:
    return Attempt(
        now, deadline, waits, hops, repeatable, 0.0, frozenset(unreachable), lease_ends, relays, has_no_caller
    )


def step(error, attempt):
    return next_step(error, attempt, retry_min_s=0.02, retry_max_s=1.0)


@pytest.mark.parametrize(
    ("error", "attempt", "expected"),
    [
        (MOVED, at(), Follow("b", "b:1")),
        (MOVED, at(hops=HOPS_MAX - 1), Follow("b", "b:1")),
        (MOVED, at(hops=HOPS_MAX), Wait(0.02)),
        (MOVED, at(hops=2, unreachable=("b",)), Wait(0.02)),
        (MOVED, at(relays=True), Follow("b", "b:1")),
        (MOVED, at(hops=2, unreachable=("b",), relays=True), Relay()),
        (MOVED, at(hops=HOPS_MAX, unreachable=("b",), relays=True), Wait(0.02)),
        (MOVED, at(waits=3, unreachable=("a",), lease_ends=3.0), Follow("b", "b:1")),
        (MOVED, at(waits=3, unreachable=("b",), lease_ends=3.0), Wait(0.16)),
        (MOVED, at(waits=9, unreachable=("b",), lease_ends=0.5), Wait(0.52)),
        (NOT_HERE, at(waits=9, hops=1, lease_ends=0.5), Wait(0.52)),
        (NOT_HERE, at(), Relocate(avoid_member=False)),
        (NOT_HERE, at(hops=1), Wait(0.02)),
        (UNREACHABLE, at(), Relocate(avoid_member=True)),
        (UNREACHABLE, at(hops=1), Relocate(avoid_member=True)),
        (UNREACHABLE, at(hops=2, waits=1), Wait(0.04)),
        (NoMemberForKindError("nobody"), at(waits=2), Wait(0.08)),
        (RequestCancelledError("stopped"), at(), Wait(0.02)),
        (OverloadedError("full"), at(waits=1), Wait(0.04)),
        (OverloadedError("full", is_final=True), at(), Raise(out_of_time=False)),
        (QueueTimeoutError("full"), at(), Raise(out_of_time=False)),
        (TopicOverloadedError("full"), at(), Raise(out_of_time=False)),
        (StorageUnavailableError("away"), at(), Relocate(avoid_member=True)),
        (StorageUnavailableError("away"), at(hops=2), Raise(out_of_time=False)),
        (ActivationFailedError("failed"), at(), Raise(out_of_time=False)),
        (ActivationFailedError("failed"), at(waits=1, has_no_caller=True), Wait(0.04, fails_callers=True)),
        (ActivationFailedError("failed"), at(waits=9, has_no_caller=True), Wait(0.25, fails_callers=True)),
        (StorageUnavailableError("away"), at(has_no_caller=True), Relocate(avoid_member=True)),
        (StorageUnavailableError("away"), at(hops=2, has_no_caller=True), Wait(0.02, fails_callers=True)),
        (IdentityRefusedError("no"), at(has_no_caller=True), Raise(out_of_time=False)),
        (NOT_HERE, at(hops=1, has_no_caller=True), Wait(0.02)),
        (ActorFailedError("raised", type_name="E", text=""), at(repeatable=True), Raise(out_of_time=False)),
        (NoReplyError("none"), at(repeatable=True), Raise(out_of_time=False)),
        (IdentityRefusedError("no"), at(), Raise(out_of_time=False)),
        (SerializationError("odd"), at(), Raise(out_of_time=False)),
        (LOST, at(), Raise(out_of_time=False)),
        (LOST, at(repeatable=True), Wait(0.02)),
        (FENCED, at(), Raise(out_of_time=False)),
        (FENCED, at(repeatable=True), Wait(0.02)),
        (MOVED, at(now=10.0), Raise(out_of_time=True)),
        (NOT_HERE, at(now=11.0), Raise(out_of_time=True)),
        (UNREACHABLE, at(hops=2, waits=9, now=9.5), Wait(9.75)),
        (UNREACHABLE, at(hops=2, waits=9, now=9.97), Raise(out_of_time=True)),
    ],
)  # fmt: skip
def test_next_step_for_each_failure(error, attempt, expected):
    assert step(error, attempt) == expected


@given(
    st.sampled_from(ERRORS), st.integers(0, 9), st.integers(0, 99), st.floats(0, 20), st.floats(0, 1, exclude_max=True)
)
def test_unknown_outcome_is_never_retried_by_default(error, hops, waits, now, jitter):
    attempt = Attempt(now=now, deadline=10.0, waits=waits, hops=hops, repeatable=False, jitter=jitter)

    if error.outcome is not Outcome.NOT_STARTED:
        assert isinstance(step(error, attempt), Raise)


@given(st.sampled_from(ERRORS), st.booleans(), st.floats(0, 1, exclude_max=True))
def test_retries_are_finite_and_meet_deadline(error, repeatable, jitter):
    now, hops, waits, deadline = 0.0, 0, 0, 30.0

    for _ in range(1_000):
        match step(error, Attempt(now, deadline, waits, hops, repeatable, jitter)):
            case Raise():
                break
            case Wait(until):
                assert now < until < deadline
                now, hops, waits = until, 0, waits + 1
            case Follow() | Relocate():
                hops += 1
                assert hops <= HOPS_MAX
    else:
        pytest.fail("still going")


@given(st.floats(0.2, 30), st.floats(0, 1, exclude_max=True))
def test_retries_continue_until_near_deadline(timeout_s, jitter):
    now = hops = waits = 0

    while not isinstance(following := step(UNREACHABLE, Attempt(now, timeout_s, waits, hops, False, jitter)), Raise):
        now, hops, waits = (following.until, 0, waits + 1) if isinstance(following, Wait) else (now, hops + 1, waits)

    assert timeout_s - now < 0.05
