"""Bursts of calls with idempotency keys that exceed a grain's limit of concurrent keyed calls."""

import asyncio
from typing import Any

import pytest

from dbgrains import ClusterConfig, Grain, RemoteConfig, oneway
from dbgrains.errors import Outcome
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.simulation import start_with_client

pytestmark = pytest.mark.slow

COUNT = 300


@pytest.mark.parametrize("method", ["ask", "tell"])
def test_burst_runs_in_order(method: str):
    ran: list[int] = []

    class Ledger(Grain):
        async def ask(self, number: int) -> None:
            ran.append(number)
            await asyncio.sleep(0.001)

        @oneway
        async def tell(self, number: int) -> None:
            await self.ask(number)

    async def burst(cluster: Any) -> None:
        longest_keys = (f"{number:>256}" for number in range(COUNT))
        grains = [cluster.grain(Ledger, "shop", idempotency_key=key) for key in longest_keys]
        await asyncio.gather(*(getattr(grain, method)(number) for number, grain in enumerate(grains)))

    async def scenario(simulation: Simulation) -> None:
        client = await start_with_client(simulation, ["a"])
        await client.process.run(burst(client.cluster))
        await simulation.until(lambda: len(ran) >= COUNT)

    config = ClusterConfig(mailbox_count_max=10, idempotency_count_max=20)
    Simulation(Stage(kinds=lambda _: [Ledger], config=config, links=RemoteConfig())).run(scenario)

    assert ran == list(range(COUNT))


@pytest.mark.parametrize("lost", ["answers", "calls"])
def test_retries_beyond_key_limit_run_once(seed: int, lost: str):
    ran: list[int] = []

    class Account(Grain):
        async def add(self, number: int) -> int:
            ran.append(number)
            return number

    async def add_all(cluster):
        calls = (cluster.grain(Account, "ada", idempotency_key=str(number)).add(number) for number in range(300))
        return await asyncio.gather(*calls, return_exceptions=True)

    async def scenario(simulation):
        client = await start_with_client(simulation, ["a"], client="c")
        await client.process.run(client.cluster.get("ada", "account"))
        way = ("a", "c") if lost == "answers" else ("c", "a")
        simulation.network.block(*way)
        adding = client.spawn(add_all(client.cluster))
        await simulation.sleep(0.2)
        simulation.network.break_streams("c")
        simulation.network.unblock(*way)
        await simulation.until(adding.done)
        return adding.result()

    stage = Stage(kinds=lambda _: [Account], config=ClusterConfig(idempotency_count_max=100), links=RemoteConfig())
    ends = Simulation(stage, seed=seed).run(scenario)

    answered = [end for end in ends if isinstance(end, int)]
    assert ran == list(range(300 if lost == "answers" else 101))
    assert answered == (ran[-100:] if lost == "answers" else ran)
    assert {end.outcome for end in ends if end not in answered} == {Outcome.MAY_HAVE_RUN}


@pytest.mark.thorough
@pytest.mark.parametrize("way", ["through a relay", "after the first member was lost"])
def test_retries_run_once_on_any_route(seed: int, way: str):
    ran: list[int] = []

    class Account(Grain):
        async def add(self, number: int) -> None:
            ran.append(number)

    async def add_all(cluster):
        calls = (cluster.grain(Account, "ada", idempotency_key=str(number)).add(number) for number in range(300))
        await asyncio.gather(*calls, return_exceptions=True)

    async def scenario(simulation):
        network = simulation.network
        await simulation.open_database()
        first = await simulation.add_member("a")
        client = await simulation.add_client("c")
        await client.process.run(client.cluster.get("ada", "account"))
        await simulation.add_member("b")
        await simulation.until(lambda: len(client.cluster.members) == 2)
        if way == "through a relay":
            network.reject("c", "a")
            network.break_streams("c")
            await client.process.run(client.cluster.get("ada", "account"))
            adding = client.spawn(add_all(client.cluster))
        else:
            network.block("c", "a")
            adding = client.spawn(add_all(client.cluster))
            await simulation.sleep(0.2)
            first.crash()
        while not ran:
            await simulation.sleep(0.0001)
        network.block("b", "c")
        await simulation.sleep(0.2)
        network.break_streams("c")
        network.unblock("b", "c")
        await simulation.until(adding.done)

    stage = Stage(kinds=lambda _: [Account], config=ClusterConfig(idempotency_count_max=100), links=RemoteConfig())
    Simulation(stage, seed=seed).run(scenario)

    assert len(ran) == len(set(ran))
