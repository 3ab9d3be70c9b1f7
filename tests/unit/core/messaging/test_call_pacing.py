"""Thousands of concurrent calls start in batches, in order, and within their deadlines."""

import asyncio
import sys
from itertools import pairwise
from time import thread_time
from types import FrameType

import pytest

from dbgrains import Cluster, Grain
from dbgrains.actor.context import Context
from dbgrains.actor.messages import Started
from dbgrains.actor.props import Props
from dbgrains.actor.scheduler.budget import BEGUN_MAX, Slices
from dbgrains.config import ClusterConfig, WaitingLineConfig
from dbgrains.core.grains.kind import ClusterKind
from dbgrains.errors import Outcome, OverloadedError, RequestTimeoutError, SerializationError
from dbgrains.lookups.single_node import SingleNodeIdentityLookup
from tests.integration.support.actor_grains import Say
from tests.support.waiting import until

pytestmark = pytest.mark.slow

MANY = 5_000


@pytest.fixture
def log():
    return []


@pytest.fixture
def kind(log):
    def receive(context: Context) -> object:
        if isinstance(context.message, Say):
            log.append(context.message.word)
            return context.message.word
        return None

    return ClusterKind("kind", Props.from_function(receive))


@pytest.fixture
async def cluster(kind):
    async with Cluster("test", kinds=[kind], lookup=SingleNodeIdentityLookup()) as running:
        yield running


def call_many(cluster, **options):
    return [
        asyncio.create_task(cluster.request(f"one-{number}", "kind", Say("many"), **options)) for number in range(MANY)
    ]


async def test_first_call_flood_yields_to_event_loop(cluster, log):
    calls = call_many(cluster)
    begun = [0]
    while len(log) < MANY:
        await asyncio.sleep(0)
        begun.append(len(log))

    assert await asyncio.gather(*calls) == ["many"] * MANY
    assert max(after - before for before, after in pairwise(begun)) < MANY / 2


