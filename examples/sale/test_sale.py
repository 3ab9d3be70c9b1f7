"""The sale gives each seat to one order, even if commits stall or fail."""

import asyncio
from uuid import UUID

from sale import Sale

from dbgrains import Cluster, GrainError
from dbgrains.testing import Simulation, Stage


def test_sells_each_seat_once_through_an_outage(monkeypatch):
    batches, sell = [], Sale._sell

    async def records_batch(self, orders):
        batches.append(orders)
        return await sell(self, orders)

    monkeypatch.setattr(Sale, "SEATS", 50)
    monkeypatch.setattr(Sale, "_sell", records_batch)

    async def buy_twice(sim):
        await sim.open_database()
        member = await sim.add_member("one")
        sale = member.cluster.grain(Sale, "concert")

        async def buy(orders, timeout_s=30):
            calls = (asyncio.wait_for(sale.buy(UUID(int=order)), timeout_s) for order in orders)
            return await asyncio.gather(*calls, return_exceptions=True)

        first = await member.process.run(buy(range(20)))
        count = len(batches)
        sim.primary.stall()
        await member.process.run(buy(range(20, 40), timeout_s=1))
        sim.primary.resume()
        return first, count, await member.process.run(buy(range(60)))

    first, count, again = Simulation(Stage(kinds=lambda sim: [Sale])).run(buy_twice)

    assert (count, again[:20]) == (2, first)
    assert (sorted(filter(None, again)), again.count(None)) == (list(range(1, 51)), 10)


async def test_keeps_its_batch_after_a_failed_commit(monkeypatch):
    sizes, sell = [], Sale._sell

    async def fails_once(self, orders):
        sizes.append(len(orders))
        await asyncio.sleep(0)
        if len(sizes) == 2:
            raise GrainError("outage")
        return await sell(self, orders)

    monkeypatch.setattr(Sale, "_sell", fails_once)
    async with Cluster("sale", kinds=[Sale]) as cluster:
        sale = cluster.grain(Sale, "concert")
        seats = await asyncio.gather(*(sale.buy(UUID(int=order)) for order in range(30)), return_exceptions=True)

    assert sorted(seat for seat in seats if isinstance(seat, int)) == list(range(1, 30))
    assert len(sizes) <= 4
