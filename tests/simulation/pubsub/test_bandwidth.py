"""A message is sent to a process once, however far its subscribers drift apart."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Topics, TopicsConfig
from dbgrains.testing.simulation import network
from dbgrains.testing.simulation.simulation import Simulation, Stage

SUBSCRIBERS, MESSAGES, SIZE = 40, 30, 100_000


def bytes_sent(monkeypatch: pytest.MonkeyPatch, seed: int, topic: str, client_config: TopicsConfig) -> int:
    """Publish 20 messages a second to handlers that take 0 to 80 ms, and check that each gets all of them in order."""
    sizes, cached = list[int](), list[int]()
    received = [list[int]() for _ in range(SUBSCRIBERS)]
    deliver = network._End.deliver

    def count(end, frame: bytes | None) -> None:
        if end.process.name == "client" and frame:
            sizes.append(len(frame))
        deliver(end, frame)

    monkeypatch.setattr(network._End, "deliver", count)

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        member, client = await simulation.add_member("a"), await simulation.add_client("client")

        def handler(index: int):
            async def handle(context) -> None:
                await asyncio.sleep(0.08 * index / SUBSCRIBERS)
                received[index].append(int(context.message))
                cached.append(client.cluster.pubsub._runtime.delivery.cache.size_bytes)

            return handle

        for index in range(SUBSCRIBERS):
            guarantee = "at_least_once" if index % 2 else "at_most_once"
            await client.process.run(client.cluster.subscribe(topic, handler(index), guarantee=guarantee))
        for number in range(MESSAGES):
            await member.process.run(member.cluster.publisher().publish(topic, str(number).ljust(SIZE)))
            await simulation.sleep(0.05)
        await simulation.until(lambda: all(len(one) >= MESSAGES for one in received), 30)
        assert member.cluster.pubsub.statistics().failed == 0
        await simulation.sleep(65)
        assert client.cluster.pubsub._runtime.delivery.cache.size_bytes == 0

    configs = iter((TopicsConfig(), client_config))
    stage = Stage(extensions=lambda _: [Topics(config=next(configs), keep={"persistent": timedelta(days=1)})])
    Simulation(stage, seed=seed).run(scenario)

    assert received == [list(range(MESSAGES))] * SUBSCRIBERS
    assert 0 < max(cached) <= client_config.subscriber_queue_bytes_max
    return sum(sizes)


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["volatile", "persistent"])
def test_uneven_subscribers_share_one_copy(monkeypatch, seed: int, topic: str):
    assert 1 < bytes_sent(monkeypatch, seed, topic, TopicsConfig()) / (MESSAGES * SIZE) < 1.1


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["volatile", "persistent"])
def test_cache_miss_costs_copy_and_loses_nothing(monkeypatch, seed: int, topic: str):
    small_cache = TopicsConfig(subscriber_queue_bytes_max=int(2.5 * SIZE))

    assert bytes_sent(monkeypatch, seed, topic, small_cache) > 2 * MESSAGES * SIZE


def test_cache_miss_after_flush_reports_loss(monkeypatch, seed: int):
    """It cannot be resent then: the inbox would skip it as a duplicate, and nothing would report the loss."""
    received, missed = list[int](), list[range]()

    async def fast(context) -> None:
        pass

    async def slow(context) -> None:
        await asyncio.sleep(0.3)
        received.append(context.message)

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        member, client = await simulation.add_member("a"), await simulation.add_client("client")
        for handler in (fast, slow):
            await client.process.run(client.cluster.subscribe("volatile", handler))
        runtime, cache = member.cluster.pubsub._runtime, client.cluster.pubsub._runtime.delivery.cache
        post, complete = runtime.post, cache.complete

        def post_and_flush(location, deliver, flight, call_chain) -> float:
            transfer_s = post(location, deliver, flight, call_chain)
            if deliver.cached_count and deliver.sequence > 1 and not missed:
                missed.append(range(deliver.sequence, flight.batch.last.sequence + 1))
                runtime.dispatchers["volatile"]._flush(flight.open.values())
            return transfer_s

        monkeypatch.setattr(runtime, "post", post_and_flush)
        monkeypatch.setattr(cache, "complete", lambda one: None if one.cached_count and missed else complete(one))
        for number in range(1, 11):
            await member.process.run(member.cluster.publisher().publish("volatile", number))
            await simulation.sleep(0.01)
        await simulation.sleep(10)
        assert runtime.statistics.failed == len(missed[0])

    Simulation(Stage(extensions=lambda _: [Topics()]), seed=seed).run(scenario)

    assert received == [number for number in range(1, 11) if number not in missed[0]]
    assert received[-1] == 10