async def test_sequential_activations_yield_to_event_loop(cluster, log):
    async def start_some(task):
        for number in range(MANY // 200):
            await cluster.request(f"{task}-{number}", "kind", Say(str(task)))

    tasks = [asyncio.create_task(start_some(task)) for task in range(200)]
    begun = [0]
    while len(log) < MANY:
        await asyncio.sleep(0)
        begun.append(len(log))

    await asyncio.gather(*tasks)
    assert max(after - before for before, after in pairwise(begun)) < MANY / 2
    assert len(set(log[: MANY // 2])) > 10  # no caller monopolized the event loop


@pytest.mark.thorough
async def test_calls_queue_while_workers_are_busy():
    async def receive(context: Context) -> object:
        await asyncio.sleep(0)
        until = thread_time() + 0.0002
        while thread_time() < until:
            pass
        return context.message.word if isinstance(context.message, Say) else None

    kind = ClusterKind("kind", Props.from_function(receive))
    async with Cluster("test", kinds=[kind], lookup=SingleNodeIdentityLookup()) as cluster:
        calls = asyncio.gather(*call_many(cluster, timeout=60.0))
        ready = []
        while not calls.done():
            await asyncio.sleep(0)
            ready.append(cluster.system.workers.ready_count)

        assert await calls == ["many"] * MANY
    assert max(ready) < 4 * BEGUN_MAX


async def test_queued_call_defers_its_work(cluster):
    """
    Goal: queued calls do little work, as `gather` starts them all in one event-loop iteration, which nothing can
    interrupt.
    Method: count the dbgrains functions that run in that iteration, because their duration depends on the machine.
    """
    calls = call_many(cluster)
    functions = 0

    def count(frame: FrameType, event: str, _: object) -> None:
        nonlocal functions
        functions += event == "call" and frame.f_globals.get("__name__", "").startswith("dbgrains.")

    sys.setprofile(count)
    await asyncio.sleep(0)
    sys.setprofile(None)

    waiting = cluster._dispatcher.parked.count
    assert waiting > MANY / 2
    assert functions / waiting < 32
    await asyncio.gather(*calls)


@pytest.mark.thorough
async def test_calls_to_active_async_grains_are_paced(log):
    ends = asyncio.Event()

    async def receive(context: Context) -> object:
        if isinstance(context.message, Say):
            log.append(context.message.word)
            if context.message.word == "waits":
                await ends.wait()
            return context.message.word
        return None

    kind = ClusterKind("kind", Props.from_function(receive))
    async with Cluster("test", kinds=[kind], lookup=SingleNodeIdentityLookup()) as cluster:
        await asyncio.gather(*call_many(cluster))
        log.clear()
        calls = [
            asyncio.create_task(cluster.request(f"one-{number}", "kind", Say(word)))
            for number in range(MANY)
            for word in ("waits", f"after {number}")
        ]
        begun = [0]
        while log.count("waits") < MANY:
            await asyncio.sleep(0)
            begun.append(len(log))
        ends.set()
        answers = await asyncio.gather(*calls)

    assert max(after - before for before, after in pairwise(begun)) < MANY / 2
    assert answers == [word for number in range(MANY) for word in ("waits", f"after {number}")]
    assert [word for word in log if word != "waits"] == [f"after {number}" for number in range(MANY)]


async def test_non_waiting_call_skips_queue(cluster, log):
    assert await cluster.request("x", "kind", Say("starts")) == "starts"
    calls = call_many(cluster)
    quick = asyncio.create_task(cluster.request("x", "kind", Say("quick")))
    await asyncio.sleep(0)

    assert log.count("quick") == 1
    assert cluster._dispatcher.routes
    await asyncio.gather(quick, *calls)


async def test_active_grain_skips_activation_backlog():
    async def receive(context: Context) -> object:
        await asyncio.sleep(0)
        return context.message.word if isinstance(context.message, Say) else None

    kind = ClusterKind("kind", Props.from_function(receive))
    async with Cluster("test", kinds=[kind], lookup=SingleNodeIdentityLookup()) as cluster:
        assert await cluster.request("active", "kind", Say("starts")) == "starts"
        others = asyncio.gather(*call_many(cluster))
        await asyncio.sleep(0)

        answer = await cluster.request("active", "kind", Say("again"))

        assert answer == "again"
        assert len(cluster._dispatcher.routes) > MANY / 2
        await others


async def test_queued_calls_keep_order_across_deactivation(log):
    async def receive(context: Context) -> object:
        if isinstance(context.message, Say):
            await asyncio.sleep(0)
            log.append(context.message.word)
            return context.message.word
        return None

    kind = ClusterKind("kind", Props.from_function(receive))
    async with Cluster("test", kinds=[kind], lookup=SingleNodeIdentityLookup()) as cluster:
        await asyncio.gather(cluster.request("x", "kind", Say("many")), *call_many(cluster))
        others = call_many(cluster)
        first = asyncio.create_task(cluster.request("x", "kind", Say("first")))
        await asyncio.sleep(0)
        active = cluster._hosted["kind"].active
        active["x"].deactivate()
        while "x" in active:
            await asyncio.sleep(0)
        assert not log.count("first")
        second = asyncio.create_task(cluster.request("x", "kind", Say("second")))

        await asyncio.gather(first, second, *others)

    assert [word for word in log if word != "many"] == ["first", "second"]


async def test_call_does_not_overtake_queued_call(cluster, log):
    calls = call_many(cluster)
    first = asyncio.create_task(cluster.request("x", "kind", Say("first")))
    await asyncio.sleep(0)
    assert not log.count("first")
    # A request from another process activates the grain while the calls wait.
    cluster._node.activator.post_request("kind", "x", Say("another's"), None, None, None)
    second = asyncio.create_task(cluster.request("x", "kind", Say("second")))

    await asyncio.gather(first, second, *calls)
    assert [word for word in log if word != "many"] == ["another's", "first", "second"]


async def test_call_to_starting_grain_skips_backlog():
    may_start = asyncio.Event()

    async def receive(context: Context) -> object:
        if isinstance(context.message, Started) and context.cluster_identity.identity == "slow":
            await may_start.wait()
        return "done" if isinstance(context.message, Say) else None

    kind = ClusterKind("kind", Props.from_function(receive))
    async with Cluster("test", kinds=[kind], lookup=SingleNodeIdentityLookup()) as cluster:
        first = asyncio.create_task(cluster.request("slow", "kind", Say("first")))
        await asyncio.sleep(0)
        calls = call_many(cluster)
        second = asyncio.create_task(cluster.request("slow", "kind", Say("second")))
        await asyncio.sleep(0)

        assert cluster._dispatcher.routes
        assert ("kind", "slow") not in cluster._dispatcher.routes
        may_start.set()
        await asyncio.gather(first, second, *calls)


async def test_keyed_call_is_paced(cluster, log):
    calls = call_many(cluster)
    keyed = [
        asyncio.create_task(cluster.request("x", "kind", Say(str(number)), idempotency_key=str(number)))
        for number in range(3)
    ]
    await asyncio.sleep(0)
    assert not log.count("0")

    await asyncio.gather(*calls, *keyed)
    assert [word for word in log if word != "many"] == ["0", "1", "2"]


async def test_call_expired_in_queue_did_not_start(cluster, log, monkeypatch):
    monkeypatch.setattr(Slices, "has_capacity", lambda _: False)
    monkeypatch.setattr(Slices, "let_in", lambda *_: None)  # the wait queue never advances

    with pytest.raises(RequestTimeoutError, match="so many calls that they are queued") as caught:
        await cluster.request("x", "kind", Say("late"), timeout=0.1)

    assert caught.value.outcome is Outcome.NOT_STARTED
    assert not log
    assert cluster._dispatcher.parked.count == 0


async def test_cancelled_caller_leaves_queue(cluster, log):
    calls = call_many(cluster)
    await asyncio.sleep(0)
    for call in calls[MANY // 2 :]:
        call.cancel()

    await asyncio.gather(*calls, return_exceptions=True)
    assert len(log) == MANY // 2
    await until(lambda: not cluster._dispatcher.routes)
    assert cluster._dispatcher.parked.count == 0


async def test_unserializable_call_is_not_queued(kind):
    class Notes(Grain):
        async def add(self, words: list[str]) -> int:
            return len(words)

    async with Cluster("test", kinds=[kind, Notes], lookup=SingleNodeIdentityLookup()) as cluster:
        calls = call_many(cluster)
        await asyncio.sleep(0)

        with pytest.raises(SerializationError):
            await cluster.grain(Notes, "x").add([1])  # type: ignore[list-item]

        await asyncio.gather(*calls)
        assert cluster._dispatcher.parked.count == 0


async def test_full_queue_rejects_immediately(kind):
    config = ClusterConfig(waiting_line=WaitingLineConfig(count_max=1_000))
    async with Cluster("test", kinds=[kind], lookup=SingleNodeIdentityLookup(), config=config) as cluster:
        answers = await asyncio.gather(*call_many(cluster), return_exceptions=True)

    refused = [answer for answer in answers if isinstance(answer, OverloadedError)]
    assert refused
    assert len(refused) + answers.count("many") == MANY


async def test_queue_closes_with_cluster(kind):
    async with Cluster("test", kinds=[kind], lookup=SingleNodeIdentityLookup()) as cluster:
        calls = call_many(cluster)
        await asyncio.sleep(0)

    answers = await asyncio.gather(*calls, return_exceptions=True)
    assert {
        str(answer)[:200] for answer in answers if answer != "many" and answer.outcome is not Outcome.NOT_STARTED
    } == set()
