"""The rate limit of log events."""

import math

from hypothesis import given
from hypothesis import strategies as st

from dbgrains.logs.throttle import LogThrottle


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


@given(st.lists(st.floats(0, 3), max_size=60), st.integers(0, 5), st.floats(0.01, 5))
def test_events_pass_or_are_counted(pauses: list[float], count_max: int, interval_s: float) -> None:
    throttle, now, passed, told = LogThrottle(count_max, interval_s), 0.0, 0, 0
    for pause in pauses:
        now += pause
        suppressed = throttle.admit(now)
        if suppressed is not None:
            passed += 1
            told += suppressed

    throttle.count_max = 1  # so that one more event reports the rest
    assert passed + told + throttle.admit(math.inf) == len(pauses)
    assert passed <= count_max * (1 + now / interval_s + 1e-6)
