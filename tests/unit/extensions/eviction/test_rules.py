"""When a member warns, and how many grains it evicts."""

import pytest

from dbgrains.config import LeaseConfig
from dbgrains.core.cluster.garbage_collection.rules import should_measure_pause
from dbgrains.extensions.eviction.rules import ActivationSlots, Ceiling, KindSize, memory_pressure, pause_pressure

ROOM = -1.0


def level_of(pressure):
    return "full" if pressure.reserve_used >= 0 else "near" if pressure.is_near else "room"


@pytest.mark.parametrize(
    ("limit_mb", "near_mb", "full_mb"), [(64, 52, 58), (256, 205, 236), (512, 410, 487), (65_536, 52_429, 65_024)]
)
def test_memory_thresholds(limit_mb, near_mb, full_mb):
    usages_mb = (near_mb - 1, near_mb, full_mb - 1, full_mb)

    levels = [level_of(memory_pressure(used_mb * 2**20, limit_mb * 2**20)) for used_mb in usages_mb]

    assert levels == ["room", "near", "near", "full"]


@pytest.mark.parametrize(("pause_s", "level"), [(0.9, "room"), (1.1, "near"), (1.4, "near"), (1.6, "full")])
def test_pause_thresholds(pause_s, level):
    assert level_of(pause_pressure(pause_s, tolerated_s=3.0)) == level


@pytest.mark.parametrize(
    ("pause_s", "then", "now", "expected"),
    [
        (0, 0, 4999, False),
        (0, 0, 5000, True),
        (0.1, 5000, 40_000, False),
        (0.1, 5000, 60_000, True),
        (2, 8000, 9000, False),
    ],
)
def test_pause_is_measured_again_after_growth(pause_s, then, now, expected):
    assert should_measure_pause(pause_s, then, now, LeaseConfig()) == expected


CEILING_CASES = {  # each check: the change in active grains, the reserve used, and the expected evictions
    "room": [(5000, ROOM, 0), (5000, ROOM, 0)],
    "full without growth": [(5000, 0.0, 0), (0, 0.5, 0), (0, 1.0, 0)],
    "usage does not fall": [(5000, 0.0, 0), (30, 0.0, 30), (7, 0.0, 7), (0, 0.0, 0)],
    "usage keeps rising": [(5000, 0.0, 0), (400, 0.2, 800), (400, 0.2, 500), (400, 0.2, 400)],
    "one new grain": [(5000, 1.0, 0), (1, 1.0, 2), (0, 1.0, 0)],
    "grains come and go": [(5000, 0.5, 0), (-100, 0.5, 0), (100, 0.5, 0)],
    "small kind": [(10, 0.0, 0), (990, 0.0, 990)],
    "room returns": [(5000, 0.0, 0), (10, 0.0, 10), (900, ROOM, 0), (100, 0.0, 0), (10, 0.0, 10)],
}


@pytest.mark.parametrize("checks", CEILING_CASES.values(), ids=CEILING_CASES)
def test_ceiling(checks):
    ceiling, active, evicted = Ceiling(), 0, 0

    for change, reserve_used, expected in checks:
        assert ceiling.update(KindSize(active + change, evicted), reserve_used) == expected
        active, evicted = active + change - expected, evicted + expected


@pytest.mark.parametrize(
    ("reserve_used", "active", "unfreed", "expected"),
    [(ROOM, 5000, 900, False), (0.0, 5000, 10, False), (0.0, 5000, 100, True), (0.5, 4000, 900, False)],
)
def test_collection_is_needed_once_garbage_exceeds_freed_space(reserve_used, active, unfreed, expected):
    ceiling = Ceiling()
    ceiling.update(KindSize(5000), reserve_used)

    assert ceiling.needs_collection(active, unfreed) == expected


def test_kind_keeps_the_space_that_another_has_ceded():
    orders, sessions = Ceiling(), Ceiling()
    orders.update(KindSize(5000), 0.0)
    sessions.update(KindSize(0), 0.0)

    for _ in range(sessions.update(KindSize(100), 0.0)):
        orders.cede_to(sessions)

    assert sessions.update(KindSize(110), 0.0) == 10
    assert orders.update(KindSize(4910, evicted=100), 0.0) == 10


SLOT_CASES = {  # each check: the active grains, whether a call was rejected, and the expected evictions
    "exact fit": [({"a": 10_000}, False, {})],
    "reserve stays free": [({"a": 10_000}, True, {"a": 500}), ({"a": 9520}, False, {"a": 20})],
    "room returns": [({"a": 10_000}, True, {"a": 500}), ({"a": 7000}, False, {}), ({"a": 9900}, False, {})],
    "fixed kind": [({"a": 6000, "b": 0}, False, {}), ({"a": 6000, "b": 4000}, True, {"b": 500})],
    "two growing kinds": [({"a": 8000, "b": 2000}, True, {"a": 400, "b": 100})],
    "small kind": [({"a": 9000, "b": 1000}, True, {"a": 500})],
}


@pytest.mark.parametrize("checks", SLOT_CASES.values(), ids=SLOT_CASES)
def test_activation_slots(checks):
    slots = ActivationSlots()

    for active, has_rejected, expected in checks:
        sizes = {kind: KindSize(count) for kind, count in active.items()}
        assert slots.update(sizes, sum(active.values()), 10_000, has_rejected=has_rejected) == expected


def test_kind_counts_as_growing_only_until_the_member_has_room_again():
    ceiling, growing = Ceiling(), []
    for active, reserve_used in [(2000, 0.1), (2100, 0.1), (2100, -0.1), (2100, -2), (2100, 0.1)]:
        ceiling.update(KindSize(active), reserve_used)
        growing.append(ceiling.has_grown)

    assert growing == [False, True, True, False, False]
