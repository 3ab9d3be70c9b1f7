"""A grain object that is replaced after a state conflict can release what it has started."""

import pytest

from dbgrains import Cluster, Grain, GrainError, State
from dbgrains.state.memory import MemoryStateStore


async def test_on_stopped_precedes_new_start():
    hooks = []

    class Meter(Grain, transactional=False):
        count = State(int, default=0)

        async def on_started(self) -> None:
            hooks.append("started")

        async def on_stopping(self) -> None:
            hooks.append("stopping")

        async def on_stopped(self) -> None:
            hooks.append("stopped")

        async def tick(self) -> int:
            await self.count.save(self.count.value + 1)
            return self.count.value

    cluster = Cluster("meters", kinds=[Meter])
    cluster.states = store = MemoryStateStore()
    async with cluster:
        meter = cluster.grain(Meter, "a")
        await meter.tick()
        store._records.clear()  # the database loses the write

        with pytest.raises(GrainError, match="recreated"):
            await meter.tick()

        assert await meter.tick() == 1
        assert hooks == ["started", "stopped", "started"]
