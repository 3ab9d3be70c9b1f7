"""Producers and subscribed functions while the database is briefly unavailable, or comes back empty."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    BatchingProducerConfig,
    Cluster,
    ClusterConfig,
    DbgrainsError,
    MemorySubscriberStore,
    Outcome,
    ProducerStoppedError,
    PublishingErrorDecision,
    StorageUnavailableError,
    TopicsConfig,
)
from dbgrains.errors.full_database import MEMORY_IS_FULL
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.testing.simulation.simulation import Simulation
from dbgrains.testing.simulation.storm import quiet
from tests.support.parameters import thorough_after_first
from tests.support.simulation import run_on_member, start_members, topic_stage

RESEND_S = ClusterConfig().lease.ttl_s + 5


class FailingStore(MemorySubscriberStore):
    """Rejects its main operations with the message `failure`, if that is set."""

    failure = ""
    loses_replies = False
    """True if messages are written before the failure is raised."""

    async def start(self, cluster: str) -> None:
        is_first = not self.addresses
        await super().start(cluster)
        if is_first:
            self.log.append = self._failing(self.log.append)  # type: ignore[method-assign]

    def _failing(self, append: Any) -> Any:
        async def append_or_fail(*arguments: Any) -> Any:
            if not self.loses_replies:
                self._raise_failure()
            result = await append(*arguments)
            self._raise_failure()
            return result

        return append_or_fail

    def _raise_failure(self) -> None:
        if self.failure:
            raise StorageUnavailableError(self.failure)

    async def open(self, topic: str) -> Any:
        self._raise_failure()
        return await super().open(topic)

    async def change(self, *arguments: Any) -> Any:
        self._raise_failure()
        return await super().change(*arguments)

    def fail_for(self, seconds: float, failure: str = "the database is unavailable") -> None:
        self.failure = failure
        asyncio.get_running_loop().call_later(seconds, setattr, self, "failure", "")


def collecting(received: list[Any]) -> Callable[[Any], Any]:
    async def receive(context: Any) -> None:
        received.append(context.message)

    return receive


def on_member(work: Any, store: FailingStore, topics: TopicsConfig | None = None, **settings: Any) -> None:
    with quiet():
        run_on_member(work, topic_stage(store=store, topics=topics, config=ClusterConfig(**settings)))


# --- producers ---


@pytest.mark.slow
@pytest.mark.parametrize("round_", thorough_after_first(range(4)))
@pytest.mark.parametrize("topic", ["room", "kept"])
def test_producers_keep_their_order_through_random_outages(topic: str, round_: int, seed: int):
    """The topic goes idle between bursts, so that outages also meet its activation."""
    store = FailingStore()
    received: list[tuple[int, int]] = []
    bursts, burst_size = 6, 20

    async def burst(producer: Any, number: int, first: int) -> list[asyncio.Future[int]]:
        futures = []
        for index in range(first, first + burst_size):
            futures.append(producer.produce((number, index)))
            await asyncio.sleep(0.05)
        await asyncio.gather(*futures)
        return futures

    async def new_producer(cluster: Cluster, in_flight: int) -> Any:
        return cluster.batching_producer(topic, BatchingProducerConfig(batch_size=5, max_in_flight=in_flight))

    async def scenario(sim: Simulation) -> None:
        random = sim.random("outages")
        processes = [*await start_members(sim, "ab", offset_s=0), await sim.add_client("web")]
        reader = processes[0]
        await reader.process.run(reader.cluster.subscribe(topic, collecting(received)))
        producers = [await one.process.run(new_producer(one.cluster, 1)) for one in processes]
        for first in range(0, bursts * burst_size, burst_size):
            await sim.sleep(random.choice([1, 8]))
            sending = asyncio.gather(*(
                one.process.run(burst(producer, number, first))
                for number, (one, producer) in enumerate(zip(processes, producers, strict=True))
            ))  # fmt: skip
            await sim.sleep(random.choice([0, 0, 0.4]))
            store.failure, store.loses_replies = "the database is unavailable", random.random() < 0.5
            if random.random() < 0.5:
                sim.primary.stall()
            else:
                sim.primary.is_refusing = True
            await sim.sleep(random.uniform(0.2, 1.0))
            store.failure = ""
            sim.primary.resume()
            await sending
        await sim.until(lambda: len(received) >= len(processes) * bursts * burst_size)
        await sim.sleep(5)

    with quiet():
        Simulation(topic_stage(store=store, topics=TopicsConfig(idle_timeout_s=3)), seed=seed + round_).run(scenario)

    for number in range(3):
        assert [index for sender, index in received if sender == number] == list(range(bursts * burst_size))


@pytest.mark.parametrize("max_in_flight", [1, 4])
@pytest.mark.parametrize("wait_for", ["accepted", "delivered"])
def test_producer_resends_in_order(max_in_flight: int, wait_for: str):
    store = FailingStore()

    async def work(cluster: Cluster) -> None:
        config = BatchingProducerConfig(batch_size=2, max_in_flight=max_in_flight, wait_for=wait_for)
        store.fail_for(7)

        async with cluster.batching_producer("room", config) as producer:
            sent = [producer.produce(number) for number in range(20)]

        assert await asyncio.gather(*sent) == list(range(1, 21))

    on_member(work, store)


@pytest.mark.parametrize(
    ("failure", "lasts_s"), [("the database is unavailable", RESEND_S), (MEMORY_IS_FULL, 0)], ids=["long", "full"]
)
def test_producer_stops_after_a_long_outage_or_a_full_database(failure: str, lasts_s: float):
    store = FailingStore()

    async def work(cluster: Cluster) -> None:
        now = asyncio.get_running_loop().time
        producer = cluster.batching_producer("room")
        store.fail_for(60, failure)
        began = now()

        with pytest.raises(StorageUnavailableError) as raised:
            await producer.produce(1)

        assert now() - began == pytest.approx(lasts_s, abs=1)
        assert raised.value.outcome is Outcome.NOT_STARTED
        with pytest.raises(ProducerStoppedError):
            producer.produce(2)

    on_member(work, store)


def test_error_handler_is_asked_immediately():
    store = FailingStore()

    async def work(cluster: Cluster) -> None:
        config = BatchingProducerConfig(on_error=lambda *_: PublishingErrorDecision.FAIL_BATCH_AND_CONTINUE)
        store.fail_for(2)

        with pytest.raises(StorageUnavailableError):
            await cluster.batching_producer("room", config).produce(1)

        assert store.failure

    on_member(work, store)


def test_close_with_a_timeout_ends_the_resending():
    store = FailingStore()

    async def work(cluster: Cluster) -> None:
        producer = cluster.batching_producer("room")
        store.fail_for(3)
        sent = producer.produce(1)

        await producer.aclose(1)

        assert store.failure
        assert isinstance(sent.exception(), DbgrainsError)

    on_member(work, store)


def test_stored_batch_is_not_duplicated_after_its_cached_key_has_expired():
    store = FailingStore()

    async def work(cluster: Cluster) -> None:
        received: list[int] = []
        await cluster.subscribe("kept", collecting(received))
        producer = cluster.batching_producer("kept", BatchingProducerConfig(publish_timeout_s=0.3))
        store.loses_replies = True
        store.fail_for(3)

        numbers = [await producer.produce(message) for message in (7, 8)]
        await cluster.publisher().publish("kept", 9, wait_for="delivered")

        assert (numbers, received) == ([1, 2], [7, 8, 9])

    on_member(work, store, idempotency_ttl_s=0.01)


@pytest.mark.gate
def test_batch_is_not_resent_to_a_topic_that_has_lost_its_key(seed: int):
    received: list[int] = []

    async def produce(cluster: Cluster) -> None:
        producer = cluster.batching_producer("room", BatchingProducerConfig(publish_timeout_s=1))
        with pytest.raises(DbgrainsError) as raised:
            await producer.produce(7)
        assert raised.value.outcome is Outcome.MAY_HAVE_RUN

    async def scenario(sim: Simulation) -> None:
        members = await start_members(sim, "abc")
        client = await sim.add_client("web")
        await client.process.run(client.cluster.publisher().publish("room", 0))
        host = sim.owner("room", TOPIC_KIND)
        assert host is not None
        reader = next(one for one in members if one is not host)
        await reader.process.run(reader.cluster.subscribe("room", collecting(received)))

        sim.network.block(host.name, "web")
        producing = asyncio.ensure_future(client.process.run(produce(client.cluster)))
        await sim.until(lambda: received)
        host.crash()
        await producing
        await sim.sleep(5)

    with quiet():
        Simulation(topic_stage(), seed=seed).run(scenario)

    assert received == [7]


@pytest.mark.parametrize("has_handler", [False, True])
@pytest.mark.parametrize("is_client", [False, True])
@pytest.mark.parametrize(("topic", "outcome"), [("room", Outcome.MAY_HAVE_RUN), ("kept", Outcome.RAN)])
def test_withheld_reply_fails_only_its_batch(
    topic: str, outcome: Outcome, is_client: bool, has_handler: bool, seed: int
):
    """The subscriber finishes while the topic's lease has lapsed. A handler still decides for itself."""
    received: list[float] = []
    stop = (lambda *_: PublishingErrorDecision.FAIL_BATCH_AND_STOP) if has_handler else None
    config = BatchingProducerConfig(wait_for="delivered", batch_size=2, on_error=stop)

    async def work_for(context: Any) -> None:
        await asyncio.sleep(context.message)
        received.append(context.message)

    async def produce(sim: Simulation, cluster: Cluster) -> list[Any]:
        producer = cluster.batching_producer(topic, config)
        await producer.produce(0.0)
        sim.primary.is_refusing = True
        asyncio.get_running_loop().call_later(4.4, sim.primary.resume)
        sent = [producer.produce(seconds) for seconds in (4.1, 0.01, 3.0)]
        return await asyncio.gather(*sent, return_exceptions=True)

    async def scenario(sim: Simulation) -> None:
        [member] = await start_members(sim, "a")
        sender = await sim.add_client("web") if is_client else member
        await member.process.run(member.cluster.subscribe(topic, work_for))

        with capture_logs() as logs:
            first, second, third = await sender.process.run(produce(sim, sender.cluster))

        assert (first.outcome, second.outcome) == (outcome, outcome)
        warned = [(log["topic"], log["messages"]) for log in logs if log["event"] == "batch has an unknown outcome"]
        assert warned == ([] if has_handler else [(topic, 2)])
        if has_handler:
            assert isinstance(third, ProducerStoppedError)
        else:
            assert (third, received) == (4, [0.0, 4.1, 0.01, 3.0])

    Simulation(topic_stage(), seed=seed).run(scenario)


