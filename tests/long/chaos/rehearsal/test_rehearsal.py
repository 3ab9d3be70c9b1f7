"""The rehearsal at its smallest size. Most of its time is spent waiting for real timers and retentions."""

import pytest

from tests.long.chaos.rehearsal.__main__ import rehearse
from tests.long.chaos.rehearsal.savers import SIZE_STEP


@pytest.mark.timeout(1200)
async def test_smallest_rehearsal_is_exact(seed, tmp_path):
    report = await rehearse("Redis", size=SIZE_STEP, seed=seed, slowdown=4, logs=tmp_path)

    assert report.violations == []
    assert report.audited.endswith("700 savers with 261 runs and 249 keys")
