"""When a frame waits for more requests."""

import pytest

from dbgrains.remote.frame_pacing import WAIT_FACTOR, FramePacing

WAIT_S = 0.003


def test_first_frame_does_not_wait():
    assert FramePacing(WAIT_S).wait_s(1, now=100.0) == 0


@pytest.mark.parametrize(("waiting", "wait_s"), [(1, WAIT_S), (9, WAIT_S), (10, 0), (11, 0)])
def test_frame_grows_to_size_of_outstanding_one(waiting: int, wait_s: float):
    pacing = FramePacing(WAIT_S)

    pacing.sent(10, after_id=7, last_id=17, now=100.0)

    assert pacing.wait_s(waiting, now=100.0) == pytest.approx(wait_s)


def test_sole_caller_never_waits():
    pacing = FramePacing(WAIT_S)

    pacing.sent(1, after_id=7, last_id=8, now=100.0)

    assert pacing.wait_s(1, now=100.0) == 0


def test_delay_is_capped():
    pacing = FramePacing(WAIT_S)

    pacing.sent(10, after_id=7, last_id=17, now=100.0)

    assert pacing.wait_s(1, now=100.0 + WAIT_S / 2) == pytest.approx(WAIT_S / 2)
    assert pacing.wait_s(1, now=100.0 + 2 * WAIT_S) == 0


@pytest.mark.parametrize(
    ("request_ids", "waits"), [([7], True), ([8], False), ([17], False), ([9, 3], False), ([3, 9, 4], False)]
)
def test_reply_releases_next_frame(request_ids: list[int], waits: bool):
    pacing = FramePacing(WAIT_S)
    pacing.sent(10, after_id=7, last_id=17, now=100.0)

    pacing.on_response(request_ids, now=100.0)

    assert (pacing.wait_s(1, now=100.0) > 0) is waits


def test_can_be_disabled():
    pacing = FramePacing(0.0)

    pacing.sent(10, after_id=7, last_id=17, now=100.0)
    assert pacing.wait_s(1, now=100.0) == 0
    pacing.on_response([8], now=200.0)
    pacing.sent(10, after_id=17, last_id=27, now=200.0)

    assert pacing.wait_s(1, now=200.0) == 0


def limit_s(pacing: FramePacing, last_id: int) -> float:
    """How long a request would wait after a frame that is sent now."""
    pacing.sent(10, after_id=last_id, last_id=last_id + 10, now=500.0)
    return pacing.wait_s(1, now=500.0)


@pytest.mark.parametrize(("took_s", "limit"), [(0.0001, 0.0001 * WAIT_FACTOR), (0.1, WAIT_S)])
def test_delay_scales_with_peer_latency(took_s: float, limit: float):
    pacing = FramePacing(WAIT_S)

    for after_id in range(0, 1000, 10):
        pacing.sent(10, after_id=after_id, last_id=after_id + 10, now=100.0)
        pacing.on_response([after_id + 5], now=100.0 + took_s)

    assert limit_s(pacing, 1000) == pytest.approx(limit, rel=0.01)


def test_slow_grains_add_no_delay():
    pacing = FramePacing(WAIT_S)

    for after_id in range(0, 100, 10):
        pacing.sent(2, after_id=after_id, last_id=after_id + 2, now=100.0)  # two slow requests
        pacing.sent(1, after_id=after_id + 2, last_id=after_id + 3, now=100.0)
        pacing.on_response([after_id + 3], now=100.001)

    assert limit_s(pacing, 100) < WAIT_S / 1000


def test_busy_peer_is_paced_despite_late_replies():
    pacing = FramePacing(WAIT_S)

    for after_id in range(0, 1000, 10):
        pacing.sent(5, after_id=after_id, last_id=after_id + 5, now=100.0)
        pacing.sent(5, after_id=after_id + 5, last_id=after_id + 10, now=100.005)
        pacing.on_response([after_id + 6, after_id + 1], now=100.05)

    assert limit_s(pacing, 1000) == pytest.approx(WAIT_S)
