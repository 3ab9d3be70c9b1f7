"""Randomized fault test of real lookups: no identity ever has two activations with a valid lease."""

import logging
import os

import pytest
import structlog

from dbgrains.testing import virtual_clock
from tests.simulation.support.lookup_database import DbLookupCluster
from tests.support.parameters import thorough_after_first
from tests.unit.lookups.db.nemesis import FAULTS, Storm

pytestmark = pytest.mark.slow

SEEDS = range(int(os.environ.get("DBGRAINS_STORMS_FROM", "0")), int(os.environ.get("DBGRAINS_STORMS", "10")))
"""More of them: DBGRAINS_STORMS_FROM=100 DBGRAINS_STORMS=1000 pytest tests/unit/lookups/db/test_random_faults.py"""

STORM_S = 45.0


@pytest.fixture(autouse=True)
def _quiet() -> object:
    """Silence the log: thousands of faults produce tens of thousands of lines."""
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    yield
    structlog.configure(**before)


def weather(seed: int) -> tuple[str, ...]:
    """Return the faults to inject. Every third seed has backward clock jumps instead of flushes."""
    return (*(fault for fault in FAULTS if fault != "flush"), "clock back") if seed % 3 == 0 else FAULTS


@pytest.mark.parametrize("seed", thorough_after_first(SEEDS, 3))
def test_single_activation_and_recovery_under_faults(seed: int):
    """
    Goal: I1 to I3 of `lookup_members` hold under random faults, and the cluster recovers afterwards (I12).
    Method: four members, five identities and four clients get a fault every few seconds for most of a virtual minute:
    crash, pause, partition, database outage, flush, restart and promotion with data loss, an old primary that still
    serves, clock jumps, lost and late messages, kill, leave. After healing, every grain must respond.
    """

    async def scenario() -> Storm:
        storm = Storm(DbLookupCluster(seed=seed), weather(seed), until_s=STORM_S)
        await storm.run()
        return storm

    storm = virtual_clock.run(scenario())

    assert storm.cluster.violations[:3] == [], f"seed {seed}, schedule: {storm.schedule}"
    assert storm.cluster.effects > 200
