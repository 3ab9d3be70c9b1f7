"""Undelivered messages when a topic is deactivated, or the last member leaves."""

import asyncio
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ClusterConfig,
    ClusterIdentity,
    ClusterKind,
    Grain,
    Props,
    Topics,
)
from dbgrains.errors import (
    UnreachableError,
)
from dbgrains.pubsub.messages import (
    Content,
    DeliveryReport,
    PartialDelivery,
    Publish,
    Returned,
)
from dbgrains.pubsub.subscription import Guarantee
from dbgrains.testing import virtual_clock
from tests.support.topics import (
    Collector,
    Number,
    alone,
    several,
    subscribe_as_stored,
    user_kind,
)
from tests.support.waiting import until
from tests.unit.pubsub.persistent import KEEP, keeping


async def test_sole_process_drains_memory_log():
    inbox: dict[str, list[Any]] = {}
    async with Cluster("kept", kinds=[user_kind(inbox)], extensions=[Topics(keep=KEEP)]) as cluster:
        await cluster.subscribe("kept", ClusterIdentity("user", "ada"), guarantee="at_most_once")
        await cluster.publisher().publish("kept", Number(1))

    assert [message for message, _ in inbox.get("ada", ())] == [Number(1)]


@pytest.mark.parametrize("is_grain", [False, True])
@pytest.mark.parametrize(("count", "is_lost"), [(1, False), (100, True)])
def test_sole_process_warns_only_if_undrained(is_grain: bool, count: int, is_lost: bool):
    got: list[object] = []

    async def slow(message: object) -> None:
        await asyncio.sleep(2.5)  # virtual time
        got.append(message)

    class Slow(Grain):
        async def on_receive(self, number: int) -> None:
            await slow(number)

    async def publish_and_stop() -> None:
        async with Cluster("kept", kinds=[Slow], extensions=[Topics(keep=KEEP)]) as cluster:
            await cluster.subscribe("kept", cluster.grain(Slow, "a") if is_grain else slow, guarantee="at_least_once")
            await cluster.publisher().publish_batch("kept", range(count))

    with capture_logs() as logs:
        virtual_clock.run(publish_and_stop())

    assert (len(got) < count, "kept only in memory" in str(logs)) == (is_lost, is_lost)


async def test_shutdown_publish_is_not_lost_silently():
    got: list[int] = []

    class Ledger(Grain):
        async def on_receive(self, number: int) -> None:
            got.append(number)

    class Till(Grain):
        async def open(self) -> None: ...

        async def on_stopping(self) -> None:
            await self.context.cluster.publisher().publish("kept", 1, wait_for="accepted")

    config = ClusterConfig(shutdown_timeout_s=1)
    with capture_logs() as logs:
        async with Cluster("kept", kinds=[Ledger, Till], extensions=[Topics(keep=KEEP)], config=config) as cluster:
            await cluster.subscribe("kept", cluster.grain(Ledger, "a"), guarantee="at_least_once")
            await cluster.grain(Till, "a").open()

    assert got or "kept only in memory" in str(logs)


@pytest.mark.gate
async def test_drain_is_not_logged_as_slow_on_stopping():
    class Stuck(Grain):
        async def on_receive(self, number: int) -> None:
            await asyncio.Event().wait()

    config = ClusterConfig(shutdown_timeout_s=1)
    with capture_logs() as logs:
        async with Cluster("kept", kinds=[Stuck], extensions=[Topics(keep=KEEP)], config=config) as cluster:
            await cluster.subscribe("kept", cluster.grain(Stuck, "a"), guarantee="at_least_once")
            await cluster.publisher().publish("kept", 1)

    assert "kept only in memory" in str(logs)
    assert "on_stopping cancelled" not in str(logs)


