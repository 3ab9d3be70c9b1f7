"""A rolling restart under continuous load."""

import pytest

from tests.multiprocess.core.cluster.rolling_restart import rolling_restart

pytestmark = pytest.mark.multiprocess


@pytest.mark.timeout(400)
async def test_restart_under_load_loses_no_call():
    load = await rolling_restart("patient")

    assert load.failed == []
    assert len(load.served_by) == 6
