"""When a member warns, and how many grains it evicts."""

import random
from dataclasses import dataclass, field

import pytest

from dbgrains.config import LeaseConfig
from dbgrains.core.cluster.garbage_collection.rules import should_measure_pause
from dbgrains.extensions.eviction.rules import ActivationSlots, Grains, KindSize, Pace
from dbgrains.extensions.eviction.usage import MB, activation_usage, memory_usage, pause_usage

KB = 2**10


def level_of(usage):
    return "full" if usage.is_full else "near" if usage.is_near else "room"


@pytest.mark.parametrize(
    ("limit_mb", "near_mb", "full_mb"), [(64, 52, 58), (256, 205, 236), (512, 410, 487), (65_536, 52_429, 65_024)]
)
def test_memory_thresholds(limit_mb, near_mb, full_mb):
    usages_mb = (near_mb - 1, near_mb, full_mb - 1, full_mb)

    levels = [level_of(memory_usage(used_mb * MB, limit_mb * MB)) for used_mb in usages_mb]

    assert levels == ["room", "near", "near", "full"]


@pytest.mark.parametrize(("pause_s", "level"), [(0.9, "room"), (1.1, "near"), (1.4, "near"), (1.6, "full")])
def test_pause_thresholds(pause_s, level):
    assert level_of(pause_usage(pause_s, tolerated_s=3.0)) == level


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


@dataclass
class Member:
    """A member in 512 MB, with one kind and no floor."""

    grain_bytes: float
    other_bytes: int = 60 * MB
    returns_memory: bool = True
    active: int = 0
    evicted: int = 0
    peak_bytes: float = 0
    urgent_checks: int = 0
    last_evicted: int = 0
    heap_bytes: float = 0
    pace: Pace = field(default_factory=Pace)

    @property
    def used(self):
        return (self.other_bytes + self.heap_bytes) / (512 * MB)

    def check(self, new):
        self.active += new
        live_bytes = self.active * self.grain_bytes
        self.heap_bytes = live_bytes if self.returns_memory else max(self.heap_bytes, live_bytes)
        self.peak_bytes = max(self.peak_bytes, self.other_bytes + self.heap_bytes)
        usage = memory_usage(int(self.other_bytes + self.heap_bytes), 512 * MB)
        plan = self.pace.update(usage, Grains(self.active, new, self.last_evicted))
        self.last_evicted = 0 if plan is None else min(self.active, plan.per_new_grain * new)
        self.urgent_checks += plan is not None and plan.is_urgent
        self.active -= self.last_evicted
        self.evicted += self.last_evicted

    def run(self, checks, new):
        for _ in range(checks):
            self.check(new)


@pytest.mark.parametrize(("grain_kb", "new"), [(2, 500), (37, 50), (200, 1), (200, 10)])
def test_member_that_keeps_evicting_works_down_to_its_goal(grain_kb, new):
    member = Member(grain_kb * KB)

    member.run(10_000, new)

    assert 0.84 < member.used < 0.86
    assert member.peak_bytes < 496 * MB
    assert not member.urgent_checks


def test_member_whose_memory_does_not_fall_keeps_most_grains():
    member = Member(37 * KB, returns_memory=False)

    member.run(10_000, new=50)

    assert member.peak_bytes < 496 * MB
    assert member.active > 0.85 * member.heap_bytes / member.grain_bytes


@pytest.mark.parametrize("returns_memory", [True, False])
def test_number_falls_while_states_grow(returns_memory):
    member = Member(37 * KB, returns_memory=returns_memory)
    member.run(500, new=50)

    for _ in range(2_000):
        member.grain_bytes *= 1.0002
        member.check(new=50)

    assert member.peak_bytes < 512 * MB


@pytest.mark.parametrize("large_per_check", [1, 8])
def test_new_grains_that_are_much_larger_than_the_old_ones(large_per_check):
    member = Member(200 * KB, active=2_000)
    member.run(1_000, new=10)

    for _ in range(128 // large_per_check):
        member.other_bytes += large_per_check * 2 * MB  # the excess of the large grains, which are evicted last
        member.check(new=large_per_check)

    assert member.peak_bytes < 512 * MB


def test_constant_model_evicts_nothing_for_small_grains():
    member = Member(2 * KB, other_bytes=500 * MB)

    member.run(60, new=10)

    assert member.evicted == 0


def test_model_that_loads_between_new_grains_evicts_nothing():
    member = Member(2 * KB, other_bytes=470 * MB, active=3_000)
    while member.other_bytes < 495 * MB:
        member.other_bytes += MB
        member.check(new=0)

    member.run(30, new=10)

    assert member.evicted == 0


def test_growth_without_new_grains_evicts_nothing():
    member = Member(37 * KB, active=11_000)

    while member.used < 1:
        member.grain_bytes *= 1.001
        member.check(new=0)

    assert member.evicted == 0


def test_eviction_ends_with_a_spike():
    member = Member(2 * KB, other_bytes=470 * MB, active=5_000)
    for spike_mb in (10, 15, 0):
        member.other_bytes = (470 + spike_mb) * MB
        member.check(new=10)
    evicted = member.evicted

    member.run(100, new=10)

    assert member.evicted == evicted == 20


def test_high_spike_beside_a_model_costs_few_grains():
    member = Member(2 * KB, other_bytes=437 * MB, active=4_000)

    for spike_mb in (*range(0, 60, 2), *[0] * 200):
        member.other_bytes = (437 + spike_mb) * MB
        member.check(new=1)

    assert member.evicted < 30


def test_member_with_room_again_fills_up_to_its_threshold():
    member = Member(200 * KB)
    member.run(1_000, new=10)
    member.active, evicted = 0, member.evicted

    while member.used < 0.94:
        member.check(new=10)

    assert member.evicted == evicted


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(5))
def test_noise_does_not_empty_the_member(seed):
    chance, member = random.Random(seed), Member(37 * KB, returns_memory=False)

    for _ in range(10_000):
        member.other_bytes = chance.randrange(60 * MB, 64 * MB)
        member.check(new=chance.randrange(100))

    assert member.peak_bytes < 505 * MB
    assert member.active > 0.7 * member.heap_bytes / member.grain_bytes


def test_long_pause_stops_growth_immediately():
    assert Pace().update(pause_usage(1.4, 3.0), Grains(5_000, 10, 0)) is None
    assert Pace().update(pause_usage(1.6, 3.0), Grains(5_000, 10, 0)).is_needed


@pytest.mark.parametrize(("checks", "unfreed", "expected"), [(1, 10, False), (1, 100, True), (10, 100, False)])
def test_collection_is_needed_once_garbage_undoes_the_shrinking(checks, unfreed, expected):
    member = Member(37 * KB, returns_memory=False)
    while not member.evicted:
        member.check(new=50)
    member.run(checks, new=50)

    assert member.pace.needs_collection(5_000, unfreed) == expected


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
    slots, with_room = ActivationSlots(), {}

    for active, has_rejected, expected in checks:
        usage = activation_usage(sum(active.values()), 10_000)
        with_room = with_room if usage.is_near else active
        sizes = {kind: KindSize(count, count - with_room.get(kind, 0)) for kind, count in active.items()}
        assert slots.update(usage, 10_000, sizes, has_rejected=has_rejected) == expected
