"""Delivery from persistent topics, in one process."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from dbgrains import Cluster, ClusterIdentity, Grain, Topics
from dbgrains.config import ClusterConfig, RemoteConfig, TopicsConfig
from dbgrains.errors import (
    ConfigError,
    StorageCorruptError,
)
from dbgrains.pubsub.engine.persistent_log import STORE_READERS_MAX
from dbgrains.pubsub.engine.stored_cursors import SAVE_S
from dbgrains.pubsub.rules import LOSSES_MAX
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.testing.cluster_fixture import MemorySite, Parts, cluster_of
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.simulation.support.operator_events import logged
from tests.support.topics import (
    MESSAGES,
    QUICK,
    Chat,
    Collector,
    Number,
    SlowCollector,
    ThrowingCollector,
    subscribe_as_stored,
)
from tests.support.waiting import until
from tests.unit.pubsub.persistent import KEEP, keeping, numbers


async def test_late_subscriber_replays_in_order():
    async with keeping() as cluster:
        publisher, late, new = cluster.publisher(), Collector(), Collector()
        for number in range(50):
            await publisher.publish("kept", Number(number))
        await cluster.subscribe("kept", late, start="first")
        await cluster.subscribe("kept", new)

        result = await publisher.publish_batch("kept", [Number(50), Number(51)], wait_for="delivered")

        assert (result.sequence, result.subscribers, result.failed) == (51, 2, 0)
        assert late.messages == [Number(number) for number in range(52)]
        assert [origin.sequence for origin in late.origins] == list(range(1, 53))
        assert new.messages == [Number(50), Number(51)]


async def test_memory_store_serves_one_cluster():
    store = MemorySubscriberStore()
    async with keeping(store):
        with pytest.raises(ConfigError, match="already serves cluster 'kept'"):
            await Cluster("other", extensions=[Topics(store)]).start_member()
    async with Cluster("other", extensions=[Topics(store)]) as other:
        assert (await other.publisher().publish("kept", Number(0))).subscribers == 0


async def test_slow_subscriber_blocks_and_loses_nothing():
    config = TopicsConfig(subscriber_timeout_s=30.0, backlog_count_max=10, redelivery_count_max=10)
    async with keeping(config=config) as cluster:
        slow, quick = SlowCollector(), Collector()
        await cluster.subscribe("kept", slow, guarantee="at_least_once")
        await cluster.subscribe("kept", quick)
        for number in range(200):
            await cluster.publisher().publish("kept", Number(number))
        await until(lambda: quick.count == 200)
        assert slow.count == 0

        slow.go.set()

        await until(lambda: slow.count == 200)
        assert slow.messages == quick.messages


async def test_slow_replay_blocks_no_other_subscriber():
    async with keeping(config=replace(QUICK, subscriber_timeout_s=60.0)) as cluster:
        await cluster.publisher().publish("kept", Number(0))
        cluster.pubsub._runtime.dispatchers["kept"].log._ring.clear()  # as after a restart
        slow, quick = [SlowCollector() for _ in range(STORE_READERS_MAX)], Collector()
        for one in slow:
            await cluster.subscribe("kept", one, start="first")
        await until(lambda: all(one.began for one in slow))

        await cluster.subscribe("kept", quick, start="first")

        await until(lambda: quick.count == 1)
        for one in slow:
            one.go.set()


@pytest.mark.gate
async def test_failure_is_retried_then_dead_lettered():
    async with keeping() as cluster:
        thrower, letters = ThrowingCollector(lambda message: message == Number(1)), Collector()
        await cluster.subscribe("dead-letters", letters)
        await cluster.subscribe("kept", thrower, guarantee="at_least_once")

        result = await cluster.publisher().publish_batch(
            "kept", [Number(0), Number(1), Number(2)], wait_for="delivered"
        )

        assert [(failure.sequence, failure.count) for failure in result.failures] == [(2, 1)]
        assert thrower.messages == [Number(0), Number(2)]
        assert thrower.thrown == QUICK.deliveries_max
        await until(lambda: letters.count)
        assert (letters.messages[0].message, letters.messages[0].sequence) == (Number(1), 2)


async def test_at_most_once_skips_failed_message():
    async with keeping() as cluster:
        thrower = ThrowingCollector(lambda message: message == Number(1))
        await cluster.subscribe("kept", thrower)

        result = await cluster.publisher().publish_batch(
            "kept", [Number(0), Number(1), Number(2)], wait_for="delivered"
        )

        assert (result.failed, thrower.thrown, thrower.messages) == (1, 1, [Number(0), Number(2)])


async def test_failures_are_counted_per_publisher():
    async with keeping() as cluster:
        publisher = cluster.publisher()
        await cluster.subscribe("kept", ThrowingCollector(lambda message: message.value % 2))
        dispatcher = cluster.pubsub._runtime.dispatchers["kept"]
        dispatcher.log.is_writing = True  # so that the messages are written together
        publishing = [
            asyncio.create_task(publisher.publish("kept", Number(number), wait_for="delivered")) for number in range(5)
        ]
        await until(lambda: len(dispatcher.log._unwritten) == 5)
        await dispatcher.log._write_all()

        assert [result.failed for result in await asyncio.gather(*publishing)] == [0, 1, 0, 1, 0]


class NarrowSite(MemorySite):
    """Members whose messages must be small."""

    def parts(self) -> Parts:
        return replace(super().parts(), remote=RemoteConfig(message_bytes_max=64 * 1024))


async def test_concurrent_publishes_respect_delivery_size():
    store, config, collector = MemorySubscriberStore(), ClusterConfig.for_tests(), Collector()
    config = replace(config, gossip=replace(config.gossip, message_bytes_max=16 * 1024))
    async with cluster_of(
        1,
        client=True,
        messages=MESSAGES,
        site=NarrowSite(),
        config=config,
        extensions=lambda: [Topics(store, QUICK, keep=KEEP)],
    ) as cluster:
        publisher, texts = cluster.members[0].publisher(), [f"{number} {'x' * 10_000}" for number in range(60)]
        await cluster.client.subscribe("kept", collector)

        await asyncio.gather(*(publisher.publish("kept", Chat(text)) for text in texts))

        assert {message.value.text for message in await numbers(cluster.client, "kept", 60, start="first")} == {*texts}
        await until(lambda: collector.count == 60)


class Echo(Grain):
    """Publishes each number again, with a minus, while it handles it."""

    def __init__(self) -> None:
        self.seen: list[int] = []
        self.errors: list[str] = []

    async def on_receive(self, message: Number) -> None:
        self.seen.append(message.value)
        if message.value > 0:
            await self.publish(-message.value)

    async def publish(self, value: int) -> None:
        result = await self.context.cluster.publisher().publish("kept", Number(value), wait_for="delivered")
        self.errors += [failure.error_type for failure in result.failures]

    async def found(self) -> tuple[list[int], list[str]]:
        return self.seen, self.errors


@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
async def test_awaiting_own_message_is_call_cycle(guarantee: Any):
    async with keeping(config=replace(QUICK, subscriber_timeout_s=60.0), kinds=[Echo]) as cluster:
        echo = cluster.grain(Echo, "ada")
        await cluster.subscribe("kept", echo, guarantee=guarantee)

        async with asyncio.timeout(10):
            await asyncio.gather(
                *(cluster.publisher().publish("kept", Number(number), wait_for="delivered") for number in range(1, 4)),
                echo.publish(-4),
            )
            while len((await echo.found())[0]) < 7:
                await asyncio.sleep(0.01)

        seen, errors = await echo.found()
        assert sorted(seen) == [-4, -3, -2, -1, 1, 2, 3]
        assert errors == ["CallCycleError"] * 4


@pytest.mark.parametrize("topic", ["kept", "not kept"])
async def test_failure_is_reported_despite_deactivation(topic: str):
    got = list[int]()

    class Ending(Grain):
        async def on_receive(self, message: int) -> None:
            if message == 0:
                raise ValueError("fails on the first")
            got.append(message)
            if message == 1:
                self.context.deactivate()

    async with keeping(kinds=[Ending]) as cluster:
        await cluster.subscribe(topic, cluster.grain(Ending, "ada"), guarantee="at_most_once")

        result = await cluster.publisher().publish_batch(topic, range(200), wait_for="delivered")

        assert got == list(range(1, 200))
        assert [(failure.sequence, failure.count) for failure in result.failures] == [(result.sequence, 1)]


@pytest.mark.parametrize(
    ("before", "after", "again"), [("at_most_once", "at_least_once", [0, 1, 2]), ("at_least_once", "at_most_once", [])]
)
@pytest.mark.short_lease
def test_changed_guarantee_survives_crash(before: Any, after: Any, again: list[int]):
    begun: list[int] = []
    ada = ClusterIdentity("user", "ada")

    class User(Grain):
        async def on_receive(self, number: int) -> None:
            begun.append(number)
            if len(begun) == 2:
                await asyncio.Event().wait()

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        killed, client = await sim.add_member("one"), await sim.add_client("client")
        run, publisher = client.process.run, client.cluster.publisher()
        await run(client.cluster.subscribe("kept", ada, guarantee=before))
        await run(publisher.publish_batch("kept", [0, 1, 2]))
        await until(lambda: len(begun) == 2)
        await run(client.cluster.subscribe("kept", ada, guarantee=after))
        await asyncio.sleep(2 * SAVE_S)  # virtual time
        killed.crash()
        await sim.add_member("two")
        await run(publisher.publish("kept", 3, wait_for="delivered", idempotency_key="last"))

    Simulation(Stage(kinds=lambda _: [User], extensions=lambda _: [Topics(keep=KEEP)]), seed=1).run(scenario)

    assert begun == [0, 1, *again, 3]


def test_failed_dead_letter_does_not_block():
    class Store(MemorySubscriberStore):
        async def open(self, topic: str) -> Any:
            if topic == "dead-letters":
                raise StorageCorruptError("its list is damaged")
            return await super().open(topic)

    thrower = ThrowingCollector(lambda message: message == 0)

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("one")
        run, cluster = member.process.run, member.cluster
        await run(cluster.subscribe("kept", thrower, guarantee="at_least_once"))
        await run(cluster.publisher().publish_batch("kept", [0, 1], wait_for="delivered", timeout=60))

    with logged() as events:
        Simulation(Stage(extensions=lambda _: [Topics(Store(), QUICK, keep=KEEP)]), seed=1).run(scenario)

    assert thrower.messages == [1]
    assert "dead letters lost" in events


async def test_lagging_subscriber_reactivates_topic():
    store, collector = MemorySubscriberStore(), Collector()
    async with keeping(store) as cluster:
        for first in range(0, 3000, 1000):
            await cluster.publisher().publish_batch("kept", [Number(first + one) for one in range(1000)])
        topic = cluster.pubsub._runtime.topics["kept"]

        async def end_the_topic(context):
            collector.messages.append(context.message)
            if context.message == Number(0):
                topic._cell.deactivate()
                await until(lambda: topic.dispatcher.log.is_stopping)

        await cluster.subscribe("kept", end_the_topic, guarantee="at_least_once", start="first")

        await until(lambda: len(collector.messages) >= 3000)
        assert collector.messages == [Number(one) for one in range(3000)]


@pytest.mark.thorough
@pytest.mark.parametrize(("topic", "batch_size"), [("kept", 22), ("plain", 22), ("plain", 1)])
def test_poison_crashes_do_not_grow_with_batch(topic: str, batch_size: int):
    got, kinds = list[int](), list[Any]()

    class Fragile(Grain):
        async def on_receive(self, number: int) -> None:
            got.append(number)
            if number == 20:
                await asyncio.Event().wait()

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        host = await sim.add_member("host")
        run, cluster = host.process.run, host.cluster
        await run(subscribe_as_stored(cluster, topic, cluster.grain(Fragile, "ada"), guarantee="at_least_once"))
        for first in range(0, 22, batch_size):
            await run(cluster.publisher().publish_batch(topic, range(first, first + batch_size)))
        kinds.append(Fragile)
        while 21 not in got:
            crashes = got.count(20)
            member = await sim.add_member(f"member{crashes}")
            await sim.until(lambda crashes=crashes: got.count(20) > crashes or 21 in got, 100)
            member.crash(power=False)
        assert cluster.pubsub.statistics().dead_lettered == 1

    Simulation(Stage(kinds=lambda _: list(kinds), extensions=lambda _: [Topics(keep=KEEP)])).run(scenario)

    assert got.count(20) <= LOSSES_MAX + 2


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["kept", "plain"])
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
@pytest.mark.short_lease
def test_crash_during_activation_redelivers(topic: str, guarantee: Any):
    got, kinds = list[object](), list[Any]()

    class User(Grain):
        async def on_started(self) -> None:
            got.append("start")
            await asyncio.sleep(1)  # virtual time

        async def on_receive(self, number: int) -> None:
            got.append(number)

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        host = await sim.add_member("host")
        run, cluster = host.process.run, host.cluster
        await run(subscribe_as_stored(cluster, topic, cluster.grain(User, "ada"), guarantee=guarantee))
        kinds.append(User)
        killed = await sim.add_member("killed")
        await run(cluster.publisher().publish_batch(topic, [1, 2]))
        await sim.until(lambda: bool(got), 10)
        killed.crash(power=False)
        await sim.add_member("next")
        await sim.sleep(30)

    config = TopicsConfig(deliveries_max=1)
    Simulation(Stage(kinds=lambda _: list(kinds), extensions=lambda _: [Topics(config=config, keep=KEEP)])).run(
        scenario
    )

    assert got == ["start", "start", 1, 2]


@pytest.mark.thorough
@pytest.mark.parametrize(("guarantee", "crashes"), [("at_most_once", 2), ("at_least_once", LOSSES_MAX)])
def test_repeated_activation_crash_abandons_batch(guarantee: Any, crashes: int):
    hosts, kinds = list[str](), list[Any]()

    class Fragile(Grain):
        async def on_started(self) -> None:
            hosts.append(self.context.system.id)
            await asyncio.Event().wait()

        async def on_receive(self, number: int) -> None: ...

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        host = await sim.add_member("host")
        run, cluster = host.process.run, host.cluster
        await run(subscribe_as_stored(cluster, "plain", cluster.grain(Fragile, "ada"), guarantee=guarantee))
        kinds.append(Fragile)
        await run(cluster.publisher().publish_batch("plain", range(10)))
        for number in range(crashes):
            member = await sim.add_member(f"member{number}")
            await sim.until(lambda member=member: member.id in hosts, 100)
            member.crash(power=False)
        spare = await sim.add_member("spare")
        await sim.sleep(30)
        assert (cluster.pubsub.statistics().failed, spare.id in hosts) == (10, False)

    Simulation(Stage(kinds=lambda _: list(kinds), extensions=lambda _: [Topics()])).run(scenario)
