"""The token bucket."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.util.token_bucket import TokenBucket


def test_bucket_allows_burst_then_rate() -> None:
    bucket = TokenBucket(10.0, burst=3)

    assert [bucket.take(100.0) for _ in range(4)] == [True, True, True, False]
    assert [bucket.take(100.1001), bucket.take(100.1001)] == [True, False]
    assert [bucket.take(200.0) for _ in range(4)] == [True, True, True, False]


def test_clock_rollback_adds_no_tokens() -> None:
    bucket = TokenBucket(1.0, burst=1)
    bucket.take(50.0)

    assert not bucket.take(10.0)
    assert not bucket.take(50.5)
    assert bucket.take(51.5)


def test_take_cannot_exceed_burst() -> None:
    bucket = TokenBucket(1.0, burst=2)

    assert bucket.wait_s(0.0, 3) == math.inf
    assert not bucket.take(1e9, 3)


@pytest.mark.slow
@given(
    st.floats(0.1, 1e6),
    st.integers(1, 1000),
    st.lists(st.tuples(st.floats(0, 10), st.integers(1, 5)), max_size=60),
    st.floats(0, 1e7),
)
def test_reported_wait_suffices(rate: float, burst: int, steps: list[tuple[float, int]], start: float) -> None:
    bucket, now, taken = TokenBucket(rate, burst), start, 0
    for pause, count in steps:
        now += pause
        wait = bucket.wait_s(now, count)
        if wait == math.inf:
            continue
        now += wait
        assert bucket.take(now, count)
        taken += count

    assert taken <= burst + (now - start) * rate * (1 + 1e-9) + 1e-6


def test_burst_then_steady_rate() -> None:
    budget = TokenBucket(rate_per_s=100.0, burst=10)

    assert sum(budget.take(0.0) for _ in range(100)) == 10
    assert sum(budget.take(0.5) for _ in range(100)) == 10, "it does not save more than a burst"
    assert sum(budget.take(0.55) for _ in range(100)) == 5
