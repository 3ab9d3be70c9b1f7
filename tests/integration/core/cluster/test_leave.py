"""A member shuts down within its budget even if its grains are stuck, and releases them to the other members."""

import asyncio
import time
from collections import Counter
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from dbgrains import ClusterConfig, Grain
from dbgrains.testing.cluster_fixture import cluster_of
from tests.integration.support.clusters import LEASE

pytestmark = pytest.mark.thorough

COUNT = 400
BUDGET_S = 2.0


class Order(Grain):
    """An order whose database does not answer when the grain ends."""

    hangs = True

    async def place(self) -> int:
        return 1

    async def on_stopping(self) -> None:
        if self.hangs:
            await asyncio.sleep(60)


async def test_stuck_grains_are_released_after_budget():
    config = ClusterConfig(lease=LEASE)
    async with cluster_of(1, kinds=[Order], config=replace(config, shutdown_timeout_s=BUDGET_S)) as cluster:
        (first,) = cluster.members
        await asyncio.gather(*(first.grain(Order, str(number)).place() for number in range(COUNT)))
        second = await cluster.add_member(config=config)
        await cluster.agreed()

        with capture_logs() as lines:
            began = time.monotonic()
            await cluster.leave(first)
            took_s = time.monotonic() - began
            calls = [second.grain(Order, str(number), timeout=LEASE.ttl_s / 2).place() for number in range(COUNT)]
            assert await asyncio.gather(*calls) == [1] * COUNT

        assert took_s < BUDGET_S + 2
        events = Counter(line["event"] for line in lines if line["log_level"] in ("warning", "error"))
        assert events.total() < COUNT / 10, events
        Order.hangs = False
