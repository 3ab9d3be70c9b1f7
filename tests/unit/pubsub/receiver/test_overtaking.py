"""Calls to a grain that has a backlog of topic messages."""

import asyncio

import pytest

from dbgrains import Cluster, Grain, RequestTimeoutError, oneway, readonly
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

    async def mark_and_reply(self) -> None:
        self.seen.append(-1)

    async def start_method_timer(self) -> None:
        self.timers.set("mark", self.mark_and_reply, after=0.01)

    async def start_message_timer(self) -> None:
        self.context.timers.send_once(0.01, self.context.self, [-1, 0])


def during_backlog(durations, call, *, topics=1, **options):
    """Return the result of `call(cluster)`, and what the grain has seen once all messages are delivered."""

    async def scenario():
        async with Cluster("news", kinds=[Index.kind(**options)]) as cluster:
            index, publisher = cluster.grain(Index, "a"), cluster.publisher()
            messages = [list(one) for one in enumerate(durations)]
            async with asyncio.TaskGroup() as group:
                for topic in map(str, range(topics)):
                    await cluster.subscribe(topic, index, guarantee="at_most_once")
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
        pytest.param([0.5] * 11 + [0.01] * 49, read(), id="filling a cache"),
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
        marking = cluster.grain(Index, "a").mark_and_reply()
        return (await asyncio.gather(marking, read()(cluster), read(timeout=60)(cluster)))[1:]

    (urgent, patient), final = during_backlog([0.25] * 60, calls)

    assert urgent[-1] == -1
    assert patient == final


@pytest.mark.parametrize("timeout", [1, 10])
@pytest.mark.parametrize(("pattern", "topics"), [([1] * 100, 1), ([0, 0, 0, 4] * 25, 1), ([1], 60), ([1] * 3, 30)])
def test_call_overtakes_late_but_keeps_third_of_its_time(pattern, topics, timeout):
    async def wait_of_call(cluster):
        began = asyncio.get_running_loop().time()
        await read(timeout=timeout)(cluster)
        return asyncio.get_running_loop().time() - began

    waited_s, _ = during_backlog([share * timeout / 40 for share in pattern], wait_of_call, topics=topics)

    assert 0.5 < waited_s / timeout <= 0.67


def then_poll(first):
    """Make the `first` call, and then one with a short timeout. Returns both outcomes."""

    async def calls(cluster):
        earlier = asyncio.ensure_future(first(cluster))
        await asyncio.sleep(0.1)
        return await asyncio.gather(earlier, read(timeout=1)(cluster), return_exceptions=True)

    return calls


@pytest.mark.parametrize(
    ("durations", "call"),
    [
        pytest.param([0.1] * 40, read(timeout=60), id="long timeout"),
        pytest.param([0.1] * 40, read("peek", timeout=60), id="read-only"),
        pytest.param([0.5] * 11 + [0.01] * 49, read(), id="filling a cache"),
    ],
)
def test_later_call_waits_behind_call_that_can_wait(durations, call):
    (seen, polled), _ = during_backlog(durations, then_poll(call))

    assert seen == list(range(len(durations)))
    assert isinstance(polled, RequestTimeoutError)


def test_oneway_call_keeps_its_position():
    (_, polled), final = during_backlog([0.1] * 40, then_poll(lambda cluster: cluster.grain(Index, "a").mark()))

    assert final == [*range(40), -1]
    assert isinstance(polled, RequestTimeoutError)


def test_call_passes_job_which_keeps_its_position():
    def store_job(cluster):
        return cluster.outbox.call(cluster.grain(Index, "a").mark_and_reply)

    (_, polled), final = during_backlog([0.1] * 40, then_poll(store_job))

    assert 0 < len(polled) < 40
    assert final == [*range(40), -1]


@pytest.mark.parametrize("timer", ["start_method_timer", "start_message_timer"])
def test_tick_does_not_block_overtaking(timer):
    async def start_timer_and_poll(cluster):
        await getattr(cluster.grain(Index, "a", timeout=1), timer)()
        await asyncio.sleep(0.3)
        return await read(timeout=1)(cluster)

    polled, final = during_backlog([0.1] * 40, start_timer_and_poll)

    assert 0 < len(polled) < 40
    assert sorted(final) == list(range(-1, 40))


def test_cancelled_call_does_not_block_overtaking():
    async def cancel_and_poll(cluster):
        patient = asyncio.ensure_future(read(timeout=60)(cluster))
        await asyncio.sleep(0.1)
        patient.cancel()
        return await read(timeout=1)(cluster)

    polled, _ = during_backlog([0.1] * 40, cancel_and_poll)

    assert 0 < len(polled) < 40


def test_polls_in_a_loop_all_succeed():
    async def polls(cluster):
        async def poll(delay_s):
            await asyncio.sleep(delay_s)
            return len(await read(timeout=1)(cluster))

        return await asyncio.gather(*(poll(number / 20) for number in range(300)))

    counts, final = during_backlog([0.1] * 200, polls)

    assert counts == sorted(counts)
    assert final == list(range(200))
