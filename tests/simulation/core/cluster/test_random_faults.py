"""Randomized fault tests of whole clusters: no guarantee is violated, and all grains respond afterwards."""

import os

import pytest

from tests.simulation.support.campaign import answered_in
from tests.simulation.support.workload import storm_of
from tests.support.parameters import thorough_after_first

SEEDS = range(int(os.environ.get("DBGRAINS_STORM_SEEDS", "200")))
BLOCK = 25
"""Seeds per test: few enough that a report is read, many enough that pytest costs nothing."""


@pytest.mark.parametrize(
    "first", thorough_after_first(SEEDS[::BLOCK]), ids=lambda first: f"seeds {first} to {first + BLOCK - 1}"
)
def test_cluster_survives_storm(first: int):
    answered = answered_in(storm_of, SEEDS[first : first + BLOCK])

    assert answered > 10 * BLOCK
