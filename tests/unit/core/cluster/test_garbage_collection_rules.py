"""The decisions about postponing, thawing and warning."""

import pytest

from dbgrains import LeaseConfig
from dbgrains.core.cluster.garbage_collection import rules
from dbgrains.core.cluster.garbage_collection.rules import RAISED_THRESHOLD, Baseline, Findings, Heap

FIXED = Heap(blocks=400_000, resident_bytes=60e6)


def heap_of(grains, *, blocks_each=20, bytes_each=1_500):
    return Heap(FIXED.blocks + grains * blocks_each, FIXED.resident_bytes + grains * bytes_each)


@pytest.mark.parametrize(
    ("default", "collected", "expected"),
    [
        ((2_000, 10, 10), 0, (RAISED_THRESHOLD, 10, 10)),
        ((2_000, 10, 10), 499, (RAISED_THRESHOLD, 10, 10)),
        ((2_000, 10, 10), 500, (2_000, 10, 10)),
    ],
)
def test_only_unproductive_collection_postpones_the_next(default, collected, expected):
    assert rules.thresholds_after(default, collected) == expected


@pytest.mark.parametrize(
    ("durations_s", "expected_s"),
    [([0.0001] * 3, 0.01), ([0.002] * 3, 0.2), ([0.03] * 3, 0.5), ([0.0001, 0.03, 0.03], 0.01)],
)
def test_sustained_load_postpones_for_longer(durations_s, expected_s):
    assert rules.postponement_s(durations_s) == pytest.approx(expected_s)


@pytest.mark.parametrize(
    ("history", "has_grown"),
    [
        pytest.param([(heap_of(500_000), 500_000)], False, id="more grains"),
        pytest.param([(heap_of(500_000), 500_000), (heap_of(600_000), 500_000)], False, id="calls in flight"),
        pytest.param([(heap_of(500_000), 500_000), (heap_of(800_000), 500_000)], True, id="churn leaves cycles"),
        pytest.param([(heap_of(500_000), 500_000), (heap_of(500_000), 100_000)], False, id="the large grains remain"),
        pytest.param(
            [(heap_of(500_000), 500_000), (heap_of(1_000, bytes_each=750_000), 1_000)],
            False,
            id="the allocator keeps freed memory",
        ),
        pytest.param([(heap_of(20_000, bytes_each=10_000), 20_000)], True, id="few cycles hold large buffers"),
        pytest.param([(heap_of(grains), 20_000) for grains in range(20_000, 50_000, 100)], True, id="slow leak"),
        pytest.param([(heap_of(0), 0)], False, id="no grains"),
    ],
)
def test_growth_is_what_activations_do_not_explain(history, has_grown):
    baseline = Baseline.of(FIXED, heap_of(20_000), 20_000)

    for heap, activations in history:
        baseline = baseline.tightened(heap, activations)

    assert (baseline.growth(*history[-1]) >= 1.5) == has_grown


@pytest.mark.parametrize(
    ("found", "leaked_fraction", "thaws"),
    [
        (Findings(growth=1.0, thaw_s=0.1), 0.3, True),
        (Findings(growth=1.1, thaw_s=5), 0.3, False),
        (Findings(growth=1.3, thaw_s=5), 0.3, True),
        (Findings(growth=1.9, thaw_s=0.1), 0.1, False),
        (Findings(growth=2.0, thaw_s=0.1), 0, True),
        (Findings(growth=3.9, thaw_s=1), 0, False),
        (Findings(growth=4.0, thaw_s=1), 0, True),
        (Findings(growth=50, thaw_s=5), 0, False),
        (Findings(growth=1.5, thaw_s=5, freed_fraction=0.3), 0, True),
        (Findings(growth=1.5, thaw_s=5, is_memory_low=True), 0, True),
        (Findings(growth=1.1, thaw_s=5, is_memory_low=True), 0, False),
    ],
)
def test_longer_thaw_needs_more_evidence(found, leaked_fraction, thaws):
    assert rules.should_thaw(found, leaked_fraction, LeaseConfig()) == thaws


@pytest.mark.parametrize(("available", "is_low"), [(300, False), (200, True), (None, True)])
def test_memory_is_low_without_room_to_grow(available, is_low):
    assert rules.is_memory_low(1_000, available) == is_low


def test_baseline_from_a_burst_does_not_hide_later_garbage():
    baseline = Baseline.of(FIXED, heap_of(50_000), activations=10).tightened(heap_of(20_000), 20_000)

    assert baseline.growth(heap_of(45_000), 20_000) >= 1.5


def test_missing_measure_is_ignored():
    baseline = Baseline.of(Heap(100, 0), Heap(200, 0), 10)

    assert baseline.growth(Heap(400, 0), 10) == 2


@pytest.mark.parametrize(
    ("elapsed_s", "lease_left_s", "is_renewed"),
    [(0.1, None, True), (0.1, 3.7, True), (0.1, 3.6, False), (1.0, 2.9, True), (3.0, 0.0, False), (3.8, 0.0, True)],
)
def test_thaw_waits_for_a_renewal(elapsed_s, lease_left_s, is_renewed):
    assert rules.is_renewed_within(elapsed_s, lease_left_s, LeaseConfig()) == is_renewed


@pytest.mark.parametrize(
    ("pause_s", "lease", "warns"),
    [
        (0.9, LeaseConfig(), False),
        (1.1, LeaseConfig(), True),
        (0.7, LeaseConfig.fast(), True),
        (5.0, LeaseConfig.failover(), False),
        (5.0, LeaseConfig.for_tests(), False),
    ],
)
def test_warning_comes_at_a_third_of_the_tolerated_pause(pause_s, lease, warns):
    assert rules.threatens_lease(pause_s, lease) == warns


@pytest.mark.parametrize(("blocked_s", "collecting_s", "expected"), [(0.6, 0.5, True), (0.6, 0.2, False), (3, 2, True)])
def test_stall_is_attributed_to_its_larger_part(blocked_s, collecting_s, expected):
    assert rules.is_caused_by_collection(blocked_s, collecting_s) == expected
