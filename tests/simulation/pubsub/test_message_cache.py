"""A persistent topic holds a message in memory only while subscribers and readers are likely to need it."""

import asyncio
from contextlib import aclosing
from unittest.mock import patch

import pytest

from dbgrains import Topics
from dbgrains.testing import Simulation, Stage
from tests.support.census import census
from tests.support.topics import Number


def run(main):
    async def scenario(sim):
        await sim.open_database()
        member = await sim.add_member("host")
        await member.process.run(main(member.cluster, sim.topics.log))

    Simulation(Stage(messages=(Number,), extensions=lambda _: [Topics(keep={"orders": 3600})])).run(scenario)


@pytest.mark.gate
def test_delivered_messages_leave_memory_and_stay_readable():
    async def receive(context): ...

    async def main(cluster, store):
        await cluster.subscribe("orders", receive, guarantee="at_least_once")
        for number in range(20):
            await cluster.publisher().publish("orders", Number(number), wait_for="delivered")

        await asyncio.sleep(3)

        assert census(cluster)["Number"] <= 1
        async with aclosing(cluster.messages("orders", start="first")) as messages:
            assert [(await anext(messages)).value for _ in range(20)] == [Number(number) for number in range(20)]

    run(main)


def test_reader_that_keeps_up_does_not_query_the_store():
    async def main(cluster, store):
        with patch.object(store, "read", wraps=store.read) as reads:
            async with aclosing(cluster.messages("orders", start="first")) as messages:
                for number in range(10):
                    await cluster.publisher().publish("orders", Number(number))
                    await asyncio.sleep(0.7)
                    assert (await anext(messages)).value == Number(number)

        assert reads.call_count == 0

    run(main)
