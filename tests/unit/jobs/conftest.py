"""A cluster with the grain of `flow`."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from dbgrains import (
    Cluster,
)
from tests.unit.jobs.flow import BODIES, SEEN, Driver, Flow


@pytest.fixture
async def driver() -> AsyncIterator[Driver]:
    BODIES.clear()
    SEEN.clear()
    async with Cluster("test", kinds=[Flow]) as cluster:
        yield Driver(cluster)
