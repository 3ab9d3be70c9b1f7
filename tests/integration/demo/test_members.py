"""The demo's final read of its counters."""

import pytest

from dbgrains import Cluster, Grain, StorageUnavailableError
from dbgrains.demo.counter import CounterValue
from dbgrains.demo.members import read_counters


class RecoveringCounter(Grain, kind="counter"):
    is_available = False

    async def read(self) -> CounterValue:
        if not self.is_available:
            self.is_available = True
            raise StorageUnavailableError("the lease has expired")
        return CounterValue(7, self.context.system.id)


@pytest.mark.gate
async def test_failed_reads_are_retried():
    async with Cluster("demo", kinds=[RecoveringCounter]) as cluster:
        assert await read_counters(cluster, ["a", "b"]) == {"a": 7, "b": 7}
