"""When grains are rebalanced to other members, and how many."""

import pytest

from dbgrains.extensions.rebalancing.rules import (
    ARRIVING_MAX,
    JOINED_S,
    RELIEF_MAX,
    REPLACED_S,
    TRIED_AGAIN_S,
    TRIED_FIRST,
    MigrationWindow,
    StabilityTimer,
    adaptive_rate,
    excess_of,
    has_clearly_more,
    next_relief,
    share_of,
)


@pytest.mark.parametrize(("one", "other"), [(2, 0), (107, 100)])
def test_imbalance_threshold(one: int, other: int):
    assert has_clearly_more(one, other)
    assert not has_clearly_more(one - 1, other)


@pytest.mark.parametrize(
    ("weights", "excess"),
    [({}, 100), ({"c": 4.0}, 200), ({"a": 0.0}, 300), ({"a": 4.0}, 0), (dict.fromkeys("abc", 0), 0)],
)
def test_excess_follows_weights(weights: dict[str, float], excess: float):
    assert excess_of("a", {"a": 300, "b": 300, "c": 0}, weights) == pytest.approx(excess)


@pytest.mark.parametrize(("excess", "per_s"), [(0, 50), (1_000, 50), (10_000, 500), (1_000_000, 1_000)])
def test_adaptive_rate_grows_with_excess(excess: int, per_s: int):
    assert adaptive_rate(excess) == per_s


def test_senders_share_the_limit_of_the_window():
    window = MigrationWindow(2.0, senders=4)
    for _ in range(1_000):
        window.begin()
        window.end(0.0, has_arrived=True)

    in_flight = 0
    while window.has_capacity(0.0):
        window.begin()
        in_flight += 1

    assert in_flight == ARRIVING_MAX / 4


def test_fair_share_scales_with_weight():
    assert share_of(200, 2.0) == share_of(100, 1.0)
    assert has_clearly_more(share_of(3, 0.0), share_of(1_000, 1.0))  # a member of weight 0 gives up all grains


def test_scale_up_moves_sooner_than_replacement():
    quiet = StabilityTimer(0.0)
    quiet.members_changed(100.0, has_left=False)
    assert [quiet.is_over(100.0 + after) for after in (JOINED_S - 1, JOINED_S)] == [False, True]

    quiet.members_changed(200.0, has_left=True)
    quiet.members_changed(205.0, has_left=False)
    assert [quiet.is_over(205.0 + after) for after in (REPLACED_S - 1, REPLACED_S)] == [False, True]


def fill(transfers: MigrationWindow, now: float) -> int:
    """Start as many migrations as may be in flight, and return their number."""
    count = 0
    while transfers.has_capacity(now):
        transfers.begin()
        count += 1
    return count


def test_failing_target_gets_few_grains():
    transfers = MigrationWindow(2.0)
    assert fill(transfers, 0.0) == TRIED_FIRST

    for _ in range(TRIED_FIRST):
        transfers.end(1.0, has_arrived=False)

    assert transfers.uncounted(1.0) == 0
    assert fill(transfers, TRIED_AGAIN_S) == 0
    assert fill(transfers, TRIED_AGAIN_S + 1.0) == TRIED_FIRST


def test_successful_moves_raise_rate():
    transfers = MigrationWindow(2.0)

    for _ in range(fill(transfers, 0.0)):
        transfers.end(0.0, has_arrived=True)

    assert fill(transfers, 0.0) == 2 * TRIED_FIRST


def test_move_is_uncounted_until_heartbeat():
    transfers = MigrationWindow(2.0)
    transfers.begin()
    assert transfers.uncounted(10.0) == 1

    transfers.end(10.0, has_arrived=True)

    assert [transfers.uncounted(now) for now in (11.9, 12.0)] == [1, 0]


@pytest.mark.parametrize(
    ("relief", "busy", "others", "expected"),
    [
        (0.0, 0.9, [0.3, 0.5], 0.2),
        (0.2, 0.9, [0.3, 0.5], 0.36),
        (0.2, 0.6, [0.3, 0.5], 0.2),
        (0.2, 0.9, [0.8, 0.8], 0.2),
        (0.2, 0.2, [0.1, 0.8], 0.2),
        (0.2, 0.2, [0.1, 0.3], 0.0),
        (0.2, 0.9, [], 0.0),
    ],
)
def test_busier_member_takes_relief(relief: float, busy: float, others: list[float], expected: float):
    assert next_relief(relief, busy, others) == pytest.approx(expected)


def test_relief_is_capped():
    relief = 0.0
    for _ in range(100):
        relief = next_relief(relief, 1.0, [0.1])

    assert relief == RELIEF_MAX
