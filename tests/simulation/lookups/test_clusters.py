"""Randomized fault tests of whole clusters, with the lookups that store no records."""

import os

import pytest

from dbgrains.testing.simulation.storm import run_storm
from tests.simulation.lookups.clusters import storm_of
from tests.simulation.support.campaign import answered_in

SEEDS = range(int(os.environ.get("DBGRAINS_STORM_SEEDS", "200")) // 20)
BLOCK = 10


@pytest.mark.slow
@pytest.mark.parametrize("first", SEEDS[::BLOCK], ids=lambda first: f"seeds {first} to {first + BLOCK - 1}")
def test_recordless_lookups_survive_storm(first: int):
    answered = answered_in(storm_of, SEEDS[first : first + BLOCK])

    assert answered > 20 * BLOCK


@pytest.mark.gate
def test_tiny_ttl_does_not_stall_time():
    seed = 38_540

    report = run_storm(storm_of(seed // 20), seed)

    assert report.violations == []
