"""Publishers, subscribers and readers of topics after a failure, a crash or a rejoin."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

import msgspec
import pytest

from dbgrains import (
    BatchingProducerConfig,
    Grain,
    Props,
    PublishingErrorDecision,
    State,
    TopicDeadLetter,
    Topics,
    transaction,
)
from dbgrains.config import ClusterConfig, LeaseConfig, TopicsConfig
from dbgrains.errors import (
    Outcome,
    RequestTimeoutError,
    SerializationError,
    StorageCorruptError,
    StorageUnavailableError,
)
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.engine.persistent_log import BATCH_BYTES_MAX
from dbgrains.pubsub.message_log import MemoryMessageLog
from dbgrains.remote.serializer import EncodedMessage
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_members, start_with_client


@dataclass
class Order:
    cents: int


class Price:
    """A message with a codec of its own."""

    def __init__(self, cents: int) -> None:
        self.cents = cents


class Revenue(Grain, transactional=False):
    orders = State(int, default=0)

    @transaction
    async def on_receive(self, number: int) -> None:
        if number < 0:
            raise ValueError("no order")
        await asyncio.sleep(0.5)
        self.orders.value += 1

    async def count(self) -> int:
        return self.orders.value


def run_with_client(scenario: Callable[[Simulation, Any], Awaitable[None]], members: str = "abc") -> None:
    """Run a scenario with a client, and members whose clocks agree."""

    async def whole(sim: Simulation) -> None:
        await start_members(sim, members, offset_s=0)
        await scenario(sim, await sim.add_client("client"))

    keep = {"kept": timedelta(days=1)}
    Simulation(Stage(kinds=lambda _: [Revenue], messages=(Order,), extensions=lambda _: [Topics(keep=keep)])).run(whole)


async def fails(context: Any) -> None:
    raise ValueError("no")


async def dead_letters(process: Any) -> list[TopicDeadLetter]:
    letters: list[TopicDeadLetter] = []

    async def collect(context: Any) -> None:
        letters.append(context.message)

    await process.process.run(process.cluster.subscribe("dead-letters", collect))
    return letters


@pytest.mark.slow
@pytest.mark.parametrize("topic", thorough_after_first(["kept", "news"]))
def test_relayed_dead_letter_keeps_message(topic: str):
    async def scenario(sim: Simulation, client: Any) -> None:
        letters = await dead_letters(sim.members[0])
        await client.process.run(client.cluster.subscribe(topic, fails, guarantee="at_least_once"))

        await client.process.run(client.cluster.publisher().publish(topic, Order(1)))
        await sim.sleep(60)

        assert [letter.message for letter in letters] == [Order(1)]

    run_with_client(scenario, "a")


@pytest.mark.thorough
def test_dead_letter_preserves_custom_codec():
    async def scenario(sim: Simulation, client: Any) -> None:
        member, price = sim.members[0], Price(0)
        member.cluster.remote.serializers.register(
            Price, "Price", encode=lambda one: b"%d" % one.cents, decode=lambda data: Price(int(data))
        )
        letters = await dead_letters(member)
        await member.process.run(member.cluster.subscribe("news", fails, guarantee="at_least_once"))

        for price.cents in (1, 2):
            await member.process.run(member.cluster.publisher().publish("news", price))
        await sim.sleep(120)
        letters[0].message.cents = 7

        assert [letter.message.cents for letter in letters] == [1, 2]

    run_with_client(scenario, "a")


def test_reader_continues_past_undecodable_message():
    async def scenario(sim: Simulation, client: Any) -> None:
        async def read() -> None:
            wire, _ = client.cluster.remote.serializers.encode(Order(2))
            of_another_version = EncodedMessage(wire, msgspec.msgpack.encode({"cents": 19.99}))
            result = await client.cluster.publisher().publish_batch("kept", [Order(1), of_another_version, Order(3)])
            messages = client.cluster.messages("kept", start="first")

            assert (await anext(messages)).value == Order(1)
            with pytest.raises(SerializationError, match=f"'kept'.* {result.epoch}-2 "):
                await anext(messages)
            assert (await anext(messages)).value == Order(3)

        await client.process.run(read())

    run_with_client(scenario, "a")


async def revenue_after_a_kill(sim: Simulation, client: Any, guarantee: str, publish: Any, after_s: float) -> Any:
    """Kill the member of the topic while `publish` waits. Returns its result, and what a subscriber has counted."""
    revenue = client.cluster.grain(Revenue, "all")
    await client.process.run(client.cluster.subscribe("kept", revenue, guarantee=guarantee))
    publishing = client.spawn(publish)
    await sim.sleep(after_s)
    assert not publishing.done()
    sim.owner("kept", TOPIC_KIND).crash()
    await sim.sleep(100)
    return publishing.result(), await client.process.run(revenue.count())


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("guarantee", "first", "failed"), [("at_least_once", 0, 0), ("at_least_once", -1, 1), ("at_most_once", 0, 1)]
)
def test_keyed_publish_stores_once_and_reports_failure(guarantee: str, first: int, failed: int):
    async def scenario(sim: Simulation, client: Any) -> None:
        numbers = range(first, 60)
        publish = client.cluster.publisher().publish_batch(
            "kept", numbers, wait_for="delivered", idempotency_key="k", timeout=100
        )

        result, count = await revenue_after_a_kill(sim, client, guarantee, publish, 20)

        assert (result.sequence, result.accepted, result.failed) == (1, len(numbers), failed)
        assert count == 60 or (guarantee == "at_most_once" and count < 60)

    run_with_client(scenario)


@pytest.mark.thorough
def test_retry_reports_failure_before_crash(monkeypatch):
    handled: list[int] = []

    async def picky(context: Any) -> None:
        if context.message == 0:
            raise ValueError("no")
        handled.append(context.message)

    async def slow(context: Any) -> None:
        await asyncio.sleep(4)

    async def scenario(sim: Simulation, client: Any) -> None:
        for handler in (picky, slow):
            await client.process.run(client.cluster.subscribe("kept", handler, guarantee="at_least_once"))
        await client.process.run(client.cluster.publisher().publish("kept", -1, wait_for="delivered"))
        await sim.sleep(5)
        monkeypatch.setattr("dbgrains.pubsub.engine.stored_cursors.SAVE_S", 1000.0)
        publish = client.cluster.publisher().publish_batch(
            "kept", range(7), wait_for="delivered", idempotency_key="k", timeout=100
        )
        publishing = client.spawn(publish)
        await sim.sleep(20)
        assert (len(handled), publishing.done()) == (7, False)

        sim.owner("kept", TOPIC_KIND).crash()
        await sim.sleep(100)

        assert publishing.result().failed == 1

    run_with_client(scenario)


@pytest.mark.thorough
def test_publisher_waits_through_subscriber_rejoin():
    handled: list[int] = []

    async def handler(context: Any) -> None:
        await asyncio.sleep(0.2)
        handled.append(context.message)

    async def scenario(sim: Simulation, client: Any) -> None:
        await client.process.run(client.cluster.get("kept", TOPIC_KIND))
        member = next(one for one in sim.members if one is not sim.owner("kept", TOPIC_KIND))
        former_id = member.cluster.member_id
        await member.process.run(member.cluster.subscribe("kept", handler, guarantee="at_least_once"))
        publishing = client.spawn(client.cluster.publisher().publish_batch("kept", range(60), wait_for="delivered"))
        await sim.sleep(1)

        member.pause(8)
        await sim.sleep(60)

        assert member.cluster.member_id != former_id
        assert (publishing.result().failures, set(handled)) == ((), set(range(60)))

    run_with_client(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["news", "kept"])
def test_rejoin_does_not_duplicate_subscriber(topic: str):
    handled: list[int] = []

    async def handler(context: Any) -> None:
        handled.append(context.message)

    async def scenario(sim: Simulation, client: Any) -> None:
        member, former_id = sim.members[0], client.cluster.member_id
        await client.process.run(client.cluster.subscribe(topic, handler, guarantee="at_least_once"))
        member.process.loop.call_soon(member.cluster.block_list.block, former_id, "by the test")
        await sim.sleep(5)

        result = await member.process.run(member.cluster.publisher().publish(topic, 1, wait_for="delivered"))

        assert client.cluster.member_id != former_id
        assert (result.subscribers, result.failed, handled) == (1, 0, [1])

    run_with_client(scenario)


@pytest.mark.slow
def test_close_waits_for_full_topic_after_retry():
    async def slow(context: Any) -> None:
        await asyncio.sleep(2)

    async def scenario(sim: Simulation) -> None:
        client = await start_with_client(sim, ["a"])
        await client.process.run(client.cluster.subscribe("news", slow, guarantee="at_least_once"))
        config = BatchingProducerConfig(
            batch_size=10, on_error=lambda *_: PublishingErrorDecision.retry_batch_after(0.2)
        )

        async def produce() -> list[int]:
            async with client.cluster.batching_producer("news", config) as producer:
                numbers = [producer.produce(number) for number in range(30)]
            return await asyncio.gather(*numbers)

        producing = client.spawn(produce())
        await sim.sleep(1)

        sim.network.break_streams("a")
        await sim.sleep(100)

        assert producing.result() == list(range(1, 31))

    small = TopicsConfig(backlog_count_max=10)
    stage = Stage(kinds=lambda _: [], config=ClusterConfig(), extensions=lambda sim: [Topics(sim.topics, small)])
    Simulation(stage, seed=1).run(scenario)


@pytest.mark.thorough
@pytest.mark.parametrize("topic", ["news", "kept"])
def test_full_queue_uses_no_attempt(topic: str):
    handled: list[int] = []

    async def slow(context: Any) -> None:
        await asyncio.sleep(0.05)
        handled.append(context.message)

    async def scenario(sim: Simulation) -> None:
        client = await start_with_client(sim, "ab", offset_s=0)
        letters = await dead_letters(client)
        await client.process.run(client.cluster.subscribe(topic, slow, guarantee="at_least_once"))
        for first in range(0, 300, 150 if topic == "kept" else 10):
            numbers = range(first, first + (150 if topic == "kept" else 10))
            await client.process.run(client.cluster.publisher().publish_batch(topic, numbers))
            await sim.sleep(0.01)
        if topic == "kept":  # its next activation finds the queue full of the last delivery
            await sim.owner(topic, TOPIC_KIND).leave()
        await sim.sleep(100)

        assert (list(dict.fromkeys(handled)), letters) == (list(range(300)), [])

    config = TopicsConfig(deliveries_max=1, subscriber_queue_max=100)
    topics = partial(Topics, config=config, keep={"kept": timedelta(days=1)})
    Simulation(Stage(kinds=lambda _: [], extensions=lambda _: [topics()]), seed=1).run(scenario)


@pytest.mark.thorough
def test_key_lifetime_starts_at_commit(monkeypatch):
    append, is_away = MemoryMessageLog.append, [True]

    async def append_or_fail(*arguments):
        if is_away:
            raise StorageUnavailableError("away")
        return await append(*arguments)

    monkeypatch.setattr(MemoryMessageLog, "append", append_or_fail)

    async def scenario(sim: Simulation, client: Any) -> None:
        def publish() -> Any:
            return client.process.run(client.cluster.publisher().publish("kept", 1, idempotency_key="order"))

        with pytest.raises(RequestTimeoutError):
            await publish()
        await sim.sleep(70)
        is_away.clear()
        await sim.sleep(2)
        await sim.owner("kept", TOPIC_KIND).leave()

        assert (await publish()).sequence == 1

    run_with_client(scenario)


@pytest.mark.thorough
def test_batch_awaiting_delivery_is_stored_once():
    async def scenario(sim: Simulation, client: Any) -> None:
        async def produce() -> list[int]:
            async with client.cluster.batching_producer("kept", BatchingProducerConfig(wait_for="delivered")) as one:
                return await asyncio.gather(*map(one.produce, range(20)))

        assert await revenue_after_a_kill(sim, client, "at_least_once", produce(), 2) == (list(range(1, 21)), 20)

    run_with_client(scenario)


@pytest.mark.thorough
@pytest.mark.parametrize("fault", [None, StorageUnavailableError("away"), StorageCorruptError("damaged")])
def test_in_flight_batches_deduplicate_with_unread_keys(monkeypatch, fault):
    monkeypatch.setattr("dbgrains.pubsub.engine.persistent_log.RECENT_COUNT_MAX", 2)
    monkeypatch.setattr("dbgrains.pubsub.engine.persistent_log.BATCH_COUNT_MAX", 2)
    faults = [fault] if fault else []
    read = MemoryMessageLog.read

    async def read_or_fail(self, topic, after, bytes_max):
        if faults and bytes_max == BATCH_BYTES_MAX:  # only the search for keys reads so much
            raise faults.pop()
        return await read(self, topic, after, bytes_max)

    monkeypatch.setattr(MemoryMessageLog, "read", read_or_fail)

    async def scenario(sim: Simulation, client: Any) -> None:
        async def produce() -> list[Any]:
            config = BatchingProducerConfig(
                wait_for="delivered",
                batch_size=2,
                max_in_flight=10,
                on_error=lambda *_: PublishingErrorDecision.FAIL_BATCH_AND_CONTINUE,
            )
            async with client.cluster.batching_producer("kept", config) as one:
                return await asyncio.gather(*map(one.produce, range(20)), return_exceptions=True)

        results, counted = await revenue_after_a_kill(sim, client, "at_least_once", produce(), 2)
        assert counted == 20
        assert not faults
        errors = [result for number, result in enumerate(results, 1) if result != number]
        assert {error.outcome for error in errors} == (
            {Outcome.MAY_HAVE_RUN} if isinstance(fault, StorageCorruptError) else set()
        )

    run_with_client(scenario)


async def other_member(sim: Simulation, client: Any) -> Any:
    """A member that hosts neither the topic "news" nor the dead-letter topic."""
    for topic in ("news", "dead-letters"):
        await client.process.run(client.cluster.get(topic, TOPIC_KIND))
    owners = [sim.owner(topic, TOPIC_KIND) for topic in ("news", "dead-letters")]
    return next(member for member in sim.members if member not in owners)


async def publish_while_it_joins_again(sim: Simulation, client: Any, member: Any) -> None:
    former_id = member.cluster.member_id
    for number in range(60):
        if number == 10:
            sim.network.cut(member.name)
        elif number == 22:
            sim.network.heal_everything()
        await client.process.run(client.cluster.publisher().publish("news", number))
        await sim.sleep(0.5)
    await sim.sleep(60)
    assert member.cluster.member_id != former_id


@pytest.mark.thorough
def test_rejoin_handles_or_dead_letters_each_message():
    handled: list[int] = []

    async def handler(context: Any) -> None:
        handled.append(context.message)

    async def scenario(sim: Simulation, client: Any) -> None:
        letters, member = await dead_letters(client), await other_member(sim, client)
        await member.process.run(member.cluster.subscribe("news", handler, guarantee="at_least_once"))

        await publish_while_it_joins_again(sim, client, member)

        assert not [one for one in letters if one.outcome is Outcome.NOT_STARTED and one.message in handled]
        assert {*handled, *(one.message for one in letters)} == set(range(60))

    run_with_client(scenario)


@pytest.mark.thorough
def test_unsubscribe_with_member_warns(caplog: pytest.LogCaptureFixture):
    async def scenario(sim: Simulation, client: Any) -> None:
        member = await other_member(sim, client)

        async def ignore(context: Any) -> None: ...

        async def spawn() -> Any:
            return member.system.root.spawn(Props.from_function(ignore))

        await client.process.run(client.cluster.subscribe("news", await member.process.run(spawn())))

        await publish_while_it_joins_again(sim, client, member)

    run_with_client(scenario)

    assert [one.levelname for one in caplog.records if "subscriber removed" in one.getMessage()] == ["WARNING"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "lease", thorough_after_first([LeaseConfig(), LeaseConfig.failover()]), ids=["default", "failover"]
)
def test_producer_survives_topic_crash(lease):
    async def scenario(sim: Simulation) -> None:
        client = await start_with_client(sim, "abc", offset_s=0)

        async def produce() -> None:
            async with client.cluster.batching_producer("news") as producer:
                await producer.produce("before")
                sim.owner("news", TOPIC_KIND).crash()
                await producer.produce("after")

        task = client.spawn(produce())
        await sim.until(task.done, 100)
        assert task.exception() is None

    stage = Stage(kinds=lambda _: [], config=ClusterConfig(lease=lease), extensions=lambda _: [Topics()])
    Simulation(stage).run(scenario)


@pytest.mark.parametrize("topic", ["kept", "news"])
def test_handled_messages_do_not_fail_on_stop(topic):
    async def receive(context: Any) -> None:
        await asyncio.sleep(0.01)
        if context.message == 4:
            context.stop(context.self)

    async def scenario(sim: Simulation, client: Any) -> None:
        async def publish() -> Any:
            actor = client.cluster.system.root.spawn(Props.from_function(receive, messages_only=True))
            await client.cluster.subscribe(topic, actor, guarantee="at_least_once")
            return await client.cluster.publisher().publish_batch(topic, list(range(1, 9)), wait_for="delivered")

        result = await client.process.run(publish())
        assert [(failure.sequence, failure.count) for failure in result.failures] == [(5, 4)]

    run_with_client(scenario)
