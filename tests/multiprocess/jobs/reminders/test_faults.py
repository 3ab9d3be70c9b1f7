"""Reminders while members are killed, Redis is unavailable, and for a while no member runs."""

from pathlib import Path

import pytest

from tests.multiprocess.jobs.reminders.campaign import TIMES, Night, calls_in

pytestmark = pytest.mark.multiprocess


@pytest.mark.timeout(300)
async def test_guarantees_hold_under_faults(tmp_path: Path):
    night = Night(300, 4.0, tmp_path / "calls", lease="fast")

    await night.run(timeout_s=120)

    assert night.faults() == []
    assert len(calls_in(night.log)) < 1.5 * TIMES * night.count  # few are repeated
