"""When subscribed grains outnumber `max_active`, they are activated in rotation and each gets all messages."""

import asyncio
from collections import Counter, defaultdict
from datetime import timedelta

import pytest

from dbgrains import ClusterConfig, Grain, Topics
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.topics import subscribe_as_stored

SUBSCRIBERS = 700
"""More than a process searches for at a time."""


def burst(count, *, guarantee="at_most_once", keeps=False, members=1, turn_s=0.0):
    """Publish `count` messages. Returns what each grain has got, the number of starts, and the time that it took."""
    got, counts = defaultdict(list), Counter()

    class User(Grain):
        async def on_started(self) -> None:
            counts["starts"] += 1

        async def on_receive(self, number: int) -> None:
            got[self.context.identity].append(number)
            counts["got"] += 1
            if turn_s:
                await asyncio.sleep(turn_s)

    async def scenario(sim):
        await sim.open_database()
        member, *_ = [await sim.add_member(f"m{number}") for number in range(members)]
        cluster, run = member.cluster, member.process.run
        for number in range(SUBSCRIBERS):
            await run(subscribe_as_stored(cluster, "news", cluster.grain(User, str(number)), guarantee=guarantee))
        began = sim.now
        for number in range(count):
            await run(cluster.publisher().publish("news", number))
        while counts["got"] < count * SUBSCRIBERS and counts["starts"] < 10 * SUBSCRIBERS and sim.now < began + 100:
            await sim.sleep(0.01)
        return sim.now - began

    keep = {"news": timedelta(days=1)} if keeps else {}
    stage = Stage(
        kinds=lambda _: [User.kind(max_active=20)], config=ClusterConfig(), extensions=lambda _: [Topics(keep=keep)]
    )
    took_s = Simulation(stage, seed=1).run(scenario)
    return list(got.values()), counts["starts"], took_s


@pytest.mark.thorough
@pytest.mark.parametrize("members", [1, 2])
@pytest.mark.parametrize("keeps", [False, True])
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
def test_burst_is_ordered_with_few_activations(guarantee, keeps, members):
    got, starts, _ = burst(5, guarantee=guarantee, keeps=keeps, members=members)

    assert got == [[0, 1, 2, 3, 4]] * SUBSCRIBERS
    assert starts < 4 * SUBSCRIBERS


@pytest.mark.thorough
@pytest.mark.parametrize("keeps", [False, True])
def test_slow_grains_block_no_others(keeps):
    got, _, took_s = burst(1, keeps=keeps, turn_s=3.0)

    assert got == [[0]] * SUBSCRIBERS
    assert took_s < (25 if keeps else 5)  # ten at a time would take 210 s