# --- subscriptions ---


@pytest.mark.gate
@pytest.mark.parametrize("topic", ["room", "kept"])
@pytest.mark.parametrize("by_pid", [False, True])
def test_failed_unsubscribe_ends_deliveries_without_failures(topic: str, by_pid: bool):
    store = FailingStore()

    async def work(cluster: Cluster) -> None:
        received: list[int] = []
        function, publisher = collecting(received), cluster.publisher()
        pid = await cluster.subscribe(topic, function, guarantee="at_least_once")
        await publisher.publish(topic, 1, wait_for="delivered")
        store.fail_for(2)

        with pytest.raises(StorageUnavailableError):
            await cluster.unsubscribe(topic, pid if by_pid else function)
        await asyncio.sleep(10)
        results = [await publisher.publish(topic, number, wait_for="delivered") for number in (2, 3)]
        await asyncio.sleep(2 * TopicsConfig().refresh_interval_s)

        assert received == [1]
        assert [result.failed for result in results] == [0, 0]
        assert (await publisher.publish(topic, 4)).subscribers == 0
        assert cluster.system.registry.get(pid.id) is None

    on_member(work, store)


def test_function_that_is_busy_during_a_failed_unsubscribe_gets_no_later_message():
    store = FailingStore()

    async def work(cluster: Cluster) -> None:
        received: list[int] = []

        async def slow(context: Any) -> None:
            received.append(context.message)
            await asyncio.sleep(3)

        await cluster.subscribe("room", slow)
        await cluster.publisher().publish_batch("room", [1, 2, 3])
        store.fail_for(8)

        with pytest.raises(StorageUnavailableError):
            await cluster.unsubscribe("room", slow)
        await cluster.publisher().publish("room", 4, wait_for="delivered")

        assert received == [1, 2, 3]

    on_member(work, store)


