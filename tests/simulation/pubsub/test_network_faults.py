"""Topics while the network fails between their member and their subscribers."""

import asyncio
import random
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import Cluster, ClusterIdentity, Grain, MemorySubscriberStore, Topics, TopicsConfig
from dbgrains.errors import FencedError
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.subscription import Guarantee
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_members
from tests.support.topics import subscribe_as_stored

pytestmark = pytest.mark.slow

CONFIG = TopicsConfig(subscriber_timeout_s=1.0, deliveries_max=50, retry_min_s=0.01, retry_max_s=0.2)
GUARANTEES: tuple[Guarantee, ...] = ("at_least_once", "at_most_once")
MESSAGES = 150


async def two_members(sim: Simulation) -> tuple[Any, Any]:
    """Start two members. Returns the one that has the topic "news", and the other."""
    one, two = await start_members(sim, "ab")
    await sim.sleep(1)
    await one.process.run(one.cluster.get("news", TOPIC_KIND))
    return (one, two) if sim.owner("news", TOPIC_KIND) is one else (two, one)


async def user_on(sim: Simulation, member: Any, prefix: str) -> ClusterIdentity:
    """A grain that lives on this member."""
    for number in range(100):
        await member.process.run(member.cluster.get(f"{prefix}{number}", "user"))
        if sim.owner(f"{prefix}{number}", "user") is member:
            return ClusterIdentity("user", f"{prefix}{number}")
    raise AssertionError(f"{member.name} gets no grains")


@pytest.mark.parametrize("is_kept", thorough_after_first([False, True]))
@pytest.mark.parametrize("seed", thorough_after_first(range(20), 3))
def test_no_silent_loss_or_reordering(seed: int, is_kept: bool):
    """Goal: no network fault silently loses a message, reorders messages, or duplicates an at-most-once message.

    Method: grains and functions with both guarantees are on a different member from their topic. They are slow, raise
    and stop at random, while the network is partitioned in one or both directions and its connections break.
    """
    draw, store = random.Random(seed), MemorySubscriberStore()
    got, results = defaultdict[str, list[int]](list), dict[int, Any]()
    subscribers: dict[str, tuple[str, Guarantee]] = {}

    async def handle(name: str, number: int) -> None:
        if draw.random() < 0.05:
            await asyncio.sleep(draw.uniform(0, 0.05))
        if draw.random() < 0.01:
            raise ValueError("fails by chance")
        got[name].append(number)

    class User(Grain):
        async def on_receive(self, number: int) -> None:
            await handle(self.context.identity, number)
            if draw.random() < 0.01:
                self.context.deactivate()

    async def subscribe(cluster: Cluster, user: ClusterIdentity, guarantee: Guarantee) -> None:
        async def handler(context: Any) -> None:
            await handle(guarantee, context.message)

        await subscribe_as_stored(cluster, "news", user, guarantee=guarantee)
        pid = await subscribe_as_stored(cluster, "news", handler, guarantee=guarantee)
        subscribers.update({user.identity: (user.identity, guarantee), guarantee: (pid.id, guarantee)})

    async def publish_all(cluster: Cluster) -> None:
        async def publish(number: int) -> None:
            with suppress(FencedError):  # after a long cut the topic's member is blocked
                results[number] = await cluster.publisher().publish("news", number, wait_for="delivered", timeout=60)

        async with asyncio.TaskGroup() as publishes:
            for number in range(MESSAGES):
                publishes.create_task(publish(number))
                await asyncio.sleep(draw.choice([0.001, 0.001, 0.002, 0.05]))

    async def scenario(sim: Simulation) -> bool:
        home, other = await two_members(sim)
        first_id = other.cluster.member.id
        for guarantee in GUARANTEES:
            await other.process.run(subscribe(other.cluster, await user_on(sim, other, guarantee), guarantee))
        publishing = home.spawn(publish_all(home.cluster))
        for _ in range(3):
            await sim.sleep(draw.uniform(0, 0.3))
            draw.choice([sim.network.cut, sim.network.block])(*draw.sample([home.name, other.name], 2))
            await sim.sleep(draw.choice([0.1, 0.5, 1.3]))
            if draw.random() < 0.7:
                sim.network.break_streams(other.name)
            sim.network.heal_everything()
        while not publishing.done():
            await sim.sleep(0.5)
        publishing.result()
        return other.cluster.member.id != first_id

    keep = {"news": timedelta(days=1)} if is_kept else {}
    stage = Stage(kinds=lambda _: [User], extensions=lambda _: [Topics(store, CONFIG, keep=keep)])
    was_blocked = Simulation(stage, seed=seed).run(scenario)

    assert results
    for name, (key, guarantee) in subscribers.items():
        told = {n for n, result in results.items() if any(one.subscriber.endswith(key) for one in result.failures)}
        if guarantee == "at_least_once":
            assert list(dict.fromkeys(got[name])) == sorted(set(got[name])), name
            assert not told or (name == guarantee and was_blocked), name  # a function's PID ends with its member id
        else:
            assert got[name] == sorted(set(got[name])), name
        assert results.keys() - told - set(got[name]) == set(), name