@pytest.mark.slow
@pytest.mark.parametrize("answer", ["refused", "not reached"])
async def test_untaken_delivery_is_lost_at_stop(monkeypatch, answer):
    async with keeping() as cluster:
        collector, runtime = Collector(), cluster.pubsub._runtime
        await cluster.subscribe("kept", collector)
        await cluster.publisher().publish("kept", Number(0), wait_for="delivered")
        topic, held = runtime.dispatchers["kept"], []
        await until(lambda: not topic.flights.open)

        with monkeypatch.context() as patch:
            patch.setattr(type(runtime.delivery), "take", lambda *_: held.append(None))
            await cluster.publisher().publish_batch("kept", [Number(1), Number(2)])
            await until(lambda: held and topic.flights.open)
        [number] = topic.flights.open
        if answer == "refused":
            topic.flights.reported(
                DeliveryReport(
                    number, False, (), [PartialDelivery(index=0, error=("NotHereError", ""), returned=Returned.FAILED)]
                )
            )
        else:
            topic.flights.fail(topic.flights.open[number], UnreachableError("no connection"))
        runtime.topics["kept"].abort_now()

        assert runtime.statistics.failed == 2
    assert collector.messages == [Number(0)]


@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
async def test_last_member_drains_before_leaving(guarantee: Guarantee):
    received: list[int] = []

    class Editor(Grain):
        async def on_receive(self, number: int) -> None:
            await self.context.cluster.publisher().publish("edited", number)

    class Reader(Grain):
        async def on_receive(self, number: int) -> None:
            await asyncio.sleep(0)
            received.append(number)

    async with Cluster("alone", kinds=[Editor, Reader], extensions=[Topics()]) as cluster:
        await subscribe_as_stored(cluster, "news", cluster.grain(Editor, "eve"), guarantee=guarantee)
        await subscribe_as_stored(cluster, "edited", cluster.grain(Reader, "ada"), guarantee=guarantee)
        await cluster.publisher().publish_batch("news", range(100))

    assert received == list(range(100))
    assert cluster.pubsub.statistics().failed == 0


@pytest.mark.gate
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
def test_full_shutdown_drains_messages(guarantee: Guarantee):
    inbox: dict[str, list[Any]] = {}
    numbers = [Number(number) for number in range(100)]

    class Reader:
        async def receive(self, context: Any) -> None:
            if isinstance(context.message, Number):
                await asyncio.sleep(0)
                inbox.setdefault(context.identity, []).append(context.message)

    async def scenario():
        async with several(kinds=(ClusterKind("reader", Props.from_producer(Reader)),)) as cluster:
            members = list(cluster.members)
            names = [f"r{number}" for number in range(6)]
            for name in names:
                await subscribe_as_stored(members[0], "news", ClusterIdentity("reader", name), guarantee=guarantee)
            await members[0].publisher().publish_batch("news", numbers)

            await asyncio.gather(*(member.shutdown() for member in members))

            assert inbox == dict.fromkeys(names, numbers)

    virtual_clock.run(scenario())  # a leaving member delivers for a limited time


@pytest.mark.slow
async def test_deactivation_fails_unsent_messages():
    async with alone() as cluster:
        await cluster.subscribe("news", Collector())
        dispatcher = cluster.pubsub._runtime.dispatchers["news"]
        dispatcher.log.publish(Publish(Content(["not sent"], None)), None, {}, None)

        for _ in dispatcher.abort("the topic ends"):
            pass

        assert cluster.pubsub.statistics().failed == 1


@pytest.mark.parametrize("hangs_s", [0, 7])
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
def test_hanging_function_raises_nothing_in_the_event_loop(hangs_s: float, guarantee: Guarantee):
    escaped: list[dict[str, Any]] = []

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, about: escaped.append(about))
        has_started = asyncio.Event()

        async def hang(context: Any) -> None:
            has_started.set()
            await asyncio.Event().wait()

        async with Cluster("editor", config=ClusterConfig(shutdown_timeout_s=5)) as cluster:
            await cluster.subscribe("room", hang, guarantee=guarantee)
            await cluster.publisher().publish_batch("room", [1, 2, 3])
            await has_started.wait()
            await asyncio.sleep(hangs_s)
        await asyncio.sleep(30)

    virtual_clock.run(main())

    assert not escaped
