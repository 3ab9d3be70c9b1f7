"""Valid subscribers, and duplicate, concurrent or failed changes of a subscription."""

import asyncio
import functools
import gc
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import anyio
import pytest

from dbgrains import (
    PID,
    Cluster,
    ClusterIdentity,
    ClusterKind,
    ConfigError,
    Grain,
    NoMemberForKindError,
    Props,
    SingleNodeIdentityLookup,
    cancellable,
)
from dbgrains.actor.scheduler.budget import BEGUN_MAX
from dbgrains.errors import (
    Outcome,
    RequestTimeoutError,
    StorageUnavailableError,
)
from dbgrains.pubsub.messages import (
    ChangeSubscription,
    SubscriberRemoved,
)
from dbgrains.pubsub.rules import TopicGap
from dbgrains.pubsub.subscriber.subscription_client import SubscriptionClient
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.subscription import TopicSubscription
from dbgrains.pubsub.topics import Topics
from dbgrains.pubsub.upkeep import TICK_S
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.topics import (
    Chat,
    Collector,
    SlowCollector,
    alone,
    several,
    spawn_inbox,
    user_kind,
)
from tests.support.waiting import until


class Reader:
    """Its method is another object each time it is named."""

    def __init__(self) -> None:
        self.messages: list[Any] = []

    async def read(self, context: Any) -> None:
        self.messages.append(context.message)


def plain(number: int, context: Any) -> None:
    """Not a coroutine function."""


async def test_subscribing_twice_is_idempotent():
    async with alone() as cluster:
        reader = Reader()
        first = await cluster.subscribe("news", reader.read)

        second = await cluster.subscribe("news", reader.read)

        assert second == first
        result = await cluster.publisher().publish("news", "once", wait_for="delivered")
        assert (result.subscribers, reader.messages) == (1, ["once"])
        assert await cluster.unsubscribe("news", reader.read)
        await until(lambda: cluster.system.registry.get(first.id) is None)


async def test_unsubscribed_handler_is_freed():
    async with alone() as cluster:
        reader = Reader()
        await cluster.subscribe("news", reader.read)
        await cluster.publisher().publish("news", "once", wait_for="delivered")
        await cluster.unsubscribe("news", reader.read)
        kept = weakref.ref(reader)

        del reader

        await until(lambda: gc.collect() >= 0 and kept() is None)


async def test_concurrent_subscribes_share_actor():
    async with alone() as cluster:
        collector = Collector()

        pids = await asyncio.gather(*[cluster.subscribe("news", collector) for _ in range(5)])

        assert len(set(pids)) == 1
        assert (await cluster.publisher().publish("news", "once", wait_for="delivered")).subscribers == 1
        assert await cluster.unsubscribe("news", collector)
        await until(lambda: cluster.system.registry.get(pids[0].id) is None)


async def test_equal_handlers_subscribe_separately():
    class Equal(Collector):
        def __eq__(self, other: object) -> bool:
            return isinstance(other, Equal)

        __hash__ = None  # type: ignore[assignment]

    async with alone() as cluster:
        one, other = Equal(), Equal()
        await cluster.subscribe("news", one)
        await cluster.subscribe("news", other)

        await cluster.publisher().publish("news", "both", wait_for="delivered")
        assert await cluster.unsubscribe("news", one)
        await cluster.publisher().publish("news", "other", wait_for="delivered")

        assert (one.messages, other.messages) == (["both"], ["both", "other"])


async def test_latest_guarantee_and_on_gap_win():
    first_gaps: list[TopicGap] = []
    later_gaps: list[TopicGap] = []
    async with alone() as cluster:
        collector = Collector()
        pid = await cluster.subscribe("news", collector, on_gap=first_gaps.append)
        await cluster.subscribe("news", collector, guarantee="at_least_once", on_gap=later_gaps.append)

        (subscriber,) = cluster.pubsub._runtime.dispatchers["news"].subscribers.values()
        cluster.pubsub._runtime.delivery.gap(TopicGap("news", pid.id, 1, 1, 1))

        assert subscriber.subscription.guarantee == "at_least_once"
        assert (len(first_gaps), len(later_gaps)) == (0, 1)


