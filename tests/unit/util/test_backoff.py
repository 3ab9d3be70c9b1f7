"""Backoff between attempts, and the restart policy of actors."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.util.backoff import Failures, RestartPolicy, backoff_s

attempts = st.integers(0, 10_000)
seconds = st.floats(0.001, 1000.0)
parts = st.floats(0.0, 1.0)


@given(attempts, seconds, seconds, parts, parts)
def test_delay_stays_within_cap(attempt: int, first: float, cap: float, jitter: float, random: float) -> None:
    assert 0.0 <= backoff_s(attempt, first_s=first, max_s=cap, jitter=jitter, random=random) <= cap


@given(attempts, seconds, seconds)
def test_delay_is_monotonic_without_jitter(attempt: int, first: float, cap: float) -> None:
    def pause(attempt: int) -> float:
        return backoff_s(attempt, first_s=first, max_s=cap, jitter=0.0, random=0.5)

    assert pause(attempt) <= pause(attempt + 1)


@given(st.integers(0, 20), seconds)
def test_delay_doubles_below_cap(attempt: int, first: float) -> None:
    def pause(attempt: int) -> float:
        return backoff_s(attempt, first_s=first, max_s=1e12, jitter=0.0, random=0.5)

    assert pause(attempt + 1) == pytest.approx(2 * pause(attempt))


@given(attempts, seconds, seconds, parts, parts)
def test_jitter_is_bounded(attempt: int, first: float, cap: float, jitter: float, random: float) -> None:
    whole = backoff_s(attempt, first_s=first, max_s=cap, jitter=0.0, random=random)
    assert backoff_s(attempt, first_s=first, max_s=cap, jitter=jitter, random=random) >= whole * (1 - jitter) * 0.999999


def test_first_delay_is_as_configured() -> None:
    assert backoff_s(0, first_s=0.1, max_s=5.0, jitter=0.0, random=0.0) == 0.1
    assert backoff_s(0, first_s=9.0, max_s=5.0, jitter=0.0, random=0.0) == 5.0


times = st.lists(st.floats(0.0, 1000.0), max_size=50).map(sorted)
retries = st.integers(0, 10)
windows = st.floats(0.1, 100.0)


def decisions(policy: RestartPolicy, at: list[float]) -> list[bool]:
    failures, answers = Failures(), []
    for now in at:
        again, failures = policy.after_failure(failures, now)
        answers.append(again)
    return answers


@given(times, retries, windows)
def test_restarts_until_limit_in_window(at: list[float], retries_max: int, window: float) -> None:
    expected = [
        sum(earlier >= now - window for earlier in at[: place + 1]) <= retries_max for place, now in enumerate(at)
    ]
    assert decisions(RestartPolicy(retries_max, window), at) == expected


@given(times, retries)
def test_failures_never_expire_without_window(at: list[float], retries_max: int) -> None:
    assert decisions(RestartPolicy(retries_max, None), at) == [place < retries_max for place in range(len(at))]


@given(times)
def test_always_restarts_without_limit(at: list[float]) -> None:
    policy, failures = RestartPolicy(None, 10.0), Failures()
    for now in at:
        again, failures = policy.after_failure(failures, now)
        assert again
        assert len(failures) == 0


@given(times, retries, windows)
def test_old_failures_are_evicted(at: list[float], retries_max: int, window: float) -> None:
    policy, failures = RestartPolicy(retries_max, window), Failures()
    for now in at:
        _, failures = policy.after_failure(failures, now)
        assert all(time >= now - window for time in failures.times)
