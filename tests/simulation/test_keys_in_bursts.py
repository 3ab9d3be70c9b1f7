"""More calls with an idempotency key wait for one grain than may run there at once."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dbgrains import ClusterConfig, Grain, RemoteConfig, oneway
from dbgrains.testing.simulation.simulation import Simulation, Stage

COUNT = 300


@pytest.mark.parametrize("method", ["ask", "tell"])
def test_a_burst_of_calls_with_keys_runs_in_order(method: str):
    ran: list[int] = []

    class Ledger(Grain):
        async def ask(self, number: int) -> None:
            ran.append(number)
            await asyncio.sleep(0.001)

        @oneway
        async def tell(self, number: int) -> None:
            await self.ask(number)

    async def burst(cluster: Any) -> None:
        grains = [cluster.grain(Ledger, "shop", idempotency_key=str(number)) for number in range(COUNT)]
        await asyncio.gather(*(getattr(grain, method)(number) for number, grain in enumerate(grains)))

    async def story(simulation: Simulation) -> None:
        await simulation.open_database()
        await simulation.add_member("a")
        client = await simulation.add_client("client")
        await client.process.run(burst(client.cluster))
        await simulation.until(lambda: len(ran) >= COUNT)

    config = ClusterConfig(mailbox_count_max=10, idempotency_count_max=20)
    Simulation(Stage(kinds=lambda _: [Ledger], config=config, links=RemoteConfig())).run(story)

    assert ran == list(range(COUNT))