async def test_async_on_gap_runs_serially():
    fetched: list[int | None] = []

    async def fetch(gap: TopicGap) -> None:
        await asyncio.sleep(0)
        fetched.append(gap.missing)
        if gap.missing == 1:
            raise ValueError("nothing to fetch")

    async with alone() as cluster:
        pid = await cluster.subscribe("news", Collector(), on_gap=fetch)
        for missing in range(3):
            cluster.pubsub._runtime.delivery.gap(TopicGap("news", pid.id, 1, 1, missing))

        await until(lambda: fetched == [0, 1, 2])
        with pytest.raises(ConfigError, match="on_gap: got 'no function'"):
            await cluster.subscribe("news", Collector(), on_gap="no function")


async def test_concurrent_subscribe_survives_first_failure(
    monkeypatch: pytest.MonkeyPatch,
):
    change = SubscriptionClient.send
    attempts: list[ChangeSubscription] = []

    async def first_fails(self, requests: Any, topic: str, wanted: ChangeSubscription, *rest: Any) -> Any:
        attempts.append(wanted)
        if len(attempts) == 1:
            raise StorageUnavailableError("away")
        return await change(self, requests, topic, wanted, *rest)

    async with alone() as cluster:
        collector = Collector()
        monkeypatch.setattr(SubscriptionClient, "send", first_fails)

        failed, pid = await asyncio.gather(
            *[cluster.subscribe("news", collector) for _ in range(2)], return_exceptions=True
        )

        assert isinstance(failed, StorageUnavailableError)
        assert await cluster.subscribe("news", collector) == pid
        await cluster.publisher().publish("news", "once", wait_for="delivered")
        assert collector.messages == ["once"]


async def test_failed_subscribe_stops_actor(monkeypatch: pytest.MonkeyPatch):
    async with alone() as cluster:
        collector = Collector()
        refused: list[PID] = []

        async def unavailable(self, requests: Any, topic: str, wanted: ChangeSubscription, *_: Any) -> None:
            assert isinstance(wanted.subscription.subscriber, PID)
            refused.append(wanted.subscription.subscriber)
            raise StorageUnavailableError("away")

        with monkeypatch.context() as patch:
            patch.setattr(SubscriptionClient, "send", unavailable)
            with pytest.raises(StorageUnavailableError):
                await cluster.subscribe("news", collector, on_gap=print)

        await until(lambda: cluster.system.registry.get(refused[0].id) is None)
        assert not cluster.pubsub._runtime.own
        assert await cluster.subscribe("news", collector) != refused[0]
        await cluster.publisher().publish("news", "once", wait_for="delivered")
        assert collector.messages == ["once"]


async def test_resubscribe_replaces_stopped_actor():
    async with alone() as cluster:
        collector = Collector()
        stopped = await cluster.subscribe("news", collector)
        await cluster.system.root.stop_and_wait(stopped)

        pid = await cluster.subscribe("news", collector)

        assert pid != stopped
        await cluster.publisher().publish("news", "again", wait_for="delivered")
        assert collector.messages == ["again"]


async def test_resubscribe_replaces_stopping_actor():
    async with alone() as cluster:
        collector = SlowCollector()
        for number, end in enumerate((cluster.system.root.poison, cluster.system.root.stop), start=1):
            ending = await cluster.subscribe("news", collector)
            await cluster.publisher().publish("news", number)
            await until(lambda number=number: collector.began == number)
            end(ending)

            assert await cluster.subscribe("news", collector) != ending

            collector.go.set()
            await until(lambda ending=ending: cluster.system.registry.get(ending.id) is None)
            result = await cluster.publisher().publish("news", "again", wait_for="delivered")
            assert (result.subscribers, result.failed) == (1, 0)  # the former actor is not among them
            assert collector.messages[-1] == "again"


async def test_unsubscribe_with_stopped_actor():
    async with alone() as cluster:
        collector = SlowCollector()
        for number, end in enumerate((cluster.system.root.poison, cluster.system.root.stop), start=1):
            ending = await cluster.subscribe("news", collector, guarantee="at_least_once")
            await cluster.publisher().publish("news", number)
            await until(lambda number=number: collector.began == number)
            end(ending)

            assert await cluster.unsubscribe("news", collector)

            assert (await cluster.publisher().publish("news", "nobody listens")).subscribers == 0
            collector.go.set()
            await until(lambda ending=ending: cluster.system.registry.get(ending.id) is None)

        await cluster.system.root.stop_and_wait(await cluster.subscribe("news", collector))
        assert await cluster.unsubscribe("news", collector)
        assert not await cluster.unsubscribe("news", collector)


