"""When the circuit breaker opens, and when it allows a retry."""

from hypothesis import given
from hypothesis import strategies as st

from dbgrains.util.circuit_breaker import Breaker, BreakerConfig

CONFIG = BreakerConfig(failures_max=2, pause_min_s=0.1, pause_max_s=1.0)


def failed(times: int, now: float = 0.0) -> Breaker:
    breaker = Breaker(CONFIG)
    for _ in range(times):
        breaker = breaker.failed(now)
    return breaker


def test_one_failure_does_not_open():
    breaker = failed(1)

    assert not breaker.is_open
    assert breaker.admit(0.0) == (breaker, 0.0)


def test_open_breaker_reports_delay():
    breaker = failed(2)

    assert breaker.is_open
    assert breaker.admit(0.04) == (breaker, 0.1 - 0.04)


def test_one_probe_per_interval():
    breaker = failed(2)

    probing, first = breaker.admit(0.1)
    _, second = probing.admit(0.1)

    assert first == 0.0
    assert second > 0.0
    assert probing.admit(0.25)[1] == 0.0


def test_delay_doubles_up_to_cap():
    pauses = [failed(n).admit(0.0)[1] for n in range(2, 9)]

    assert pauses == [0.1, 0.2, 0.4, 0.8, 1.0, 1.0, 1.0]


def test_success_resets_failures():
    assert failed(5).succeeded() == Breaker(CONFIG)


@given(
    st.lists(st.tuples(st.sampled_from(["ask", "fail", "succeed"]), st.floats(0.0, 0.5, allow_nan=False)), max_size=60)
)
def test_wait_never_exceeds_cap(events: list[tuple[str, float]]):
    breaker, now = Breaker(CONFIG), 0.0
    for event, passed in events:
        now += passed
        match event:
            case "ask":
                breaker, wait_s = breaker.admit(now)
                assert 0.0 <= wait_s <= CONFIG.pause_max_s + 1e-9  # tolerance for rounding
                assert wait_s == 0.0 or breaker.is_open
            case "fail":
                breaker = breaker.failed(now)
            case _:
                breaker = breaker.succeeded()

    assert breaker.admit(now + CONFIG.pause_max_s)[1] == 0.0
