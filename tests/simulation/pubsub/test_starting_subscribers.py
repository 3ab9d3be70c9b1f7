"""Subscribed grains that start slowly."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from dbgrains import ClusterConfig, Grain, Topics
from dbgrains.testing.simulation.simulation import Simulation, Stage

COUNT = 40


def test_messages_do_not_overtake_waiting_call():
    got: list[int] = []

    class User(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(0.5)

        async def count(self) -> int:
            return len(got)

        async def on_receive(self, message: int) -> None:
            await asyncio.sleep(0.1)
            got.append(message)
            self.context.deactivate()

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        member = await simulation.add_member("a")
        cluster, run = member.cluster, member.process.run
        ada = cluster.grain(User, "ada")

        async def count() -> int:
            return await ada.count()

        async def publish() -> None:
            await cluster.subscribe("news", ada, guarantee="at_least_once")
            for number in range(COUNT):
                await cluster.publisher().publish("news", number)

        call = member.spawn(count())
        await run(publish())
        await simulation.until(lambda: len(got) == COUNT, 120)
        assert call.result() == 0

    stage = Stage(kinds=lambda _: [User], config=ClusterConfig(), extensions=lambda _: [Topics()])
    Simulation(stage).run(scenario)

    assert got == list(range(COUNT))


@pytest.mark.parametrize("keep", [{}, {"news": timedelta(days=1)}])
def test_slow_activation_is_not_stuck(keep: dict[str, timedelta]):
    got: list[int] = []

    class User(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(7)

        async def on_receive(self, message: int) -> None:
            got.append(message)

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        member = await simulation.add_member("a")
        cluster, run = member.cluster, member.process.run
        await run(cluster.subscribe("news", cluster.grain(User, "ada")))
        member.spawn(cluster.get("ada", "user"))
        await simulation.sleep(0.1)
        await run(cluster.publisher().publish("news", 1, wait_for="delivered", timeout=20))

    Simulation(Stage(kinds=lambda _: [User], config=ClusterConfig(), extensions=lambda _: [Topics(keep=keep)])).run(
        scenario
    )

    assert got == [1]