async def test_stale_notice_spares_new_subscription():
    async with alone() as cluster:
        collector = Collector()
        pid = await cluster.subscribe("news", collector)

        await cluster.pubsub._subscriptions.check_unsubscribed("news", pid.id)

        await cluster.publisher().publish("news", "still here", wait_for="delivered")
        assert collector.messages == ["still here"]
        assert len(cluster.pubsub._runtime.own) == 1


async def test_other_subscription_keeps_actor_alive():
    async with alone() as cluster:
        collector = Collector()
        pid = await cluster.subscribe("news", collector)
        await cluster.subscribe("sports", pid)

        await cluster.unsubscribe("news", collector)

        assert (await cluster.publisher().publish("sports", "goal", wait_for="delivered")).failed == 0
        assert collector.messages == ["goal"]
        await cluster.unsubscribe("sports", pid)
        await until(lambda: cluster.system.registry.get(pid.id) is None)


async def test_renewal_survives_replaced_actor():
    async with alone() as cluster:
        collector, other = Collector(), Collector()
        await cluster.system.root.stop_and_wait(await cluster.subscribe("news", collector))
        await cluster.subscribe("news", collector)
        await cluster.unsubscribe("news", collector)
        pid = await cluster.subscribe("sports", other)
        await cluster.pubsub._subscriptions.send(
            cluster, "sports", ChangeSubscription(TopicSubscription(pid), remove=True), None
        )

        await cluster.pubsub._upkeep.refresher.refresh()

        await cluster.publisher().publish("sports", "goal", wait_for="delivered")
        assert other.messages == ["goal"]
        assert len(cluster.pubsub._runtime.own) == 1


async def test_failed_renewal_is_retried_soon(monkeypatch: pytest.MonkeyPatch):
    async def broken(*_: Any) -> None:
        raise RuntimeError("unforeseen")

    async with alone() as cluster:
        await cluster.subscribe("news", Collector())
        monkeypatch.setattr(MemorySubscriberStore, "find_missing", broken)

        with pytest.raises(RuntimeError, match="unforeseen"):
            await cluster.pubsub._upkeep.refresher.refresh()

        assert cluster.pubsub._upkeep.refresher.due_at < cluster.system.now() + 2 * TICK_S


@pytest.mark.parametrize("kind", ["handler", "actor"])
async def test_last_concurrent_change_wins(kind: str):
    async with alone() as cluster:
        subscriber, messages = (one := Collector(), one.messages) if kind == "handler" else spawn_inbox(cluster)
        await cluster.publisher().publish("news", "nobody listens")

        _, was_subscribed = await asyncio.gather(
            cluster.subscribe("news", subscriber), cluster.unsubscribe("news", subscriber)
        )
        await cluster.pubsub._upkeep.refresher.refresh()

        assert was_subscribed
        assert (await cluster.publisher().publish("news", "lost", wait_for="delivered")).subscribers == 0
        assert not cluster.pubsub._runtime.own

        gaps: list[TopicGap] = []
        await cluster.subscribe("news", subscriber, on_gap=print)
        _, pid = await asyncio.gather(
            cluster.unsubscribe("news", subscriber), cluster.subscribe("news", subscriber, on_gap=gaps.append)
        )
        cluster.pubsub._runtime.delivery.gap(TopicGap("news", pid.id, 1, 1, 1))

        assert (await cluster.publisher().publish("news", "found", wait_for="delivered")).subscribers == 1
        assert (messages, len(gaps)) == (["found"], 1)


async def test_queued_change_respects_timeout(
    monkeypatch: pytest.MonkeyPatch,
):
    go = asyncio.Event()
    change = SubscriptionClient.send

    async def slow(*arguments: Any) -> Any:
        await go.wait()
        return await change(*arguments)

    async with alone() as cluster:
        collector = Collector()
        monkeypatch.setattr(SubscriptionClient, "send", slow)
        first = asyncio.create_task(cluster.subscribe("news", collector))
        await asyncio.sleep(0)

        with pytest.raises(RequestTimeoutError, match=r"took longer than 0\.01 s") as caught:
            await cluster.unsubscribe("news", collector, timeout=0.01)

        assert caught.value.outcome is Outcome.NOT_STARTED
        go.set()
        await first
        assert (await cluster.publisher().publish("news", "once", wait_for="delivered")).subscribers == 1


