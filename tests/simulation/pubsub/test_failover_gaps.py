"""`on_gap` when the member of a topic dies or leaves, and nothing is published afterwards."""

import asyncio
from typing import Any

import pytest

from dbgrains import ClusterConfig, TopicGap, TopicMessage, TopicsConfig
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.testing.simulation.simulation import SimulatedMember, Simulation
from dbgrains.testing.simulation.storm import quiet
from tests.support.simulation import start_members, topic_stage

FAILOVER_S = ClusterConfig().lease.ttl_s


class Reader:
    """A subscribed function in a process that does not host its topic."""

    def __init__(self, sim: Simulation, topic: str = "room") -> None:
        self.sim, self.topic = sim, topic
        self.events: list[TopicMessage | TopicGap] = []
        self.handling_s = 0.0
        self.process: Any = None

    async def start(self, *, is_client: bool = True) -> None:
        first, *_ = await start_members(self.sim, "abc")
        await first.process.run(first.cluster.get(self.topic, TOPIC_KIND))
        others = [one for one in self.sim.members if one is not self.host]
        self.process = await self.sim.add_client("web") if is_client else others[0]
        await self.subscribe(self.receive)
        await self.sim.sleep(2)

    async def subscribe(self, function: Any, on_gap: Any = None) -> None:
        await self.run(
            self.process.cluster.subscribe(self.topic, function, on_gap=on_gap or self.events.append, timeout=20)
        )

    async def run(self, work: Any) -> Any:
        return await self.process.process.run(work)

    async def receive(self, context: Any) -> None:
        origin = TopicMessage.of(context)
        assert origin is not None
        if self.handling_s:
            await asyncio.sleep(self.handling_s)
        self.events.append(origin)

    async def publish(self, count: int = 1) -> None:
        for number in range(count):
            await self.run(self.process.cluster.publisher().publish(self.topic, number, timeout=20))
        await self.sim.sleep(0.5)

    @property
    def host(self) -> SimulatedMember:
        host = self.sim.owner(self.topic, TOPIC_KIND)
        assert host is not None
        return host

    @property
    def gaps(self) -> list[TopicGap]:
        return [one for one in self.events if isinstance(one, TopicGap)]

    @property
    def history(self) -> list[object]:
        return [one.sequence if isinstance(one, TopicMessage) else "gap" for one in self.events]


def simulate(scenario: Any, seed: int, topics: TopicsConfig | None = None) -> None:
    with quiet():
        Simulation(topic_stage(topics=topics), seed=seed).run(scenario)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("is_client", "earlier_count", "power"), [(True, 3, True), (False, 3, False), (True, 0, False), (False, 0, True)]
)
def test_crash_is_reported_once_without_a_message(is_client: bool, earlier_count: int, power: bool, seed: int):
    async def scenario(sim: Simulation) -> None:
        reader = Reader(sim)
        await reader.start(is_client=is_client)
        await reader.publish(earlier_count)

        reader.host.crash(power=power)
        await sim.until(lambda: reader.gaps, FAILOVER_S + 5)
        await reader.publish(2)

        assert reader.history == [*range(1, earlier_count + 1), "gap", 1, 2]
        gap, following = reader.gaps[0], reader.events[-2]
        assert (gap.missing, gap.epoch, gap.sequence) == (None, following.epoch, following.sequence)

    simulate(scenario, seed)


@pytest.mark.gate
@pytest.mark.parametrize("earlier_count", [0, 1])
def test_crash_is_reported_once_if_a_message_comes_first(earlier_count: int, seed: int):
    async def scenario(sim: Simulation) -> None:
        reader = Reader(sim)
        await reader.start()
        await reader.publish(earlier_count)

        reader.host.crash()
        await sim.sleep(0.5)
        await reader.publish(2)
        await sim.sleep(10)

        assert reader.history == [*range(1, earlier_count + 1), "gap", 1, 2]

    simulate(scenario, seed)


@pytest.mark.slow
def test_each_of_two_crashes_is_reported(seed: int):
    async def scenario(sim: Simulation) -> None:
        reader = Reader(sim)
        await reader.start()
        await reader.publish()

        reader.host.crash()
        await sim.until(lambda: reader.gaps)
        await sim.add_member("d")
        await sim.sleep(5)
        reader.host.crash()
        await sim.until(lambda: len(reader.gaps) == 2, FAILOVER_S + 5)
        await reader.publish()

        assert reader.history == [1, "gap", "gap", 1]

    simulate(scenario, seed)


def test_graceful_move_reports_nothing_if_its_news_is_late():
    """With this seed, the client finds the member unreachable before it learns that the member has left."""
    test_graceful_move_reports_nothing_but_a_later_crash_does(earlier_count=0, seed=4)


@pytest.mark.gate
@pytest.mark.parametrize("earlier_count", [0, 2])
def test_graceful_move_reports_nothing_but_a_later_crash_does(earlier_count: int, seed: int):
    async def scenario(sim: Simulation) -> None:
        reader = Reader(sim)
        await reader.start()
        await reader.publish(earlier_count)

        await reader.host.leave()
        await sim.sleep(10)
        assert not reader.gaps

        reader.host.crash()
        await sim.until(lambda: reader.gaps, 30)

    simulate(scenario, seed)


@pytest.mark.slow
def test_crash_after_the_topic_went_idle_reports_nothing(seed: int):
    async def scenario(sim: Simulation) -> None:
        reader = Reader(sim)
        await reader.start()
        await reader.publish(2)
        host = reader.host
        await sim.until(lambda: sim.owner("room", TOPIC_KIND) is None)

        host.crash()
        await sim.sleep(15)
        await reader.publish()

        assert reader.history == [1, 2, 3]

    simulate(scenario, seed, TopicsConfig(idle_timeout_s=5))


@pytest.mark.slow
def test_crash_of_a_persistent_topic_reports_nothing(seed: int):
    async def scenario(sim: Simulation) -> None:
        reader = Reader(sim, "kept")
        await reader.start()
        await reader.publish(2)

        reader.host.crash()
        await sim.sleep(15)
        await reader.publish()

        assert reader.history == [1, 2, 3]

    simulate(scenario, seed)


@pytest.mark.slow
def test_gap_follows_the_messages_that_a_slow_subscriber_still_has(seed: int):
    async def scenario(sim: Simulation) -> None:
        reader = Reader(sim)
        await reader.start()
        reader.handling_s = 4
        await reader.run(reader.process.cluster.publisher().publish_batch("room", [1, 2, 3, 4]))
        await sim.sleep(0.5)

        reader.host.crash()
        await sim.until(lambda: reader.gaps)

        assert reader.history == [1, 2, 3, 4, "gap"]

    simulate(scenario, seed)


@pytest.mark.slow
def test_subscriber_that_joins_during_the_failover_has_no_gap(seed: int):
    async def scenario(sim: Simulation) -> None:
        reader, newcomer = Reader(sim), Reader(sim)
        await reader.start()
        await reader.publish()

        reader.host.crash()
        await reader.subscribe(newcomer.receive, newcomer.events.append)
        await sim.until(lambda: reader.gaps, 5)
        await reader.publish()

        assert (reader.history, newcomer.history) == ([1, "gap", 1], [1])

    simulate(scenario, seed)