def test_at_least_once_waits_for_network(seed: int):
    """A third member still finds the grains, so the topic keeps retrying."""
    got, store = defaultdict[str, list[int]](list), MemorySubscriberStore()

    class User(Grain):
        async def on_receive(self, number: int) -> None:
            got[self.context.identity].append(number)

    async def scenario(sim: Simulation) -> Any:
        home, other = await two_members(sim)
        await sim.add_member("c")
        await sim.sleep(1)
        for prefix in "abcdefghijkl":
            user = await user_on(sim, other, prefix)
            await home.process.run(subscribe_as_stored(home.cluster, "news", user, guarantee="at_least_once"))
        publish = home.cluster.publisher().publish
        await home.process.run(publish("news", 0, wait_for="delivered"))
        sim.network.reject(home.name, other.name)
        sim.network.break_streams(home.name)
        publishing = home.spawn(publish("news", 1, wait_for="delivered", timeout=60))
        await sim.sleep(3)
        sim.network.heal_everything()
        await sim.sleep(3)
        return publishing.result()

    stage = Stage(kinds=lambda _: [User], extensions=lambda _: [Topics(store, CONFIG)])
    result = Simulation(stage, seed=seed).run(scenario)

    assert (list(got.values()), list(result.failures)) == ([[0, 1]] * 12, [])


def test_at_most_once_drops_overtaken_messages(seed: int):
    got, store, last = list[int](), MemorySubscriberStore(), 55

    class User(Grain):
        async def on_receive(self, number: int) -> None:
            got.append(number)
            if number == last:
                self.context.deactivate()

    async def scenario(sim: Simulation) -> list[Any]:
        home, other = await two_members(sim)
        publish = home.cluster.publisher().publish
        await home.process.run(
            home.cluster.subscribe("news", await user_on(sim, other, "ada"), guarantee="at_most_once")
        )
        publishes = [home.spawn(publish("news", 0, wait_for="delivered"))]
        await sim.sleep(0.5)
        sim.network.block(home.name, other.name)
        for number in range(1, last + 1):
            publishes.append(home.spawn(publish("news", number, wait_for="delivered", timeout=60)))
            await sim.sleep(0.005)
        await sim.sleep(0.23)  # the time of the last ones is not over
        sim.network.heal_everything()
        await sim.sleep(5)
        return [one.result() for one in publishes]

    config = replace(CONFIG, subscriber_timeout_s=0.3)
    stage = Stage(kinds=lambda _: [User], extensions=lambda _: [Topics(store, config)])
    results = Simulation(stage, seed=seed).run(scenario)

    assert got == sorted(got)
    assert got[-1] == last
    assert all(number in got or result.failures for number, result in enumerate(results))