async def test_failed_subscribe_changes_nothing(monkeypatch: pytest.MonkeyPatch):
    async def unavailable(*_: Any) -> None:
        raise StorageUnavailableError("away")

    gaps: list[TopicGap] = []
    async with alone() as cluster:
        subscribed, _ = spawn_inbox(cluster)
        stranger, _ = spawn_inbox(cluster)
        await cluster.subscribe("news", subscribed, on_gap=gaps.append)

        with monkeypatch.context() as patch:
            patch.setattr(SubscriptionClient, "send", unavailable)
            for pid in (subscribed, stranger):
                with pytest.raises(StorageUnavailableError):
                    await cluster.subscribe("news", pid, guarantee="at_least_once", on_gap=print)

        runtime = cluster.pubsub._runtime
        assert await runtime.own.by_topic(runtime.slices) == {"news": [TopicSubscription(subscribed)]}
        cluster.pubsub._runtime.delivery.gap(TopicGap("news", subscribed.id, 1, 1, 1))
        assert (len(runtime.own), len(gaps)) == (1, 1)


async def test_remote_unsubscribe_spares_local_namesake():
    async with alone() as cluster:
        pid, _ = spawn_inbox(cluster)
        await cluster.subscribe("news", pid, on_gap=print)

        assert await cluster.unsubscribe("news", PID("1.2.3.4:5", pid.id)) is False

        runtime = cluster.pubsub._runtime
        assert await runtime.own.by_topic(runtime.slices) == {"news": [TopicSubscription(pid)]}


