"""Subscribers that are slower than their publishers, in virtual time."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import (
    BatchingProducerConfig,
    ClusterConfig,
    DbgrainsError,
    Grain,
    Outcome,
    PublishingErrorDecision,
    RemoteConfig,
    RequestError,
    RequestTimeoutError,
    Topics,
    TopicsConfig,
    oneway,
)
from dbgrains.actor.props import Props
from dbgrains.actor.router import ConsistentHash, pool
from dbgrains.pubsub.messages import SubscriberFailing
from dbgrains.pubsub.topic import TopicActor
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.parameters import thorough_after_first
from tests.support.simulation import run_on_member, start_members, topic_stage
from tests.support.topics import subscribe_as_stored

SMALL = TopicsConfig(backlog_count_max=100, batch_count_max=100, subscriber_timeout_s=3600.0)


def produced(seed: int, pause_s: float, config: BatchingProducerConfig | None = None) -> tuple[list[int], float]:
    """Which of 600 messages a subscriber receives, and the time until their producer was closed."""
    got: list[int] = []
    times: list[float] = []

    async def handler(context: Any) -> None:
        await asyncio.sleep(pause_s)
        got.append(context.message)

    async def produce(cluster: Any) -> None:
        began = cluster.system.now()
        async with cluster.batching_producer("news", config) as producer:
            for number in range(600):
                await producer.produce_wait(number)
        times.append(cluster.system.now() - began)

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        member = await simulation.add_member("a")
        await member.process.run(member.cluster.subscribe("news", handler))
        await member.process.run(produce(member.cluster))
        await simulation.sleep(30)

    stage = Stage(kinds=lambda _: [], config=ClusterConfig(), extensions=lambda _: [Topics(config=SMALL)])
    Simulation(stage, seed=seed).run(scenario)
    return got, times[0]


@pytest.mark.slow
@pytest.mark.parametrize("pause_s", [0.03, 0.2], ids=["longer than a close", "longer than an attempt"])
def test_producer_waits_for_slow_subscriber(seed: int, pause_s: float):
    got, _ = produced(seed, pause_s)

    assert got == list(range(600))


def test_close_respects_timeout(seed: int):
    _, took_s = produced(seed, 0.03, BatchingProducerConfig(close_timeout_s=4.0))

    assert took_s == pytest.approx(4.0, abs=0.5)


@pytest.mark.thorough
def test_close_ends_despite_endless_retries(seed: int):
    config = BatchingProducerConfig(on_error=lambda *_: PublishingErrorDecision.RETRY_BATCH_IMMEDIATELY)

    _, took_s = produced(seed, 1000.0, config)

    assert took_s < 320


@pytest.mark.thorough
def test_linger_does_not_stall_virtual_time(seed: int):
    async def work(cluster: Any) -> None:
        async with cluster.batching_producer("news", BatchingProducerConfig(linger_s=0.05)) as producer:
            assert [await producer.produce(number) for number in range(20)] == list(range(1, 21))

    run_on_member(work, topic_stage(), seed=seed, settle_s=600)


DELIVERED = BatchingProducerConfig(wait_for="delivered")


@pytest.mark.thorough
@pytest.mark.parametrize("topic", ["news", "kept"])
@pytest.mark.parametrize(("guarantee", "pause_s"), [("at_most_once", 0.1), ("at_least_once", 0.4)])
def test_producer_waits_for_batch_delivery(seed: int, topic: str, guarantee: str, pause_s: float):
    got: list[int] = []

    async def handler(context: Any) -> None:
        await asyncio.sleep(pause_s)
        got.append(context.message)

    async def work(cluster: Any) -> None:
        await cluster.subscribe(topic, handler, guarantee=guarantee)
        async with cluster.batching_producer(topic, DELIVERED) as producer:
            numbers = [producer.produce(number) for number in range(1100)]
        assert [number.result() for number in numbers] == list(range(1, 1101))
        assert len(got) == 1100

    run_on_member(work, topic_stage(), seed=seed, settle_s=600)

    assert got == list(range(1100))


@pytest.mark.thorough
def test_delivery_wait_includes_others_backlog(seed: int):
    async def handler(_: Any) -> None:
        await asyncio.sleep(0.1)

    async def work(cluster: Any) -> None:
        await cluster.subscribe("news", handler)
        await cluster.publisher().publish_batch("news", range(4000))
        async with cluster.batching_producer("news", DELIVERED) as producer:
            assert await producer.produce("last") == 4001

    run_on_member(work, topic_stage(), seed=seed, settle_s=600)


@pytest.mark.thorough
@pytest.mark.parametrize("is_killed", [True, False], ids=["no member", "hanging"])
def test_delivery_wait_times_out(seed: int, monkeypatch: pytest.MonkeyPatch, *, is_killed: bool):
    if not is_killed:
        monkeypatch.setattr("dbgrains.pubsub.publishing.producer.DELIVERED_TIMEOUT_S", 150.0)

    async def handler(_: Any) -> None:
        await asyncio.sleep(10_000)

    async def produce(cluster: Any) -> BaseException | None:
        async with cluster.batching_producer("news", DELIVERED) as producer:
            numbers = [producer.produce(number) for number in range(1000)]
        return numbers[-1].exception()

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        member, client = await simulation.add_member("a"), await simulation.add_client("c")
        await member.process.run(member.cluster.subscribe("news", handler, guarantee="at_least_once"))
        producing = client.spawn(produce(client.cluster))
        await simulation.sleep(1)
        if is_killed:
            member.crash()
        await simulation.sleep(200)
        assert producing.result().outcome is Outcome.MAY_HAVE_RUN

    Simulation(Stage(config=ClusterConfig(), extensions=lambda _: [Topics()]), seed=seed).run(scenario)


@pytest.mark.parametrize("topic", thorough_after_first(["news", "kept"]))
@pytest.mark.parametrize("retries", thorough_after_first([False, True]), ids=["fails", "retries"])
def test_only_error_handler_republishes_expired_batch(seed: int, topic: str, *, retries: bool):
    got: list[int] = []
    outcomes: list[Outcome] = []

    async def handler(context: Any) -> None:
        await asyncio.sleep(1)
        got.append(context.message)

    def decide(_: int, error: Any, __: object) -> PublishingErrorDecision:
        outcomes.append(error.outcome)
        return (
            PublishingErrorDecision.RETRY_BATCH_IMMEDIATELY if retries else PublishingErrorDecision.FAIL_BATCH_AND_STOP
        )

    async def produce(cluster: Any) -> None:
        async with cluster.batching_producer(topic, replace(DELIVERED, on_error=decide)) as producer:
            for number in range(10):
                producer.produce(number)

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        # A persistent topic remembers the key for longer by as much as its clock differs from the database's.
        member, client = await simulation.add_member("a", offset_s=0), await simulation.add_client("c")
        await member.process.run(member.cluster.subscribe(topic, handler))
        producing = client.spawn(produce(client.cluster))
        await simulation.until(lambda: len(got) == 8)
        client.process.pause(20)
        await simulation.until(producing.done, 60)

    topics = TopicsConfig(deliveries_max=1, subscriber_timeout_s=2.0)
    stage = Stage(
        config=ClusterConfig(idempotency_ttl_s=10.0),
        extensions=lambda _: [Topics(config=topics, keep={"kept": timedelta(days=1)})],
    )
    Simulation(stage, seed=seed).run(scenario)

    assert (got, outcomes) == (list(range(10)) * (1 + retries), [Outcome.MAY_HAVE_RUN])


@pytest.mark.thorough
@pytest.mark.parametrize("topic", ["news", "kept"])
def test_backlog_reaches_next_activation(seed: int, topic: str):
    got: list[int] = []

    class User(Grain):
        async def on_receive(self, number: int) -> None:
            await asyncio.sleep(0.01)
            got.append(number)
            if number % 70 == 10:
                self.context.deactivate()
            if number == 50:
                raise ValueError("no")

    async def work(cluster: Any) -> None:
        await cluster.subscribe(topic, cluster.grain(User, "ada"), guarantee="at_most_once")
        result = await cluster.publisher().publish_batch(topic, range(200), wait_for="delivered")
        assert [(one.sequence, one.count, one.error_type) for one in result.failures] == [(51, 1, "ValueError")]

    run_on_member(work, topic_stage(User), seed=seed, settle_s=600)

    assert got == list(range(200))


@pytest.mark.thorough
@pytest.mark.parametrize("topic", ["news", "kept"])
def test_slow_failure_is_only_dead_letter(seed: int, topic: str):
    got: list[int] = []
    letters: list[int] = []

    async def handler(context: Any) -> None:
        if context.message == 3:
            await asyncio.sleep(10)
            raise TimeoutError("its own request took too long")
        got.append(context.message)

    async def collect(context: Any) -> None:
        letters.append(context.message.message)

    async def work(cluster: Any) -> None:
        await cluster.subscribe("dead-letters", collect)
        await cluster.subscribe(topic, handler, guarantee="at_least_once")
        await cluster.publisher().publish_batch(topic, range(6))

    run_on_member(work, topic_stage(), seed=seed, settle_s=600)

    assert (got, letters) == ([0, 1, 2, 4, 5], [3])


@pytest.mark.thorough
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
@pytest.mark.parametrize(
    ("batch", "count"), [([0] * 300, 50), ([bytes(100_000)], 400)], ids=["uneven batches", "large messages"]
)
def test_backpressure_precedes_loss_at_equal_pace(seed: int, guarantee: str, batch: list[Any], count: int):
    got = {"ada": 0, "eve": 0}

    class User(Grain):
        async def on_receive(self, message: Any) -> None:
            got[self.context.identity] += 1
            if got[self.context.identity] % 50 == 1:
                await asyncio.sleep(0.5)

    async def work(cluster: Any) -> None:
        for name in got:
            await subscribe_as_stored(cluster, "news", cluster.grain(User, name), guarantee=guarantee)
        for _ in range(count):
            await cluster.publisher().publish_batch("news", batch)

    run_on_member(work, topic_stage(User), seed=seed, settle_s=600)

    assert list(got.values()) == [len(batch) * count] * 2


TINY = TopicsConfig(backlog_count_max=20, batch_count_max=10, subscriber_queue_max=40, redelivery_count_max=40)


@pytest.mark.thorough
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
@pytest.mark.parametrize("other_s", [1.0, 3600.0], ids=["slow", "hanging"])
def test_fastest_subscriber_loses_nothing(seed: int, guarantee: str, other_s: float):
    got: list[int] = []

    async def fastest(context: Any) -> None:
        await asyncio.sleep(0.1)
        got.append(context.message)

    async def other(_: Any) -> None:
        await asyncio.sleep(other_s)

    async def work(cluster: Any) -> None:
        await cluster.subscribe("news", fastest, guarantee=guarantee)
        await cluster.subscribe("news", other)
        for first in range(0, 300, 10):
            await cluster.publisher().publish_batch("news", range(first, first + 10))

    run_on_member(work, topic_stage(topics=TINY), seed=seed, settle_s=600)

    assert got == list(range(300))


@pytest.mark.thorough
def test_publishers_resume_after_subscriber_recovers(seed: int):
    got: list[int] = []

    async def hanging(_: Any) -> None:
        await asyncio.sleep(3600)

    async def away_at_first(context: Any) -> None:
        if context.message == 0:
            await asyncio.sleep(12)
        got.append(context.message)

    async def work(cluster: Any) -> None:
        await cluster.subscribe("news", hanging, guarantee="at_least_once")
        await cluster.subscribe("news", away_at_first)
        for first in range(0, 300, 10):
            await cluster.publisher().publish_batch("news", range(first, first + 10), timeout=30)

    run_on_member(work, topic_stage(topics=TINY), seed=seed, settle_s=600)

    assert got == list(range(300))


@pytest.mark.slow
def test_timeout_excludes_activation_time(seed: int):
    got: list[int] = []

    class User(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(0.05)

        async def on_receive(self, number: int) -> None:
            await asyncio.sleep(0.2)
            got.append(number)

    async def work(cluster: Any) -> None:
        await cluster.subscribe("news", cluster.grain(User, "ada"), guarantee="at_most_once")
        for number in range(100):
            await cluster.publisher().publish("news", number)

    run_on_member(work, topic_stage(User), seed=seed, settle_s=600)

    assert got == list(range(100))


@pytest.mark.thorough
@pytest.mark.parametrize("topic", ["news", "kept"])
def test_progress_on_other_topic_is_not_stuck(seed: int, topic: str):
    got: list[int] = []

    class User(Grain):
        async def on_receive(self, number: int) -> None:
            await asyncio.sleep(0.2)
            got.append(number)

    async def work(cluster: Any) -> None:
        for name, numbers in (("other", range(100)), (topic, range(100, 200))):
            await cluster.subscribe(name, cluster.grain(User, "ada"), guarantee="at_most_once")
            await cluster.publisher().publish_batch(name, numbers)

    run_on_member(work, topic_stage(User), seed=seed, settle_s=600)

    assert sorted(got) == list(range(200))


@pytest.mark.thorough
def test_other_messages_do_not_extend_response_timeout(seed: int):
    senders: list[Any] = []

    async def handler(context: Any) -> None:
        if context.message == "news":
            senders.append(context.sender)
            context.timers.send_repeatedly(1.0, context.self, "tick")

    async def work(cluster: Any) -> None:
        await cluster.subscribe("news", handler)
        result = await cluster.publisher().publish("news", "news", wait_for="delivered")
        assert [one.error_type for one in result.failures] == ["RequestTimeoutError"]

    run_on_member(work, topic_stage(), seed=seed, settle_s=600)


@pytest.mark.thorough
def test_woken_grain_keeps_messages_in_topic_shutdown(seed: int):
    got: dict[str, list[int]] = {str(number): [] for number in range(12)}

    class User(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(0.5)

        async def on_receive(self, number: int) -> None:
            await asyncio.sleep(0.1)
            got[self.context.identity].append(number)

    async def work(cluster: Any) -> None:
        for name in got:
            await cluster.subscribe("news", cluster.grain(User, name), guarantee="at_most_once")
        await asyncio.gather(*(cluster.publisher().publish("news", number) for number in range(150)))

    async def scenario(simulation: Simulation) -> None:
        members = await start_members(simulation, "abc")
        await members[0].process.run(work(members[0].cluster))
        await simulation.sleep(1)
        leaving = simulation.owner("news", "dbgrains.topic")
        staying = [name for name in got if simulation.owner(name, "user") is not leaving]
        await leaving.leave()
        await simulation.sleep(15)
        assert {len(got[name]) for name in staying} == {150}

    stage = Stage(kinds=lambda _: [User], config=ClusterConfig(), extensions=lambda _: [Topics()])
    Simulation(stage, seed=seed).run(scenario)


@pytest.mark.thorough
def test_stuck_subscriber_does_not_overflow_slow_one(seed: int):
    got: list[int] = []

    async def slow(context: Any) -> None:
        await asyncio.sleep(3)
        got.append(context.message)

    async def hanging(_: Any) -> None:
        await asyncio.sleep(3600)

    async def work(cluster: Any) -> None:
        await cluster.subscribe("news", slow)
        await cluster.subscribe("news", hanging)
        for first in range(0, 100, 10):
            await cluster.publisher().publish_batch("news", range(first, first + 10), timeout=300)

    run_on_member(work, topic_stage(topics=TINY), seed=seed, settle_s=600)

    assert got == list(range(100))


@pytest.mark.thorough
@pytest.mark.parametrize("topic", ["news", "kept"])
def test_router_busy_with_other_topic_is_not_stuck(seed: int, topic: str):
    got: list[int] = []

    async def routee(context: Any) -> None:
        if isinstance(context.message, int):
            await asyncio.sleep(0.2)
            got.append(context.message)

    async def work(cluster: Any) -> None:
        router = cluster.system.root.spawn(pool(Props.from_function(routee), 2, ConsistentHash(key=lambda _: "same")))
        for name, numbers in (("other", range(100)), (topic, range(100, 200))):
            await cluster.subscribe(name, router)
            await cluster.publisher().publish_batch(name, numbers)

    run_on_member(work, topic_stage(), seed=seed, settle_s=600)

    assert sorted(got) == list(range(200))


@pytest.mark.thorough
def test_one_stuck_routee_marks_router_stuck(seed: int):
    async def routee(context: Any) -> None:
        if isinstance(context.message, str):
            await asyncio.sleep(3600 if context.message == "news" else 1)

    async def work(cluster: Any) -> None:
        failing: list[SubscriberFailing] = []
        cluster.system.event_stream.subscribe(SubscriberFailing, failing.append)
        router = cluster.system.root.spawn(pool(Props.from_function(routee), 4, ConsistentHash(key=str)))
        await cluster.subscribe("news", router)
        await cluster.publisher().publish("news", "news")
        await asyncio.sleep(0.1)
        for number in range(300):
            cluster.system.root.send(router, str(number))
        await asyncio.sleep(10)
        assert [event.timeouts for event in failing] == [1]

    run_on_member(work, topic_stage(), seed=seed, settle_s=600)


@pytest.mark.thorough
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
@pytest.mark.parametrize("topic", ["news", "kept"])
def test_grain_draining_old_backlog_is_not_stuck(seed: int, topic: str, guarantee: str):
    got: list[int] = []

    class User(Grain):
        async def on_receive(self, number: int) -> None:
            await asyncio.sleep(0.2)
            got.append(number)
            if number == 5:
                self.context.deactivate()

    async def work(cluster: Any) -> None:
        await cluster.subscribe("other", cluster.grain(User, "ada"), guarantee="at_most_once")
        await subscribe_as_stored(cluster, topic, cluster.grain(User, "ada"), guarantee=guarantee)
        await cluster.publisher().publish_batch("other", range(60))
        await asyncio.sleep(0.1)
        result = await cluster.publisher().publish_batch(topic, range(60, 100), wait_for="delivered", timeout=60)
        assert (result.failures, cluster.pubsub.statistics().failed) == ((), 0)

    run_on_member(work, topic_stage(User), seed=seed, settle_s=600)

    assert sorted(got) == list(range(100))


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["news", "kept"])
def test_short_process_pause_is_not_failure(seed: int, topic: str):
    async def handler(_: Any) -> None:
        await asyncio.sleep(0.1)

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        member, client = await simulation.add_member("a"), await simulation.add_client("c")
        await client.process.run(client.cluster.subscribe(topic, handler))
        publisher = member.cluster.publisher()
        publishing = member.spawn(publisher.publish_batch(topic, range(150), wait_for="delivered", timeout=60))
        await simulation.sleep(4.9)
        client.process.pause(0.8)
        await simulation.sleep(15)
        assert publishing.result().failures == ()

    keep = {"kept": timedelta(days=1)}
    stage = Stage(config=ClusterConfig(), links=RemoteConfig(), extensions=lambda _: [Topics(keep=keep)])
    Simulation(stage, seed=seed).run(scenario)


@pytest.mark.thorough
@pytest.mark.parametrize("topic", ["news", "kept"])
def test_earlier_deactivations_cause_no_dead_letter(seed: int, topic: str):
    got: dict[str, list[str]] = {str(number): [] for number in range(6)}

    class User(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(3)

        async def on_receive(self, message: str) -> None:
            got[self.context.identity].append(message)

        @oneway
        async def work(self) -> None:
            self.context.deactivate()

    async def work(cluster: Any) -> None:
        for name in got:
            await subscribe_as_stored(cluster, topic, cluster.grain(User, name), guarantee="at_least_once")
        await cluster.publisher().publish(topic, "first", wait_for="delivered")
        await asyncio.gather(*(cluster.grain(User, name).work() for name in got for _ in range(15)))
        await cluster.publisher().publish(topic, "news")

    async def scenario(simulation: Simulation) -> None:
        members = await start_members(simulation, "ab")
        await members[0].process.run(work(members[0].cluster))
        await simulation.sleep(60)
        assert list(got.values()) == [["first", "news"]] * 6

    keep = {"kept": timedelta(days=1)}
    stage = Stage(kinds=lambda _: [User], config=ClusterConfig(), extensions=lambda _: [Topics(keep=keep)])
    Simulation(stage, seed=seed).run(scenario)


@pytest.mark.thorough
@pytest.mark.parametrize("batch", [1, 10])
def test_paused_full_topic_loses_no_publish(seed: int, batch: int):
    got: list[int] = []
    published: list[int] = []

    async def handler(context: Any) -> None:
        await asyncio.sleep(0.2)
        got.append(context.message)

    class Source(Grain):
        async def start(self) -> None:
            pass

        @oneway
        async def work(self) -> None:
            for first in range(0, 300, batch):
                with suppress(RequestError):
                    await self.context.cluster.publisher().publish_batch("news", range(first, first + batch))
                    published.extend(range(first, first + batch))

    async def scenario(simulation: Simulation) -> None:
        members = await start_members(simulation, "ab")
        await members[0].process.run(members[0].cluster.subscribe("news", handler))
        owner = simulation.owner("news", "dbgrains.topic")
        for name in map(str, range(100)):
            source = owner.cluster.grain(Source, name)
            await owner.process.run(source.start())
            if simulation.owner(name, "source") is not owner:
                break
        await owner.process.run(source.work())
        await simulation.sleep(1)
        owner.pause(0.7)
        await simulation.sleep(65)

    topics = TopicsConfig(backlog_count_max=20, batch_count_max=10, subscriber_queue_max=150, redelivery_count_max=150)
    stage = Stage(
        kinds=lambda _: [Source],
        config=ClusterConfig(mailbox_count_max=100),
        links=RemoteConfig(),
        extensions=lambda _: [Topics(config=topics)],
    )
    Simulation(stage, seed=seed).run(scenario)

    assert len(published) > 200
    assert [number for number in got if number in published] == published


@pytest.mark.thorough
def test_slow_starting_full_topic_loses_no_publish(seed: int, monkeypatch: pytest.MonkeyPatch):
    got: list[int] = []
    start = TopicActor._start

    async def start_slowly(topic: TopicActor, context: Any) -> None:
        await asyncio.sleep(2)
        await start(topic, context)

    class User(Grain):
        async def on_receive(self, number: int) -> None:
            await asyncio.sleep(1)
            got.append(number)

    class Source(Grain):
        async def work(self, number: int) -> None:
            await self.context.cluster.publisher().publish("news", number)

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        first = await simulation.add_member("a")
        await first.process.run(
            first.cluster.subscribe("news", first.cluster.grain(User, "ada"), guarantee="at_most_once")
        )
        await first.leave()
        monkeypatch.setattr(TopicActor, "_start", start_slowly)
        member, *_ = [await simulation.add_member(name) for name in "bcd"]
        await asyncio.gather(*(member.process.run(member.cluster.grain(Source, str(n)).work(n)) for n in range(40)))
        await simulation.sleep(60)

    topics = TopicsConfig(backlog_count_max=10, batch_count_max=10)
    stage = Stage(kinds=lambda _: [User, Source], config=ClusterConfig(), extensions=lambda _: [Topics(config=topics)])
    Simulation(stage, seed=seed).run(scenario)

    assert sorted(got) == list(range(40))


@pytest.mark.thorough
@pytest.mark.parametrize("topic", ["news", "kept"])
def test_failing_subscriber_is_counted_once_per_batch(seed: int, topic: str):
    results: list[Any] = []

    async def handler(context: Any) -> None:
        raise ValueError("no")

    async def work(cluster: Any) -> None:
        await cluster.subscribe(topic, handler, guarantee="at_least_once")
        results.append(await cluster.publisher().publish_batch(topic, range(3), wait_for="delivered"))

    run_on_member(work, topic_stage(topics=TopicsConfig(deliveries_max=1)), seed=seed, settle_s=600)

    assert [(one.subscribers, one.failed, len(one.failures)) for one in results] == [(1, 1, 3)]


@pytest.mark.thorough
def test_slow_subscriber_blocks_fast_one_at_most_60_s(seed: int):
    got: list[int] = []

    async def failing(_: Any) -> None:
        raise ValueError("each message takes all its attempts")

    async def away_at_first(context: Any) -> None:
        if context.message == 0:
            await asyncio.sleep(40)
        got.append(context.message)

    async def work(cluster: Any) -> None:
        await cluster.subscribe("news", failing, guarantee="at_least_once")
        await cluster.subscribe("news", away_at_first)
        for first in range(0, 200, 20):
            await cluster.publisher().publish_batch("news", range(first, first + 20), timeout=70)

    run_on_member(work, topic_stage(topics=replace(TINY, batch_count_max=20)), seed=seed, settle_s=600)

    assert got[-100:] == list(range(100, 200))


def test_shutdown_logs_in_flight_dead_letters(seed: int, caplog: pytest.LogCaptureFixture):
    async def handler(context: Any) -> None:
        await asyncio.sleep(1)

    async def work(cluster: Any) -> None:
        await cluster.subscribe("news", handler, guarantee="at_least_once")
        await cluster.publisher().publish_batch("news", range(100))
        await cluster.shutdown()

    run_on_member(work, topic_stage(), seed=seed, settle_s=600)

    assert len([text for text in caplog.messages if "dead letters lost" in text and "count=100" in text]) == 1


def test_producer_outlives_creating_call():
    got = []

    class Importer(Grain):
        async def begin(self) -> None:
            config = BatchingProducerConfig(wait_for="delivered", batch_size=1)
            producer = self.context.cluster.batching_producer("news", config)
            for number in range(10):
                producer.produce(number)
            await asyncio.sleep(3)

    async def handler(context):
        await asyncio.sleep(0.4)
        got.append(context.message)

    async def work(cluster):
        await cluster.subscribe("news", handler)
        with pytest.raises(RequestTimeoutError):
            await cluster.grain(Importer, "1", timeout=1).begin()

    run_on_member(work, Stage(kinds=lambda _: [Importer], extensions=lambda _: [Topics()]), settle_s=10)

    assert got == list(range(10))


def test_awaiting_own_producer_is_cycle():
    class Echo(Grain):
        async def say(self) -> str:
            await subscribe_as_stored(self.context.cluster, "news", self, guarantee="at_least_once")
            try:
                await self.context.cluster.batching_producer("news", DELIVERED).produce(1)
            except DbgrainsError as error:
                return str(error)
            return "delivered"

        async def on_receive(self, _) -> None: ...

    async def work(cluster):
        return await cluster.grain(Echo, "1", timeout=1).say()

    assert "CallCycleError" in run_on_member(work, Stage(kinds=lambda _: [Echo], extensions=lambda _: [Topics()]))
