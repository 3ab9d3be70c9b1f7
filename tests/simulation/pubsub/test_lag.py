"""A subscriber's lag is the same in the topic's view, the list of topics and the metric. In virtual time."""

import asyncio

import pytest

from dbgrains.management.client.topics import inspect_topic
from dbgrains.testing.simulation.simulation import Simulation
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_with_client, topic_stage


async def slowly(context) -> None:
    await asyncio.sleep(2)


@pytest.mark.parametrize("guarantee", thorough_after_first(["at_least_once", "at_most_once"]))
@pytest.mark.parametrize(("topic", "is_batch"), thorough_after_first([("kept", True), ("news", False)]))
def test_lag_falls_with_each_handled_message(seed, guarantee, topic, is_batch):
    async def scenario(simulation):
        client = await start_with_client(simulation, "a")
        cluster, topics = client.cluster, simulation.members[0].cluster.pubsub

        async def work():
            await cluster.subscribe(topic, slowly, guarantee=guarantee)
            for messages in [range(40)] if is_batch else [[one] for one in range(40)]:
                await cluster.publisher().publish_batch(topic, messages)
            await asyncio.sleep(1)
            for _ in range(3):
                await asyncio.sleep(2)
                (row,) = (await inspect_topic(cluster, topic)).subscribers
                lags = {row.behind, topics.statistics().lag, topics.busiest(1, "")[0].lag}
                assert lags == {40 - cluster.pubsub.statistics().delivered} != {40}

        await client.process.run(work())

    Simulation(topic_stage(), seed=seed).run(scenario)
