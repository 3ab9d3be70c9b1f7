"""With `waiting_line=None`, a full mailbox rejects calls. Messages that no longer have a caller still wait."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from datetime import timedelta

import pytest

from dbgrains import ClusterConfig, Grain, OverloadedError, Topics, oneway
from dbgrains.testing.simulation.simulation import Simulation, Stage

pytestmark = pytest.mark.slow


def simulate(scenario, turn_s=0.01, **settings):
    """Run `scenario(sim, Stock, Shop)`. Returns the numbers that each stock has got."""
    got = defaultdict(list)

    class Stock(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(0.05)

        async def on_receive(self, number: int) -> None:
            await self.set(number)

        async def set(self, number: int) -> None:
            await asyncio.sleep(turn_s)
            got[self.context.identity].append(number)

        @oneway
        async def tell(self, number: int) -> None:
            await self.set(number)

    class Shop(Grain):
        async def report(self, number: int) -> None:
            await self.outbox.call(self.context.grain(Stock, "tea").set, number)

    async def run(sim):
        await sim.open_database()
        await scenario(sim, Stock, Shop)
        await sim.sleep(60)

    stage = Stage(
        kinds=lambda _: [Stock.kind(mailbox_count_max=20, **settings), Shop],
        config=ClusterConfig(waiting_line=None),
        extensions=lambda _: [Topics(keep={"news": timedelta(days=1)})],
    )
    Simulation(stage, seed=1).run(run)
    return got


def test_outbox_order_survives_full_mailbox():
    async def scenario(sim, _, shop):
        member = await sim.add_member("only")
        for number in range(100):
            await member.process.run(member.cluster.grain(shop, "a").report(number))

    assert simulate(scenario, turn_s=0.1) == {"tea": list(range(100))}


@pytest.mark.thorough
def test_one_way_calls_wait_at_next_activation():
    accepted = []

    async def scenario(sim, stock, _):
        first = await sim.add_member("a")
        client = await sim.add_client("client")

        async def tell(number):
            with suppress(OverloadedError):
                await client.cluster.grain(stock, "tea").tell(number)
                accepted.append(number)

        async def flood():
            for number in range(3000):
                client.process.spawn(tell(number))
                await asyncio.sleep(0.001)

        await client.process.run(client.cluster.get("tea", "stock"))
        await sim.add_member("b")
        client.process.spawn(flood())
        await sim.sleep(1)
        await first.process.run(first.cluster.shutdown())

    assert sorted(simulate(scenario, turn_s=0.2)["tea"]) == sorted(accepted)


@pytest.mark.thorough
def test_topic_messages_wait_at_next_activation():
    async def scenario(sim, stock, _):
        member = await sim.add_member("only")
        cluster, run = member.cluster, member.process.run
        for name in "abcdef":
            await run(cluster.subscribe("news", cluster.grain(stock, name), guarantee="at_most_once"))
        await run(cluster.publisher().publish_batch("news", range(100)))

    assert simulate(scenario, turn_s=0.1, max_active=2) == {name: list(range(100)) for name in "abcdef"}
