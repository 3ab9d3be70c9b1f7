"""A failover outlasts the lease, so the topic is dropped. It also undoes a delivery that the topic saw succeed."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Cluster, ClusterConfig, Grain, State, Topics, TopicsConfig, transaction
from dbgrains.testing import virtual_clock
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from tests.support.parameters import thorough_after_first


class Revenue(Grain, transactional=False):
    total = State(int, default=0)

    @transaction
    async def on_receive(self, amount: int) -> None:
        await asyncio.sleep(1)
        self.total.value += amount

    async def read(self) -> int:
        return self.total.value


@pytest.mark.parametrize(("members", "seed"), thorough_after_first([(1, 0), (3, 1), (3, 2), (3, 3)]))
def test_undone_delivery_is_repeated(members, seed):
    async def scenario(sim):
        await sim.open_database()
        for number in range(members):
            member = await sim.add_member(f"member-{number}", offset_s=0)
        cluster, run = member.cluster, member.process.run
        revenue = cluster.grain(Revenue, "shop")
        await run(cluster.subscribe("orders", revenue, guarantee="at_least_once"))
        await run(cluster.publisher().publish("orders", 25))
        stored = sim.topics.log._logs["orders"]
        replica, cursors = sim.primary.snapshot(), dict(stored.positions)
        await sim.sleep(3)
        assert await run(revenue.read()) == 25

        sim.primary.is_refusing = True
        await sim.sleep(cluster.config.lease.ttl_s + 1)
        sim.primary.restart(lose_after=replica)
        stored.positions = cursors
        sim.primary.resume()
        await sim.sleep(25)

        assert await run(revenue.read()) == 25

    stage = Stage(
        kinds=lambda _: [Revenue],
        extensions=lambda _: [Topics(keep={"orders": timedelta(days=1)})],
        config=ClusterConfig(),
    )
    with quiet():
        Simulation(stage, seed=seed).run(scenario)


def test_idle_topic_is_not_reactivated():
    async def main():
        topics = Topics(config=TopicsConfig(idle_timeout_s=5), keep={"orders": timedelta(days=1)})
        async with Cluster("shop", extensions=[topics]) as cluster:
            await cluster.publisher().publish("orders", 25)
            await asyncio.sleep(30)

            assert "orders" not in topics._runtime.topics

    virtual_clock.run(main())