async def test_leaving_unsubscribes_all_actors(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("dbgrains.pubsub.subscriber.subscription_client.LEAVE_CONCURRENCY", 3)
    collectors = [Collector() for _ in range(50)]
    async with several(2, client=True) as cluster:
        await asyncio.gather(*(cluster.client.subscribe(f"topic-{n % 5}", one) for n, one in enumerate(collectors)))
        publisher = cluster.members[0].publisher()
        for number in range(5):
            await publisher.publish(f"topic-{number}", "before", wait_for="delivered")

        await cluster.client.pubsub.stop()

        for number in range(5):
            await publisher.publish(f"topic-{number}", "after", wait_for="delivered")
    assert [one.messages for one in collectors] == [["before"]] * 50


@pytest.mark.parametrize(
    "handler",
    [[].append, print, Reader, functools.partial(print), functools.partial(plain, 1)],
    ids=["append", "print", "class", "partial of print", "partial of a plain function"],
)
async def test_sync_handler_is_rejected(handler: Any):
    async with alone() as cluster:
        with pytest.raises(ConfigError, match="is not a coroutine function; write it as `async def`"):
            await cluster.subscribe("news", handler)


@pytest.mark.parametrize(
    "handler",
    [Collector(), Reader().read, functools.partial(Reader.read, Reader()), AsyncMock()],
    ids=["object", "method", "partial", "mock"],
)
async def test_any_async_callable_is_handler(handler: Callable[[Any], Any]):
    async with alone() as cluster:
        await cluster.subscribe("news", handler)

        assert (await cluster.publisher().publish("news", "x", wait_for="delivered")).failed == 0


async def test_unsubscribe_ignores_unknown_member():
    async with alone() as cluster:
        nobody = PID("1.2.3.4:5", "x")

        assert await cluster.unsubscribe("news", nobody) is False

        with pytest.raises(ConfigError, match="no member of cluster 'alone' has that address"):
            await cluster.subscribe("news", nobody, guarantee="at_most_once")


async def test_unhosted_kind_is_rejected_when_alone():
    async with alone(kinds=(user_kind({}),)) as cluster:
        assert await cluster.subscribe(
            "news", ClusterIdentity("user", "42"), guarantee="at_most_once"
        ) == ClusterIdentity("user", "42")

        with pytest.raises(
            NoMemberForKindError, match=r"hosts the kind '42' .*; did you mean ClusterIdentity\(kind='user', ident"
        ):
            await cluster.subscribe("news", ClusterIdentity("42", "user"), guarantee="at_most_once")
        with pytest.raises(NoMemberForKindError, match=r"hosts the kind 'users' .*host: .*; did you mean 'user'\?"):
            await cluster.subscribe("news", ClusterIdentity("users", "42"), guarantee="at_most_once")

        assert (await cluster.publisher().publish("news", "hello")).subscribers == 1


@pytest.mark.gate
async def test_missing_extension_gives_hint():
    extensions = iter([[], [Topics()]])  # for the member, then for the client
    async with cluster_of(1, kinds=[user_kind({})], client=True, extensions=lambda: next(extensions)) as cluster:
        with pytest.raises(NoMemberForKindError, match="Give at least one member topics with a store") as raised:
            await cluster.client.publisher().publish("news", "hello", timeout=0.2)

    assert "did you mean" not in str(raised.value)


async def test_subscriber_host_may_be_starting():
    inbox: dict[str, list[Any]] = {}
    other = ClusterKind("shop", Props.from_producer(Reader))
    async with several(1, kinds=(other,), client=True) as cluster:
        with pytest.raises(NoMemberForKindError, match="no member hosts the kind 'user'"):
            await cluster.client.subscribe(
                "news", ClusterIdentity("user", "42"), timeout=0.01, guarantee="at_most_once"
            )

        subscribing = asyncio.create_task(
            cluster.client.subscribe("news", ClusterIdentity("user", "42"), guarantee="at_most_once")
        )
        await cluster.add_member([user_kind(inbox)])

        assert await subscribing == ClusterIdentity("user", "42")


async def test_single_process_needs_no_store():
    reader = Reader()
    async with Cluster(name="alone", lookup=SingleNodeIdentityLookup(), extensions=[Topics()]) as cluster:
        await cluster.subscribe("news", reader.read)

        await cluster.publisher().publish("news", "hello", wait_for="delivered")

    assert reader.messages == ["hello"]


async def test_any_kind_is_accepted_before_first_host():
    async with alone() as cluster:
        assert await cluster.subscribe(
            "news", ClusterIdentity("user", "42"), guarantee="at_most_once"
        ) == ClusterIdentity("user", "42")


async def test_unsubscribe_outlives_caller():
    class Reader(Grain):
        @cancellable
        async def next(self) -> None:
            collector = Collector()
            await self.context.cluster.subscribe("news", collector)
            try:
                await asyncio.Event().wait()
            finally:
                ended.append(await self.context.cluster.unsubscribe("news", collector))

    ended: list[bool] = []
    async with alone(kinds=(Reader,)) as cluster:
        with pytest.raises(RequestTimeoutError):
            await cluster.grain(Reader, "a", timeout=0.1).next()

        await until(lambda: ended == [True])


class Room(Grain):
    """Its own method is subscribed, and fails on what is no number."""

    async def on_started(self) -> None:
        self.numbers: list[int] = []
        await self.context.cluster.subscribe("news", self._heard)

    async def _heard(self, context: Any) -> None:
        self.numbers.append(int(context.message))

    async def heard(self) -> list[int]:
        return self.numbers


async def test_failing_method_stays_subscribed():
    async with Cluster("rooms", kinds=[Room], extensions=[Topics()]) as cluster:
        room, publisher = cluster.grain(Room, "hall"), cluster.publisher()
        await room.heard()

        for text in ["1", *["oops"] * 30, "2"]:
            await publisher.publish("news", text, wait_for="delivered")

        assert await room.heard() == [1, 2]


@pytest.mark.parametrize("stays", [True, False])
async def test_change_after_lost_reply_is_stored(monkeypatch: pytest.MonkeyPatch, *, stays: bool):
    store, ada = MemorySubscriberStore(), ClusterIdentity("user", "ada")
    change = store.change

    async def change_without_answer(*arguments: Any) -> None:
        await change(*arguments)
        raise StorageUnavailableError("no answer")

    async with Cluster("chat", kinds=[user_kind({})], extensions=[Topics(store)]) as cluster:
        subscribe = partial(cluster.subscribe, guarantee="at_most_once")
        failing, last = (cluster.unsubscribe, subscribe) if stays else (subscribe, cluster.unsubscribe)
        await last("news", ada)
        with monkeypatch.context() as patch:
            patch.setattr(store, "change", change_without_answer)
            with pytest.raises(StorageUnavailableError):
                await failing("news", ada)

        await last("news", ada)

    assert len((await store.open("news")).subscriptions) == stays


@pytest.mark.parametrize("is_grain", [True, False])
async def test_cancelled_unsubscribe_spares_resubscribe(*, is_grain: bool):
    async with alone(kinds=(user_kind({}),)) as cluster:
        subscriber = ClusterIdentity("user", "ada") if is_grain else Collector()
        await cluster.subscribe("news", subscriber, guarantee="at_most_once")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await cluster.unsubscribe("news", subscriber)

        await cluster.subscribe("news", subscriber, guarantee="at_most_once")

        await cluster.pubsub._runtime._tasks.idle()
        assert (await cluster.publisher().publish("news", "open", wait_for="delivered")).subscribers == 1
        assert not cluster.pubsub._subscriptions.order.queues


async def test_retried_unsubscribe_spares_resubscribe(
    monkeypatch: pytest.MonkeyPatch,
):
    store, ada = MemorySubscriberStore(), ClusterIdentity("user", "ada")
    asked, fails = asyncio.Event(), asyncio.Event()

    async def fail_once(*_: object) -> None:
        monkeypatch.undo()
        asked.set()
        await fails.wait()
        raise StorageUnavailableError("away")

    async with several(1, kinds=(user_kind({}),), store=store) as fixture:
        (cluster,) = fixture.members
        runtime = cluster.pubsub._runtime
        await cluster.subscribe("news", ada, guarantee="at_most_once")
        monkeypatch.setattr(store, "change", fail_once)
        unsubscribing = asyncio.create_task(cluster.unsubscribe("news", ada))
        await asked.wait()
        unsubscribing.cancel()

        subscribing = asyncio.create_task(cluster.subscribe("news", ada, guarantee="at_most_once"))
        await asyncio.wait((unsubscribing,))
        fails.set()
        await subscribing

        await runtime._tasks.idle()
        assert (await cluster.publisher().publish("news", "open", wait_for="delivered")).subscribers == 1
        assert not cluster.pubsub._subscriptions.order.queues


@pytest.mark.gate
async def test_actorless_unsubscribe_spares_resubscribe():
    class Page:
        async def show(self, context: object) -> None:
            pass

        async def open(self) -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(0):
                    await cluster.unsubscribe("news", self.show)
            await cluster.subscribe("news", self.show)

    async with alone() as cluster:
        pages = [Page() for _ in range(3 * BEGUN_MAX)]  # so many that some must wait to start
        await asyncio.gather(*(page.open() for page in pages))

        await cluster.pubsub._runtime._tasks.idle()
        assert (await cluster.publisher().publish("news", "open", wait_for="delivered")).subscribers == len(pages)


@pytest.mark.parametrize(
    ("topic", "warns"), [("room/*", True), ("orders.*.eu", True), ("room/#", True), ("room/7", False), ("c#", False)]
)
async def test_pattern_like_name_is_reported(caplog, topic: str, *, warns: bool):
    async with alone() as cluster:
        await cluster.subscribe(topic, Collector())

        assert (await cluster.publisher().publish(topic, "hello", wait_for="delivered")).subscribers == 1
        assert ("topic patterns are not supported" in caplog.text) == warns


@pytest.mark.parametrize("is_grain", [True, False])
@pytest.mark.parametrize("count", [6, 7])
async def test_concurrent_changes_apply_in_call_order(count: int, *, is_grain: bool):
    async with alone(kinds=(user_kind({}),)) as cluster:
        subscriber = ClusterIdentity("user", "ada") if is_grain else Collector()
        subscribe = partial(cluster.subscribe, guarantee="at_most_once")
        changes = [cluster.unsubscribe if number % 2 else subscribe for number in range(count)]

        results = await asyncio.gather(*(change("news", subscriber) for change in changes))

        assert results[1::2] == [True] * 3
        assert (await cluster.publisher().publish("news", "hello", wait_for="delivered")).subscribers == count % 2


async def test_subscription_changes_are_idempotent():
    async with alone() as cluster:
        pid, messages = spawn_inbox(cluster)
        await cluster.subscribe("news", pid)
        await cluster.subscribe("news", pid)

        result = await cluster.publisher().publish("news", "once", wait_for="delivered")

        assert result.subscribers == 1
        assert messages == ["once"]
        assert await cluster.unsubscribe("news", ClusterIdentity("user", "nobody")) is False


async def test_unsubscribe_stops_delivery_and_actor():
    async with alone() as cluster:
        collector, other = Collector(), Collector()
        pid = await cluster.subscribe("news", collector)
        await cluster.subscribe("news", other)
        publisher = cluster.publisher()
        await publisher.publish("news", "before", wait_for="delivered")

        assert await cluster.unsubscribe("news", pid)
        result = await publisher.publish("news", "after", wait_for="delivered")

        assert result.subscribers == 1
        assert collector.messages == ["before"]
        assert other.messages == ["before", "after"]
        await until(lambda: cluster.system.registry.get(pid.id) is None)


async def test_unsubscribe_survives_cancellation():
    """Web frameworks cancel a stream in this way when the browser tab is closed."""
    async with alone() as cluster:
        collector = Collector()
        pid = await cluster.subscribe("news", collector)

        with anyio.CancelScope() as page:
            page.cancel()
            await cluster.unsubscribe("news", collector)

        await until(lambda: cluster.system.registry.get(pid.id) is None)
        assert (await cluster.publisher().publish("news", "after", wait_for="delivered")).subscribers == 0


async def test_unsubscribe_affects_one_topic():
    async with alone() as cluster:
        collector = Collector()
        news = await cluster.subscribe("news", collector)
        await cluster.subscribe("weather", collector)

        assert await cluster.unsubscribe("news", collector)

        assert not await cluster.unsubscribe("news", collector)
        publisher = cluster.publisher()
        assert (await publisher.publish("news", "a", wait_for="delivered")).subscribers == 0
        assert (await publisher.publish("weather", "b", wait_for="delivered")).subscribers == 1
        assert collector.messages == ["b"]
        await until(lambda: cluster.system.registry.get(news.id) is None)


async def test_renewal_does_not_undo_unsubscribe(monkeypatch: pytest.MonkeyPatch):
    go = asyncio.Event()
    change = SubscriptionClient.send

    async def late(self, requests: Any, topic: str, wanted: ChangeSubscription, *rest: Any) -> Any:
        if not wanted.remove:
            await go.wait()
        return await change(self, requests, topic, wanted, *rest)

    async with several(1) as cluster:
        (member,) = cluster.members
        pids = [spawn_inbox(member)[0] for _ in range(2)]
        for pid in pids:
            await member.subscribe("news", pid)
        monkeypatch.setattr(SubscriptionClient, "send", late)
        refreshing = asyncio.create_task(member.pubsub._upkeep.refresher.refresh())
        await asyncio.sleep(0)  # the first subscription is being refreshed, the second not yet

        for pid in pids:
            assert await member.unsubscribe("news", pid)
        go.set()
        await refreshing

        assert (await member.publisher().publish("news", Chat("late"), wait_for="delivered")).subscribers == 0


async def test_failed_unsubscribe_can_be_retried(
    monkeypatch: pytest.MonkeyPatch,
):
    async def unavailable(*_: object) -> None:
        raise StorageUnavailableError("the database is away")

    async with alone() as cluster:
        pid = await cluster.subscribe("news", Collector())
        with monkeypatch.context() as patch:
            patch.setattr(MemorySubscriberStore, "change", unavailable)
            with pytest.raises(StorageUnavailableError):
                await cluster.unsubscribe("news", pid)

        assert await cluster.unsubscribe("news", pid)

        await until(lambda: cluster.system.registry.get(pid.id) is None)


async def test_stopped_actor_is_unsubscribed():
    removed: list[SubscriberRemoved] = []
    async with alone() as cluster:
        cluster.system.event_stream.subscribe(SubscriberRemoved, removed.append)
        pid, _ = spawn_inbox(cluster)
        await cluster.subscribe("news", pid)
        await cluster.system.root.stop_and_wait(pid)
        publisher = cluster.publisher()

        first = await publisher.publish("news", 1, wait_for="delivered")
        second = await publisher.publish("news", 2, wait_for="delivered")

        assert (first.failed, first.failures[0].error_type) == (1, "NotHereError")
        assert (second.subscribers, second.failed) == (0, 0)
        assert len(removed) == 1
