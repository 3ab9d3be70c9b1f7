"""Messages of topics that the process of a subscriber cannot decode."""

import asyncio
from dataclasses import make_dataclass
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import ClusterConfig, Grain, TopicGap, Topics
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_with_client

pytestmark = pytest.mark.slow

OldOrder: Any = make_dataclass("Order", [("price", int)])
NewOrder: Any = make_dataclass("Order", [("price", str)])


@pytest.mark.parametrize("topic", thorough_after_first(["news", "kept"]))
@pytest.mark.parametrize("guarantee", thorough_after_first(["at_most_once", "at_least_once"]))
@pytest.mark.parametrize(
    ("known", "error_type"),
    thorough_after_first([((), "UnknownMessageTypeError"), ((OldOrder,), "SerializationError")]),
    ids=["unknown type", "other version"],
)
def test_undecodable_message_fails_alone_with_gap(
    seed: int, topic: str, guarantee: str, known: tuple[type, ...], error_type: str
):
    got: list[int] = []
    letters: list[int] = []
    gaps: list[TopicGap] = []
    order = NewOrder("free")

    async def handler(context: Any) -> None:
        await asyncio.sleep(0.01)
        got.append(context.message)

    async def collect(context: Any) -> None:
        letters.append(context.message.sequence)

    async def publish(cluster: Any) -> None:
        await cluster.subscribe("dead-letters", collect)
        publisher = cluster.publisher()
        result = await publisher.publish_batch(topic, [order, 2, order, order, 5, order], wait_for="delivered")
        assert sum(failure.count for failure in result.failures) == 4
        assert {failure.error_type for failure in result.failures} == {error_type}
        assert not (await publisher.publish(topic, 7, wait_for="delivered")).failed

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        member, client = await simulation.add_member("a"), await simulation.add_client("c")
        member.cluster.register_messages(*known)
        client.cluster.register_messages(NewOrder)
        await member.process.run(member.cluster.subscribe(topic, handler, guarantee=guarantee, on_gap=gaps.append))
        await client.process.run(publish(client.cluster))
        await simulation.sleep(5)

    stage = Stage(config=ClusterConfig(), extensions=lambda _: [Topics(keep={"kept": timedelta(days=1)})])
    Simulation(stage, seed=seed).run(scenario)

    assert got == [2, 5, 7]
    assert [number for gap in gaps for number in range(gap.sequence - gap.missing, gap.sequence)] == [1, 3, 4, 6]
    assert letters == ([1, 3, 4, 6] if guarantee == "at_least_once" else [])


@pytest.mark.parametrize("topic", ["news", "kept"])
def test_moved_grain_gets_rest_of_batch(seed: int, topic: str):
    got: list[int] = []

    class User(Grain):
        async def on_receive(self, number: int) -> None:
            got.append(number)
            await asyncio.sleep(0.01)

    async def scenario(simulation: Simulation) -> None:
        client = await start_with_client(simulation, "ab", client="c")
        cluster, run = client.cluster, client.process.run
        cluster.register_messages(NewOrder)
        await run(cluster.get(topic, TOPIC_KIND))
        for name in map(str, range(100)):
            await run(cluster.get(name, "user"))
            home: Any = simulation.owner(name, "user")
            if home is not simulation.owner(topic, TOPIC_KIND):
                break
        await run(cluster.subscribe(topic, cluster.grain(User, name), guarantee="at_most_once"))
        await run(cluster.publisher().publish_batch(topic, [n if n % 10 else NewOrder("free") for n in range(600)]))
        await simulation.until(lambda: got)
        await home.leave()
        await simulation.sleep(30)

    topics = {"kept": timedelta(days=1)}
    stage = Stage(kinds=lambda _: [User], config=ClusterConfig(), extensions=lambda _: [Topics(keep=topics)])
    Simulation(stage, seed=seed).run(scenario)

    assert got == [number for number in range(600) if number % 10]
