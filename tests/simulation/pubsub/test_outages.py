"""Topics while the database is frozen or unavailable: they resume as soon as it recovers."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import (
    ClusterConfig,
    ClusterIdentity,
    ClusterKind,
    DbgrainsError,
    Grain,
    GrainCell,
    MemorySubscriberStore,
    Props,
    RemoteConfig,
    StorageUnavailableError,
    Topics,
    TopicsConfig,
)
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.subscription import TopicSubscription
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support.scenarios import LEASE
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_with_client
from tests.support.topics import subscribe_as_stored

TOPICS = 20
USERS = 50
BACK_S = 1.0
"""A member answers so soon after the database does."""


class User:
    """Counts what it gets from each topic."""

    def __init__(self, received: dict[str, int]) -> None:
        self._received = received

    def receive(self, context: GrainCell) -> Any:
        if isinstance(context.message, str):
            self._received[context.identity] = self._received.get(context.identity, 0) + 1
        elif isinstance(context.message, int):
            return context.message
        return None


@pytest.mark.slow
@pytest.mark.parametrize("away_s", thorough_after_first([0.5 * LEASE.ttl_s, 1.1 * LEASE.ttl_s, 3 * LEASE.ttl_s]))
@pytest.mark.parametrize("seed", thorough_after_first(range(3)))
def test_busy_member_recovers_quickly(away_s: float, seed: int):
    """
    Goal: topics that cannot deliver don't keep their member from working.
    Method: topics with at-least-once subscribers get messages before and during a pause of the database. After it a
    grain must answer within a second, and every message that was accepted must arrive.
    """
    received: dict[str, int] = {}
    store = MemorySubscriberStore()
    stage = Stage(
        kinds=lambda sim: [ClusterKind("user", Props.from_producer(lambda: User(received)))],
        extensions=lambda sim: [Topics(store, TopicsConfig(subscriber_timeout_s=1.0, deliveries_max=1000))],
    )

    async def scenario(sim: Simulation) -> tuple[float, int]:
        await sim.open_database()
        member = await sim.add_member("a")
        cluster = member.cluster

        async def publish(text: str) -> int:
            publisher = cluster.publisher()
            publishes = (publisher.publish(f"t{topic}", text, timeout=0.5) for topic in range(TOPICS))
            results = await asyncio.gather(*publishes, return_exceptions=True)
            return sum(not isinstance(result, BaseException) for result in results)

        answered: list[float] = []

        async def ask() -> None:
            while True:
                with suppress(DbgrainsError):
                    await cluster.request("0", "user", 7, 0.2)
                    answered.append(sim.now)
                await asyncio.sleep(0.01)

        async def subscribe() -> None:
            for topic in range(TOPICS):
                for user in range(USERS):
                    who = ClusterIdentity("user", str(user))
                    await subscribe_as_stored(cluster, f"t{topic}", who, guarantee="at_least_once")

        await member.process.run(subscribe())
        accepted = await member.process.run(publish("before"))
        sim.primary.stall()
        accepted += await member.process.run(publish("at once"))
        await asyncio.sleep(0.9 * LEASE.ttl_s if away_s > LEASE.ttl_s else 0.1)
        accepted += await member.process.run(publish("late"))
        await asyncio.sleep(max(0.0, away_s - 0.9 * LEASE.ttl_s))
        sim.primary.resume()
        began = sim.now
        asking = member.spawn(ask())
        await sim.until(lambda: answered, 60.0)
        took_s = answered[0] - began
        asking.cancel()
        await sim.until(lambda: sum(received.values()) >= accepted * USERS, 60.0)
        return took_s, accepted

    sim = Simulation(stage, seed=seed)
    with quiet():
        took_s, accepted = sim.run(scenario)

    assert accepted >= 2 * TOPICS
    assert took_s < BACK_S


class AwayStore(MemorySubscriberStore):
    """A store in which no topic can begin while it `is_away`. The database of the leases goes on."""

    is_away = False

    async def open(self, topic: str) -> Any:
        if self.is_away:
            raise StorageUnavailableError("the database is away")
        return await super().open(topic)


@pytest.mark.parametrize("is_stored", [False, True])
def test_stored_subscription_reaches_topic(is_stored: bool):
    got = list[int]()

    class SlowStore(MemorySubscriberStore):
        async def change(self, *arguments: Any) -> Any:
            changed = await super().change(*arguments)
            await asyncio.sleep(0.5)
            return changed

    class Listener(Grain):
        async def on_started(self) -> None:
            await self.context.cluster.subscribe("news", self, guarantee="at_most_once")

        async def on_receive(self, number: int) -> None:
            got.append(number)

        async def publish(self, number: int) -> None:
            await self.context.cluster.publisher().publish("news", number)

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("a")
        run, cluster = member.process.run, member.cluster
        if is_stored:  # as by an unacknowledged write
            epoch = (await run(cluster.publisher().publish("news", 0))).epoch
            await store.change("news", epoch, [TopicSubscription(ClusterIdentity("listener", "ada"))], [])
            await run(cluster.get("ada", "listener"))
            await sim.sleep(1)
        await run(cluster.grain(Listener, "ada").publish(1))
        await sim.sleep(5)

    store = SlowStore()
    stage = Stage(kinds=lambda _: [Listener], extensions=lambda _: [Topics(store)], config=ClusterConfig())
    with quiet():
        Simulation(stage).run(scenario)

    assert got == [1]


@pytest.mark.thorough
def test_persistent_topic_resumes_after_long_outage():
    store, got = AwayStore(), set[int]()

    class Slow(Grain):
        async def on_receive(self, number: int) -> None:
            await asyncio.sleep(0.001)
            got.add(number)

    async def scenario(sim: Simulation) -> None:
        client = await start_with_client(sim, "ab")
        run, cluster = client.process.run, client.cluster
        await run(cluster.subscribe("kept", cluster.grain(Slow, "ada"), guarantee="at_least_once"))
        await run(cluster.publisher().publish_batch("kept", range(1500)))
        store.is_away = True
        owner = sim.owner("kept", TOPIC_KIND)
        assert owner is not None
        owner.crash()
        await sim.sleep(90)
        store.is_away = False
        await sim.until(lambda: len(got) == 1500, 30)

    keep = {"kept": timedelta(days=1)}
    with quiet():
        Simulation(Stage(kinds=lambda _: [Slow], extensions=lambda _: [Topics(store, keep=keep)])).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("topic", thorough_after_first(["news", "kept"]))
def test_dead_letter_waits_for_database(topic: str):
    store, letters = AwayStore(), list[str]()

    async def save(context: Any) -> None:
        raise ConnectionError("the database is away")

    async def collect(context: Any) -> None:
        letters.append(context.message.message)

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("a")
        run, cluster = member.process.run, member.cluster
        await run(cluster.subscribe("dead-letters", collect))
        await sim.until(lambda: not member.active(TOPIC_KIND), 30)
        await run(cluster.subscribe(topic, save, guarantee="at_least_once"))
        store.is_away = True
        await run(cluster.publisher().publish(topic, "order"))
        await sim.sleep(60)
        store.is_away = False
        await sim.until(lambda: letters, 30)

    config, keep = TopicsConfig(idle_timeout_s=5.0), {"kept": timedelta(days=1)}
    with quiet():
        Simulation(Stage(extensions=lambda _: [Topics(store, config, keep=keep)])).run(scenario)

    assert letters == ["order"]


@pytest.mark.parametrize("away_s", thorough_after_first([4, 30]))
@pytest.mark.parametrize("database", thorough_after_first(["of the cluster", "of the grain"]))
def test_failed_activations_get_messages_later(database: str, away_s: int):
    store, got = AwayStore(), {"at_most_once": list[int](), "at_least_once": list[int]()}

    class Sleeper(Grain):
        async def on_started(self) -> None:
            await store.open("any")

        async def on_receive(self, number: int) -> None:
            got[self.context.identity].append(number)

    async def scenario(sim: Simulation) -> None:
        client = await start_with_client(sim, "ab")
        run, cluster = client.process.run, client.cluster
        for guarantee in ("at_most_once", "at_least_once"):
            await run(subscribe_as_stored(cluster, "news", cluster.grain(Sleeper, guarantee), guarantee=guarantee))
        store.is_away = True
        if database == "of the cluster":
            sim.primary.stall()
        for number in range(5):
            await run(cluster.publisher().publish("news", number))
        await sim.sleep(away_s)
        store.is_away = False
        sim.primary.resume()
        await sim.until(lambda: all(4 in numbers for numbers in got.values()), 10)

    stage = Stage(
        kinds=lambda _: [Sleeper], extensions=lambda _: [Topics()], config=ClusterConfig(), links=RemoteConfig()
    )
    with quiet():
        Simulation(stage).run(scenario)

    assert got == {"at_most_once": [0, 1, 2, 3, 4], "at_least_once": [0, 1, 2, 3, 4]}


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("members", "fails_after_s", "is_called", "is_kept"),
    [
        ("ab", 6, False, False),
        ("a", 6, True, False),
        ("a", 6, True, True),
        ("a", 0.5, True, False),
        ("a", 0.5, True, True),
    ],
)
def test_timed_out_activations_get_messages_later(members: str, fails_after_s: float, is_called: bool, is_kept: bool):
    is_away, got = True, {"at_most_once": list[int](), "at_least_once": list[int]()}

    class Sleeper(Grain):
        async def on_started(self) -> None:
            if is_away:
                await asyncio.sleep(fails_after_s)
                raise StorageUnavailableError("no answer")

        async def on_stopped(self) -> None:
            await asyncio.sleep(0.1)

        async def on_receive(self, number: int) -> None:
            got[self.context.identity].append(number)

    async def keep_calling(cluster: Any, identity: str) -> None:
        while is_away:
            with suppress(DbgrainsError):
                await cluster.get(identity, "sleeper")
            await asyncio.sleep(0.2)

    async def scenario(sim: Simulation) -> None:
        nonlocal is_away
        client = await start_with_client(sim, members)
        run, cluster = client.process.run, client.cluster
        for guarantee in ("at_most_once", "at_least_once"):
            await run(subscribe_as_stored(cluster, "news", cluster.grain(Sleeper, guarantee), guarantee=guarantee))
            if is_called:
                client.spawn(keep_calling(cluster, guarantee))
        await sim.sleep(0.5)
        for number in range(5):
            await run(cluster.publisher().publish("news", number))
        await sim.sleep(60)
        is_away = False
        await sim.until(lambda: all(4 in numbers for numbers in got.values()), 20)

    keep = {"news": timedelta(days=1)} if is_kept else {}
    stage = Stage(
        kinds=lambda _: [Sleeper],
        extensions=lambda _: [Topics(keep=keep)],
        config=ClusterConfig(),
        links=RemoteConfig(),
    )
    with quiet():
        Simulation(stage).run(scenario)

    assert got == {"at_most_once": [0, 1, 2, 3, 4], "at_least_once": [0, 1, 2, 3, 4]}


@pytest.mark.gate
@pytest.mark.parametrize("topic", thorough_after_first(["news", "kept"]))
@pytest.mark.parametrize("saver", thorough_after_first(["the subscriber", "a grain that it calls"]))
def test_outage_uses_up_no_attempts(topic: str, saver: str):
    store, tried, saved = AwayStore(), list[int](), list[int]()

    class Saver(Grain):
        async def on_receive(self, number: int) -> None:
            await (self if saver == "the subscriber" else self.context.grain(Saver, "bob")).save(number)

        async def save(self, number: int) -> None:
            tried.append(number)
            await store.open("any")
            saved.append(number)

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("a")
        run, cluster = member.process.run, member.cluster
        await run(subscribe_as_stored(cluster, topic, cluster.grain(Saver, "ada"), guarantee="at_least_once"))
        store.is_away = True
        await run(cluster.publisher().publish_batch(topic, range(10)))
        await sim.sleep(60)
        store.is_away = False
        await sim.until(lambda: 9 in saved, 10)

    keep = {"kept": timedelta(days=1)}
    with quiet():
        Simulation(Stage(kinds=lambda _: [Saver], extensions=lambda _: [Topics(keep=keep)])).run(scenario)

    assert saved == list(range(10))
    assert tried.count(0) < 30  # the pauses grow


@pytest.mark.parametrize("topic", ["news", "kept"])
def test_long_restart_handles_or_dead_letters_all(topic: str):
    store, got, letters = MemorySubscriberStore(), set[int](), set[int]()

    class Slow(Grain):
        async def on_receive(self, number: int) -> None:
            await asyncio.sleep(0.1)
            got.add(number)

    async def collect(context: Any) -> None:
        letters.add(context.message.message)

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("a")
        run, cluster = member.process.run, member.cluster
        await run(cluster.subscribe("dead-letters", collect))
        await run(subscribe_as_stored(cluster, topic, cluster.grain(Slow, "ada"), guarantee="at_least_once"))
        await run(cluster.publisher().publish_batch(topic, range(100)))
        await sim.until(lambda: got)
        sim.primary.stall()
        await sim.sleep(2 * LEASE.ttl_s)
        sim.primary.restart()
        sim.primary.resume()
        await sim.until(lambda: len(got | letters) == 100, 60)

    keep = {"kept": timedelta(days=1)}
    with quiet():
        Simulation(Stage(kinds=lambda _: [Slow], extensions=lambda _: [Topics(store, keep=keep)])).run(scenario)

    assert bool(letters) == (topic == "news")