@pytest.mark.gate
@pytest.mark.parametrize("retries", [False, True])
def test_function_subscribes_again_after_a_failed_unsubscribe(retries: bool):
    store = FailingStore()

    async def work(cluster: Cluster) -> None:
        received: list[int] = []
        function = collecting(received)
        await cluster.subscribe("kept", function)
        store.failure = "the database is unavailable"
        with pytest.raises(StorageUnavailableError):
            await cluster.unsubscribe("kept", function)
        store.failure = ""
        await cluster.publisher().publish("kept", 1, wait_for="delivered")

        assert not retries or await cluster.unsubscribe("kept", function)
        await cluster.subscribe("kept", function, start="first")
        await asyncio.sleep(2 * TopicsConfig().refresh_interval_s)
        await cluster.publisher().publish("kept", 2, wait_for="delivered")

        assert received == [1, 2]

    on_member(work, store)


@pytest.mark.gate
@pytest.mark.parametrize("is_client", [False, True])
def test_subscription_to_an_idle_topic_returns_after_data_loss(is_client: bool, seed: int):
    store = MemorySubscriberStore()
    received: list[str] = []

    async def scenario(sim: Simulation) -> None:
        member, _ = await start_members(sim, "ab")
        reader = await sim.add_client("web") if is_client else member
        await reader.process.run(reader.cluster.subscribe("room", collecting(received)))
        await sim.until(lambda: sim.owner("room", TOPIC_KIND) is None)

        store.forget("room")
        sim.primary.flush()
        await sim.sleep(10)  # the quarantine of an empty database
        await member.process.run(member.cluster.publisher().publish("room", "after", wait_for="delivered"))

    with quiet():
        topics = TopicsConfig(idle_timeout_s=2, refresh_interval_s=600)
        Simulation(topic_stage(store=store, topics=topics), seed=seed).run(scenario)

    assert received == ["after"]
