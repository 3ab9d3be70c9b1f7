"""Randomized fault tests of membership: firewalls, wrong settings, reused IDs, and a provider that loses data."""

import os

import pytest

from tests.simulation.core.membership.random_faults import (
    STORMS,
)
from tests.simulation.support.campaign import answered_in

SEEDS = range(int(os.environ.get("DBGRAINS_STORM_SEEDS", "200")) // 20)
BLOCK = 10


@pytest.mark.thorough
@pytest.mark.parametrize("storm", STORMS)
@pytest.mark.parametrize("first", SEEDS[::BLOCK], ids=lambda first: f"seeds {first} to {first + BLOCK - 1}")
def test_false_suspicions_break_nothing(first: int, storm):
    answered = answered_in(storm, SEEDS[first : first + BLOCK])

    assert answered > 5 * BLOCK
