"""Calls to a grain that has a backlog of topic messages."""

import asyncio

import pytest

from dbgrains import Cluster, Grain, oneway, readonly
from dbgrains.testing import virtual_clock


class Index(Grain):
    def __init__(self):
        self.seen = []

    async def on_receive(self, message: list) -> None:
        number, duration_s = message
        await asyncio.sleep(duration_s)
        self.seen.append(number)

    async def read(self) -> list[int]:
        return self.seen

    @readonly
    async def peek(self) -> list[int]:
        return self.seen

    @oneway
    async def mark(self) -> None:
        self.seen.append(-1)


def during_backlog(durations, call, *, topics=1, **options):
    """Return the result of `call(cluster)`, and what the grain has seen once all messages are delivered."""

    async def scenario():
        async with Cluster("news", kinds=[Index.kind(**options)]) as cluster:
            index, publisher = cluster.grain(Index, "a"), cluster.publisher()
            messages = [list(one) for one in enumerate(durations)]
            async with asyncio.TaskGroup() as group:
                for topic in map(str, range(topics)):
                    await cluster.subscribe(topic, index)
                    group.create_task(publisher.publish_batch(topic, messages, wait_for="delivered", timeout=600))
                await asyncio.sleep(0.1)
                result = await call(cluster)
            return result, await index.read()

    return virtual_clock.run(scenario())


def read(method="read", **options):
    return lambda cluster: getattr(cluster.grain(Index, "a", **options), method)()


@pytest.mark.parametrize(
    ("durations", "call"),
    [
        pytest.param([0.25] * 100, read(), id="steady"),
        pytest.param([0.25] * 100, read("peek"), id="read-only"),
        pytest.param([0.25] * 100, read(idempotency_key="k"), id="keyed"),
        pytest.param([0.05] * 100, read(timeout=1), id="short timeout"),
        pytest.param([4] * 5, read(), id="few slow messages"),
        pytest.param([0, 0, 0, 1] * 25, read(), id="uneven"),
        pytest.param([0] * 200 + [0.25] * 64, read(), id="slowing down"),
    ],
)
def test_call_overtakes_instead_of_timing_out(durations, call):
    early, final = during_backlog(durations, call)

    assert len(early) < len(durations)
    assert final == list(range(len(durations)))


@pytest.mark.parametrize(
    ("durations", "call"),
    [
        pytest.param([0.25] * 38, read(), id="just in time"),
        pytest.param([0.25] * 60, read(timeout=20), id="long timeout"),
        pytest.param([2] + [0.01] * 60, read(), id="slow first message"),
    ],
)
def test_call_that_can_wait_keeps_its_position(durations, call):
    seen, _ = during_backlog(durations, call)

    assert seen == list(range(len(durations)))


def test_messages_of_all_topics_count():
    early, final = during_backlog([0.25] * 30, read(), topics=3)

    assert len(early) < len(final) == 90


def test_call_overtakes_single_messages_of_many_topics():
    early, final = during_backlog([0.25], read(), topics=60)

    assert len(early) < len(final) == 60


def test_call_that_can_wait_stays_behind_single_messages():
    seen, _ = during_backlog([0.25], read(), topics=38)

    assert len(seen) == 38


def test_call_overtakes_from_wait_queue():
    early, final = during_backlog([0.25] * 60, read(), mailbox_count_max=4)

    assert len(early) < 60
    assert final == list(range(60))


def test_calls_keep_their_order():
    async def calls(cluster):
        await cluster.grain(Index, "a").mark()
        return await asyncio.gather(read()(cluster), read(timeout=60)(cluster))

    (urgent, patient), final = during_backlog([0.25] * 60, calls)

    assert urgent[-1] == -1
    assert patient == final
