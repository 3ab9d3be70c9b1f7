"""Throttles, and the budget for reactivating the grains of a crashed member."""

from __future__ import annotations

import itertools
import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.config import ActivationBudgetConfig
from dbgrains.errors import ConfigError
from dbgrains.util.rate_limit import DemandQueue, LogThrottle, TokenBucket, budget_of


def test_excess_is_reported_next_interval() -> None:
    throttle = LogThrottle(2, 1.0)

    said = [throttle.admit(now) for now in (0.0, 0.1, 0.2, 0.9, 1.0, 1.1, 1.2, 5.0)]

    assert said == [0, 0, None, None, 2, 0, None, 1]


def test_interval_starts_with_event() -> None:
    throttle = LogThrottle(1, 1.0)

    assert [throttle.admit(now) for now in (0.9, 1.5, 1.89, 1.91)] == [0, None, None, 2]


def test_zero_limit_suppresses_all() -> None:
    throttle = LogThrottle(0, 1.0)

    assert [throttle.admit(float(now)) for now in range(5)] == [None] * 5
    assert throttle.suppressed == 5


@given(st.lists(st.floats(0, 3), max_size=60), st.integers(0, 5), st.floats(0.01, 5))
def test_events_pass_or_are_counted(pauses: list[float], count_max: int, interval_s: float) -> None:
    throttle, now, passed, told = LogThrottle(count_max, interval_s), 0.0, 0, 0
    for pause in pauses:
        now += pause
        suppressed = throttle.admit(now)
        if suppressed is not None:
            passed += 1
            told += suppressed

    assert passed + told + throttle.suppressed == len(pauses)
    assert passed <= count_max * (1 + now / interval_s + 1e-6)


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


@pytest.mark.parametrize(
    ("build", "named"),
    [
        (lambda: LogThrottle(-1, 1.0), "throttle.count_max"),
        (lambda: LogThrottle(1, 0.0), "throttle.interval_s"),
        (lambda: TokenBucket(0.0, 1), "throttle.rate_per_s"),
        (lambda: TokenBucket(1.0, 0), "throttle.burst"),
    ],
)
def test_invalid_settings_are_rejected(build: object, named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        build()  # type: ignore[operator]


demands = st.dictionaries(st.text(max_size=4), st.integers(0, 5), max_size=60)


def test_burst_then_steady_rate() -> None:
    budget = budget_of(ActivationBudgetConfig(rate_per_s=100.0, burst=10))

    assert sum(budget.take(0.0) for _ in range(100)) == 10
    assert sum(budget.take(0.5) for _ in range(100)) == 10, "it does not save more than a burst"
    assert sum(budget.take(0.55) for _ in range(100)) == 5


@given(demands)
def test_ordered_by_demand_then_arrival(
    demand: dict[str, int],
) -> None:
    queue, order = DemandQueue(), []
    for identity, count in demand.items():
        queue.put(identity, identity, count - 1)
        queue.put(identity, identity, count)

    while (identity := queue.first()) is not None:
        queue.remove(identity)
        order.append(identity)

    assert sorted(order) == sorted(demand)
    places = {identity: place for place, identity in enumerate(demand)}
    assert all((-demand[a], places[a]) < (-demand[b], places[b]) for a, b in itertools.pairwise(order))


@pytest.mark.slow
@given(st.integers(0, 10_000))
def test_rate_bounds_waiting_time(seed: int) -> None:
    """The limit applies however the demand changes while identities wait."""
    draw = random.Random(seed)
    budget = budget_of(ActivationBudgetConfig(rate_per_s=50.0, burst=5))
    waiting = {str(number): 1 for number in range(200)}
    queue, now = DemandQueue(), 0.0
    for identity, count in waiting.items():
        queue.put(identity, identity, count)

    while waiting:
        for identity in draw.choices(list(waiting), k=3):
            waiting[identity] += 1
            queue.put(identity, identity, waiting[identity])
        while (identity := queue.first()) is not None and budget.take(now):
            queue.remove(identity)
            del waiting[identity]
        now += 0.02

    assert now <= (200 - 5) / 50.0 + 0.05
