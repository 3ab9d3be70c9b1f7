"""Messages of a persistent topic reach an at-most-once grain or are counted as lost, whenever its member stops."""

import asyncio
from dataclasses import replace
from datetime import timedelta

import pytest

from dbgrains import ClusterConfig, Grain, MemorySubscriberStore, StorageUnavailableError, Topics
from dbgrains.testing.simulation.simulation import Simulation, Stage, simulated_config
from tests.support.parameters import thorough_after_first

pytestmark = pytest.mark.slow

COUNT = 200


def missing_and_counted(end, *, turn_s):
    """Publish a batch, and call `end` for the member of both the topic and the grain."""
    got = []

    class Worker(Grain):
        async def on_receive(self, number: int) -> None:
            await asyncio.sleep(turn_s(number))
            got.append(number)

    async def slow(_):
        await asyncio.sleep(0.05)

    async def scenario(sim):
        await sim.open_database()
        first = await sim.add_member("a", offset_s=0)
        client = await sim.add_client("client")
        cluster, run = client.cluster, client.process.run

        async def publish(numbers, wait_for):
            await cluster.publisher().publish_batch("orders", numbers, wait_for=wait_for)

        await run(cluster.subscribe("orders", cluster.grain(Worker, "1"), guarantee="at_most_once"))
        await run(cluster.subscribe("orders", slow, guarantee="at_least_once"))
        await run(publish([-1], "delivered"))
        second = await sim.add_member("b", offset_s=0)
        await sim.sleep(1)
        await run(publish(range(COUNT), "accepted"))
        await sim.sleep(0.02)
        await end(sim, first)
        await sim.sleep(45)
        await run(publish([COUNT], "delivered"))
        return sum(one.cluster.pubsub.statistics().failed for one in (first, second, client))

    keep = {"orders": timedelta(days=1)}
    config = replace(simulated_config(), request_timeout_s=5.0, activation_timeout_s=10.0, shutdown_timeout_s=15.0)
    stage = Stage(kinds=lambda _: [Worker], config=config, extensions=lambda _: [Topics(keep=keep)])
    counted = Simulation(stage, seed=1).run(scenario)
    return len(set(range(COUNT)) - set(got)), counted


@pytest.mark.parametrize("first_turn_s", thorough_after_first([3.9, 3.95, 4.0, 4.1]))
def test_returned_messages_are_not_silently_lost(first_turn_s):
    missing, counted = missing_and_counted(lambda _, member: member.leave(), turn_s=lambda n: first_turn_s * (n == 0))

    assert missing == counted


@pytest.mark.thorough
def test_paused_member_losses_are_counted():
    async def stand_still(sim, member):
        await sim.sleep(1)
        member.pause(30)

    missing, counted = missing_and_counted(stand_still, turn_s=lambda _: 0.05)

    assert 0 < missing == counted


def test_unsaved_position_is_not_loss():
    store, got = MemorySubscriberStore(), []

    async def away(*_):
        raise StorageUnavailableError("no connection")

    async def note(context):
        got.append(context.message)

    async def scenario(sim):
        await sim.open_database()
        first = await sim.add_member("a")
        client = await sim.add_client("client")
        await client.process.run(client.cluster.subscribe("orders", note))
        await sim.add_member("b")
        store.log.move = away
        await client.process.run(client.cluster.publisher().publish_batch("orders", range(COUNT)))
        await first.leave()
        del store.log.move
        await sim.until(lambda: len(got) == COUNT)
        return first.cluster.pubsub.statistics().failed

    keep = {"orders": timedelta(days=1)}
    stage = Stage(kinds=lambda _: [], config=ClusterConfig(), extensions=lambda _: [Topics(store, keep=keep)])
    assert Simulation(stage, seed=1).run(scenario) == 0
