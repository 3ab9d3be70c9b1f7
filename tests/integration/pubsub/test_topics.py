"""Topics across members: delivery, moving subscribers, and the effects of failures."""

import asyncio
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from dbgrains import Cluster, ClusterIdentity, ClusterKind, ClusterState, Props
from dbgrains.actor.messages import Started, Stopping
from dbgrains.config import BatchingProducerConfig, ClusterConfig, RemoteConfig, TopicsConfig
from dbgrains.core.cluster.internals import internals
from dbgrains.errors import Outcome, RequestError, StorageUnavailableError
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.client.survey import Survey
from dbgrains.management.member.messages import TopicRow
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.message_log import Changed
from dbgrains.pubsub.receiver import delivery
from dbgrains.pubsub.runtime import TopicRuntime
from dbgrains.pubsub.service import find_missing
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.subscription import Guarantee, TopicSubscription
from dbgrains.pubsub.topics import Topics
from dbgrains.remote.frame import FrameEncoder
from dbgrains.remote.serializer import split_wire_type
from dbgrains.testing.cluster_fixture import ClusterFixture, MemorySite, Parts, cluster_of
from tests.support.topics import (
    MESSAGES,
    Chat,
    Collector,
    Inbox,
    Number,
    SlowCollector,
    several,
    spawn_inbox,
    subscribe_as_stored,
    user_kind,
)
from tests.support.waiting import until


async def publish_somehow(cluster: Cluster, topic: str, message: object) -> None:
    """Retry until the topic is available again, like a caller that tolerates duplicates."""
    async with asyncio.timeout(15):
        while True:
            try:
                await cluster.publisher().publish(topic, message, timeout=5.0)
            except RequestError:
                await asyncio.sleep(0.02)
            else:
                return


def other_than(cluster: ClusterFixture, member: Cluster) -> Cluster:
    return next(one for one in cluster.members if one is not member)


@pytest.mark.slow
async def test_all_members_receive_in_order():
    inbox: dict[str, list[Any]] = {}
    async with several(3, kinds=(user_kind(inbox),), client=True) as cluster:
        collectors = [Collector() for _ in range(12)]
        for number, collector in enumerate(collectors):
            await [*cluster.members, cluster.client][number % 4].subscribe("news", collector)
        for number in range(8):
            await cluster.client.subscribe("news", ClusterIdentity("user", str(number)), guarantee="at_most_once")
        publisher = cluster.client.publisher()

        for number in range(99):
            await publisher.publish("news", Number(number))
        result = await publisher.publish("news", Number(99), wait_for="delivered")

        assert (result.subscribers, result.failed) == (20, 0)
        for collector in collectors:
            assert collector.messages == [Number(number) for number in range(100)]
            assert [origin.sequence for origin in collector.origins] == list(range(1, 101))
        assert len(inbox) == 8
        for received in inbox.values():
            assert [message for message, _ in received] == [Number(number) for number in range(100)]


class Wire:
    """Counts what topics send, in the frames of each direction of each stream, while it is there."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.frames: Counter[tuple[int, str]] = Counter()
        """By stream and kind of message."""
        encode, encode_request, encode_reply = (
            FrameEncoder.encode, FrameEncoder.encode_request, FrameEncoder.encode_reply
        )  # fmt: skip

        def frame(encoder: FrameEncoder, deliveries: Any, now: float, replies: Any = (), *rest: Any) -> bytes:
            before = self.frames.total()
            made = encode(encoder, deliveries, now, replies, *rest)
            if self.frames.total() == before:  # otherwise the hook for single-message frames has counted it
                self._note(encoder, *(delivery[2] for delivery in deliveries), *(reply[1] for reply in replies))
            return made

        def request(encoder: FrameEncoder, delivery: Any, now: float) -> bytes | None:
            made = encode_request(encoder, delivery, now)
            self._note(encoder, *([delivery[2]] if made else []))
            return made

        def reply(encoder: FrameEncoder, reply: Any) -> bytes | None:
            made = encode_reply(encoder, reply)
            self._note(encoder, *([reply[1]] if made else []))
            return made

        monkeypatch.setattr(FrameEncoder, "encode", frame)
        monkeypatch.setattr(FrameEncoder, "encode_request", request)
        monkeypatch.setattr(FrameEncoder, "encode_reply", reply)

    def _note(self, encoder: FrameEncoder, *types: str) -> None:
        for one in types:
            _, name = split_wire_type(one)
            if name in ("dbgrains.Publish", "dbgrains.Published", "dbgrains.Deliver", "dbgrains.Report"):
                self.frames[id(encoder), name] += 1

    def count(self, name: str) -> list[int]:
        """How many of that kind went over each stream that had any."""
        return [count for (_, kind), count in self.frames.items() if kind == f"dbgrains.{name}"]


@pytest.mark.gate
async def test_one_request_per_member_and_batch(monkeypatch: pytest.MonkeyPatch):
    async with several(3) as cluster:
        await cluster.agreed()
        collectors = [Collector() for _ in range(30)]
        for number, collector in enumerate(collectors):
            await cluster.members[number % 3].subscribe("news", collector)
        await cluster.members[0].publisher().publish_batch("news", [Chat("warm")] * 10, wait_for="delivered")
        publisher = cluster.owner_of("news", TOPIC_KIND).publisher()
        wire = Wire(monkeypatch)

        for _ in range(5):
            await publisher.publish_batch("news", [Chat("x")] * 20, wait_for="delivered")

        assert wire.count("Deliver") == [5, 5]
        assert sum(wire.count("Report")) >= 10  # a member that delivers in several batches reports them
        assert wire.count("Publish") == []
        assert all(collector.count == 110 for collector in collectors)


@pytest.mark.gate
async def test_first_large_message_is_sent_once_per_member(
    monkeypatch: pytest.MonkeyPatch,
):
    inbox: dict[str, list[Any]] = {}
    async with several(3, kinds=(user_kind(inbox),)) as cluster:
        await cluster.agreed()
        for number in range(90):
            await cluster.members[0].subscribe("news", ClusterIdentity("user", str(number)), guarantee="at_most_once")
        wire = Wire(monkeypatch)

        await cluster.members[0].publisher().publish("news", Chat("x" * 1_000_000), wait_for="delivered")

        assert len(inbox) == 90
        assert max(wire.count("Deliver")) <= 2


@pytest.mark.gate
async def test_subscriber_location_is_cached(monkeypatch: pytest.MonkeyPatch):
    looked: Counter[str] = Counter()
    locate, find = DbIdentityLookup.locate, TopicRuntime.find

    async def counted_locate(self: DbIdentityLookup, identity: ClusterIdentity, avoid: frozenset[str]) -> Any:
        looked["in the identity lookup"] += 1
        return await locate(self, identity, avoid)

    async def counted_find(self: TopicRuntime, identity: ClusterIdentity, *arguments: Any) -> tuple[str, str]:
        looked["by the topic"] += 1
        return await find(self, identity, *arguments)

    monkeypatch.setattr(DbIdentityLookup, "locate", counted_locate)
    monkeypatch.setattr(TopicRuntime, "find", counted_find)
    inbox: dict[str, list[Any]] = {}
    async with several(3, kinds=(user_kind(inbox),)) as cluster:
        for number in range(20):
            await cluster.members[0].subscribe("news", ClusterIdentity("user", str(number)), guarantee="at_most_once")
        publisher = cluster.members[0].publisher()
        await publisher.publish("news", Chat("first"), wait_for="delivered")
        assert looked["by the topic"] == 20
        assert looked["in the identity lookup"] >= 20
        looked.clear()

        for _ in range(10):
            await publisher.publish_batch("news", [Chat("x")] * 5, wait_for="delivered")

        assert not looked
        assert [len(received) for received in inbox.values()] == [51] * 20


class NarrowSite(MemorySite):
    """Members whose messages must be small."""

    def parts(self) -> Parts:
        return replace(super().parts(), remote=RemoteConfig(message_bytes_max=64 * 1024))


@pytest.mark.slow
async def test_long_subscriber_list_is_split():
    store, config = MemorySubscriberStore(), ClusterConfig.for_tests()
    config = replace(config, gossip=replace(config.gossip, message_bytes_max=16 * 1024))
    async with cluster_of(
        2, messages=MESSAGES, site=NarrowSite(), config=config, extensions=lambda: [Topics(store)]
    ) as cluster:
        await cluster.members[0].publisher().publish("news", Chat("warm"))
        far = other_than(cluster, cluster.owner_of("news", TOPIC_KIND))
        received: list[Any] = []
        for number in range(200):
            name = f"{number}".zfill(400)
            pid = far.system.root.spawn_named(Props.from_producer(lambda: Inbox(received)), name)
            await far.subscribe("news", pid)

        result = await far.publisher().publish("news", Chat("x" * 30_000), wait_for="delivered")

        assert (result.subscribers, result.failed, len(received)) == (200, 0, 200)


async def test_unknown_type_passes_through():
    async with several(3, messages=()) as cluster:
        topics_member = None
        subscribers = []
        for member in cluster.members:
            await member.publisher().publish("news", "wake up")
        topics_member = cluster.owner_of("news", TOPIC_KIND)
        for member in cluster.members:
            if member is not topics_member:
                member.register_messages(Chat)
                collector = Collector()
                subscribers.append(collector)
                await member.subscribe("news", collector)
        ignorant = Collector()
        await topics_member.subscribe("news", ignorant)
        sender = other_than(cluster, topics_member)

        result = await sender.publisher().publish_batch("news", [Chat("a"), "b"], wait_for="delivered")

        assert [collector.messages for collector in subscribers] == [[Chat("a"), "b"]] * 2
        assert ignorant.messages == ["b"]
        (failure,) = result.failures
        assert (failure.error_type, failure.count) == ("UnknownMessageTypeError", 1)


@pytest.mark.gate
@pytest.mark.short_lease
async def test_subscriptions_survive_topic_crash():
    inbox: dict[str, list[Any]] = {}
    async with several(3, kinds=(user_kind(inbox),), client=True) as cluster:
        await cluster.client.publisher().publish("news", Chat("first"))
        dying = cluster.owner_of("news", TOPIC_KIND)
        survivor = other_than(cluster, dying)
        local, remote, doomed = Collector(), Collector(), Collector()
        await survivor.subscribe("news", local)
        await cluster.client.subscribe("news", remote)
        await dying.subscribe("news", doomed)
        await cluster.client.subscribe("news", ClusterIdentity("user", "1"), guarantee="at_most_once")
        await cluster.client.publisher().publish("news", Chat("before"), wait_for="delivered")

        await cluster.kill(dying)
        await publish_somehow(cluster.client, "news", Chat("after"))

        await until(lambda: local.messages[-1:] == [Chat("after")], timeout=15)
        await until(lambda: remote.messages[-1:] == [Chat("after")], timeout=15)
        await until(lambda: [m for m, _ in inbox["1"]][-1:] == [Chat("after")], timeout=15)
        assert doomed.messages == [Chat("before")]
        assert local.origins[-1].epoch > local.origins[0].epoch

        async def only_the_living_are_left() -> bool:
            result = await cluster.client.publisher().publish("news", Chat("more"))
            return result.subscribers == 3

        await until(only_the_living_are_left, timeout=15)


@pytest.mark.gate
async def test_moved_subscriber_still_receives():
    inbox: dict[str, list[Any]] = {}
    async with several(3, kinds=(user_kind(inbox),), client=True) as cluster:
        publisher = cluster.client.publisher()
        names = [str(number) for number in range(12)]
        for name in names:
            await subscribe_as_stored(cluster.client, "news", ClusterIdentity("user", name), guarantee="at_least_once")
        await publisher.publish("news", Number(0), wait_for="delivered")
        topics_member = cluster.owner_of("news", TOPIC_KIND)
        leaving = next(
            member
            for member in cluster.members
            if member is not topics_member and any(identity.kind == "user" for identity in member.activations())
        )

        publishing = asyncio.create_task(_publish_numbers(publisher, 1, 60))
        await cluster.leave(leaving)
        await publishing
        await publisher.publish("news", Number(60), wait_for="delivered", timeout=20.0)

        for name in names:
            assert [message.value for message, _ in inbox[name]] == list(range(61)), name


async def _publish_numbers(publisher: Any, start: int, stop: int) -> None:
    for number in range(start, stop):
        await publisher.publish("news", Number(number))
        await asyncio.sleep(0.005)


async def test_operators_see_subscriber_progress():
    async with several(2, client=True) as cluster:
        for process in (cluster.client, cluster.members[0]):
            await process.subscribe("news", Collector())
        for number in range(5):
            await cluster.client.publisher().publish("news", Number(number), wait_for="delivered")

        view = await Survey(Inspector(cluster.client, 5.0)).look()

        assert (view.figures["Topics"]["published"], view.figures["Topics"]["delivered"]) == (5, 10)
        [topic] = view.topics
        assert (topic.row, topic.member_id) == (TopicRow("news", 2, 0), cluster.owner_of("news", TOPIC_KIND).member_id)


async def test_graceful_move_leaves_no_gap():
    async with several(2, client=True) as cluster:
        collector = Collector()
        gaps: list[Any] = []
        await cluster.client.subscribe("news", collector, on_gap=gaps.append)
        publisher = cluster.client.publisher()
        for number in range(5):
            await publisher.publish("news", Number(number), wait_for="delivered")

        await cluster.leave(cluster.owner_of("news", TOPIC_KIND))
        for number in range(5, 10):
            await publish_somehow(cluster.client, "news", Number(number))

        await until(lambda: collector.count == 10)
        assert [origin.sequence for origin in collector.origins] == list(range(1, 11))
        assert len({origin.epoch for origin in collector.origins}) == 2
        assert gaps == []


@pytest.mark.gate
@pytest.mark.short_lease
async def test_crash_shows_gap_of_unknown_size(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(delivery, "SWEEP_INTERVAL_S", 0.0)
    async with several(2, client=True) as cluster:
        collector = Collector()
        gaps: list[Any] = []
        await cluster.client.subscribe("news", collector, on_gap=gaps.append)
        await cluster.client.publisher().publish("news", Number(0), wait_for="delivered")
        for _ in range(3):
            list(cluster.client.pubsub._runtime.delivery.tick())

        await cluster.kill(cluster.owner_of("news", TOPIC_KIND))
        await publish_somehow(cluster.client, "news", Number(1))

        await until(lambda: collector.messages == [Number(0), Number(1)])
        assert [(gap.topic, gap.missing) for gap in gaps] == [("news", None)]


async def test_lifecycle_hooks_can_manage_subscription():
    received: list[Any] = []

    class Listener:
        async def receive(self, context: Any) -> object:
            match context.message:
                case Started():
                    await context.cluster.subscribe("news", context.cluster_identity, guarantee="at_most_once")
                case Stopping():
                    await context.cluster.unsubscribe("news", context.cluster_identity)
                case Chat():
                    received.append(context.message)
                case "listen":
                    return "listening"
                case "stop":
                    context.deactivate()
                    return "stopping"
                case "publish":
                    await context.cluster.publisher().publish("other", Chat("from a grain"))
                    return "published"
            return None

    kind = ClusterKind("listener", Props.from_producer(Listener))
    async with several(2, kinds=(kind,), client=True) as cluster:
        assert await cluster.client.request("1", "listener", "listen") == "listening"
        publisher = cluster.client.publisher()
        await publisher.publish("news", Chat("heard"), wait_for="delivered")

        await cluster.client.request("1", "listener", "stop")

        async def nobody_listens() -> bool:
            return (await publisher.publish("news", Chat("unheard"))).subscribers == 0

        await until(nobody_listens)
        assert received[:1] == [Chat("heard")]
        collector = Collector()
        await cluster.client.subscribe("other", collector)
        assert await cluster.client.request("2", "listener", "publish") == "published"
        await until(lambda: collector.messages == [Chat("from a grain")])


@pytest.mark.slow
@pytest.mark.short_lease
async def test_leaving_member_unsubscribes_actors():
    async with several(3) as cluster:
        await cluster.members[0].publisher().publish("news", Chat("first"))
        staying = cluster.owner_of("news", TOPIC_KIND)
        leaving = other_than(cluster, staying)
        pid, messages = spawn_inbox(leaving)
        await staying.subscribe("news", pid)
        result = await staying.publisher().publish("news", Chat("both"), wait_for="delivered")
        assert (result.subscribers, messages) == (1, [Chat("both")])

        await cluster.kill(leaving)

        async def gone() -> bool:
            return (await staying.publisher().publish("news", Chat("alone"))).subscribers == 0

        await until(gone, timeout=10)


async def test_leaving_client_unsubscribes_actors():
    async with several(1) as cluster:
        client = await cluster.add_client()
        await client.subscribe("news", Collector())
        publisher = cluster.members[0].publisher()
        assert (await publisher.publish("news", Chat("x"), wait_for="delivered")).subscribers == 1

        cluster.clients.remove(client)
        await client.shutdown()

        assert (await publisher.publish("news", Chat("y"), wait_for="delivered")).subscribers == 0


@pytest.mark.gate
@pytest.mark.short_lease
async def test_vanished_client_is_unsubscribed():
    async with several(1) as cluster:
        client = await cluster.add_client()
        await client.subscribe("news", Collector())
        publisher = cluster.members[0].publisher()
        await publisher.publish("news", Chat("x"), wait_for="delivered")

        cluster.clients.remove(client)
        cluster._parts[client].cut_off()
        await internals(client).abandon()

        async def gone() -> bool:
            return (await publisher.publish("news", Chat("y"))).subscribers == 0

        await until(gone, timeout=15)


@pytest.mark.gate
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
async def test_topic_restores_flushed_subscriptions(guarantee: Guarantee):
    store = MemorySubscriberStore()
    config = TopicsConfig(refresh_interval_s=0.2, subscriber_timeout_s=2.0)
    inbox: dict[str, list[Any]] = {}
    async with several(2, kinds=(user_kind(inbox),), store=store, config=config, client=True) as cluster:
        await subscribe_as_stored(cluster.client, "news", ClusterIdentity("user", "1"), guarantee=guarantee)

        store.forget("news")

        async def known_again() -> bool:
            opened = store._lists.get("news")
            return opened is not None and [one.guarantee for one in opened.subscriptions.values()] == [guarantee]

        await until(known_again, timeout=10)
        await cluster.client.publisher().publish("news", Chat("still there"), wait_for="delivered")
        assert [message for message, _ in inbox["1"]] == [Chat("still there")]


async def test_store_outage_prevents_activation():
    class Away(MemorySubscriberStore):
        is_away = False

        async def open(self, topic: str) -> Any:
            if self.is_away:
                raise StorageUnavailableError("the database is away")
            return await super().open(topic)

    store = Away()
    async with several(1, store=store) as cluster:
        (member,) = cluster.members
        collector = Collector()
        await member.subscribe("news", collector)
        await member.publisher().publish("news", Chat("first"), wait_for="delivered")
        activation = member._node.activator.kinds[TOPIC_KIND].active["news"]  # type: ignore[union-attr]
        store.is_away = True
        activation.deactivate()
        await until(lambda: ClusterIdentity(TOPIC_KIND, "news") not in member.activations())

        failed = await asyncio.gather(
            member.publisher().publish("news", Chat("refused"), timeout=1.0), return_exceptions=True
        )
        store.is_away = False
        await publish_somehow(member, "news", Chat("second"))

        assert isinstance(failed[0], StorageUnavailableError)
        assert failed[0].retryable
        assert failed[0].outcome is Outcome.NOT_STARTED
        await until(lambda: collector.messages == [Chat("first"), Chat("second")])


@pytest.mark.gate
async def test_idle_deactivation_keeps_subscribers():
    config = TopicsConfig(idle_timeout_s=0.2)
    async with several(1, config=config) as cluster:
        (member,) = cluster.members
        collector = Collector()
        gaps: list[Any] = []
        await member.subscribe("news", collector, on_gap=gaps.append)
        await member.publisher().publish("news", Number(1), wait_for="delivered")

        await until(lambda: member.activations() == [], timeout=10)
        await member.publisher().publish("news", Number(2), wait_for="delivered")

        assert collector.messages == [Number(1), Number(2)]
        assert gaps == []


@pytest.mark.slow
async def test_subscription_checks_do_not_prevent_idling():
    class Asked(MemorySubscriberStore):
        questions = 0

        async def find_missing(self, topic: str, subscriptions: Any) -> Any:
            self.questions += 1
            return await super().find_missing(topic, subscriptions)

    config = TopicsConfig(idle_timeout_s=0.2, refresh_interval_s=0.05)
    store = Asked()
    async with several(2, config=config, store=store, client=True) as cluster:
        collectors = [Collector(), Collector()]
        await cluster.members[0].subscribe("news", collectors[0])
        await cluster.client.subscribe("news", collectors[1])
        publisher = cluster.client.publisher()
        await publisher.publish("news", Number(1), wait_for="delivered")
        await until(lambda: not any(member.activations() for member in cluster.members), timeout=10)

        asked = store.questions
        await until(lambda: store.questions >= asked + 6, timeout=10)
        assert not any(member.activations() for member in cluster.members)

        store.forget("news")
        await until(lambda: "news" in store._lists and len(store._lists["news"].subscriptions) == 2, timeout=10)
        await publisher.publish("news", Number(2), wait_for="delivered")
        for collector in collectors:
            assert collector.messages == [Number(1), Number(2)]


@pytest.mark.slow
async def test_briefly_unreachable_client_stays_subscribed():
    config = TopicsConfig(client_gone_after_s=0.2, subscriber_timeout_s=1.0)
    async with several(1, config=config, client=True) as cluster:
        collector = Collector()
        await cluster.client.subscribe("news", collector)
        (member,) = cluster.members
        dispatcher = member.pubsub._runtime.dispatchers["news"]
        (subscriber,) = dispatcher.subscribers.values()
        dispatcher._liveness.unreachable(subscriber)  # as after a lost delivery

        await until(lambda: subscriber.unreachable_since is None, timeout=10)

        await member.publisher().publish("news", Number(1), wait_for="delivered")
        assert collector.messages == [Number(1)]


@pytest.mark.slow
async def test_resubscribe_during_probe_is_preserved(monkeypatch: pytest.MonkeyPatch):
    config = TopicsConfig(client_gone_after_s=0.2)
    async with several(1, config=config, client=True) as cluster:
        collector = Collector()
        who = await cluster.client.subscribe("news", collector)
        (member,) = cluster.members
        runtime = member.pubsub._runtime
        dispatcher = runtime.dispatchers["news"]
        (subscriber,) = dispatcher.subscribers.values()
        asked, lost = asyncio.Event(), asyncio.Event()

        async def reaches(*_: Any) -> bool:
            asked.set()
            await lost.wait()
            return False

        monkeypatch.setattr(TopicRuntime, "reaches", reaches)
        dispatcher._liveness.unreachable(subscriber)
        await asked.wait()
        await cluster.client.subscribe("news", who, guarantee="at_most_once")
        lost.set()
        await runtime._tasks.idle()

        assert (await member.publisher().publish("news", Number(1), wait_for="delivered")).subscribers == 1


@pytest.mark.gate
async def test_lost_subscription_is_rewritten():
    store = MemorySubscriberStore()
    async with several(1, config=TopicsConfig(refresh_interval_s=0.05), store=store) as cluster:
        subscriber = await cluster.members[0].subscribe("news", Collector())

        async def is_known() -> bool:
            return not await store.find_missing("news", [TopicSubscription(subscriber)])

        assert await is_known()
        store.forget("news", subscriber)

        assert not await is_known()
        await until(is_known, timeout=5)


async def test_resubscribe_works_in_store_outage():
    class Away(MemorySubscriberStore):
        is_away = False

        async def change(self, *args: Any) -> Changed:
            if self.is_away:
                raise StorageUnavailableError("away")
            return await super().change(*args)

    store = Away()
    async with several(1, store=store) as cluster:
        (member,) = cluster.members
        actor = await member.subscribe("news", Collector())
        await member.subscribe("news", ClusterIdentity("user", "1"), guarantee="at_most_once")

        store.is_away = True

        await member.subscribe("news", ClusterIdentity("user", "1"), guarantee="at_most_once")
        await member.subscribe("news", actor)


@pytest.mark.short_lease
async def test_storeless_process_tries_next_member():
    async with several(3, client=True) as cluster:
        await cluster.client.subscribe("news", Collector())
        await cluster.agreed()
        runtime = cluster.client.pubsub._runtime
        known = (await runtime.own.by_topic(runtime.slices))["news"]

        await cluster.kill(other_than(cluster, cluster.owner_of("news", TOPIC_KIND)), noticed=False)

        for _ in range(10):
            assert await find_missing(runtime, None, "news", known) == []


@pytest.mark.parametrize("where", ["member", "client"])
async def test_remote_unsubscribe_is_permanent(where: str):
    async with several(2, client=True) as cluster:
        other, home = cluster.members[0], cluster.members[1] if where == "member" else cluster.client
        pid = await home.subscribe("news", Collector())

        assert await other.unsubscribe("news", pid)

        await until(lambda: home.system.registry.get(pid.id) is None)  # it was made for the subscription
        await home.pubsub._upkeep.refresher.refresh()
        assert (await other.publisher().publish("news", Chat("lost"))).subscribers == 0


async def test_unsubscribe_works_right_after_rejoin():
    site, store = MemorySite(), MemorySubscriberStore()
    async with cluster_of(1, messages=MESSAGES, site=site, extensions=lambda: [Topics(store)]) as cluster:
        (member,) = cluster.members
        pid = await member.subscribe("news", Collector())
        before = member.member_id
        site.agent.evict(cluster.name, before)
        await until(lambda: member.state is ClusterState.RUNNING and member.member_id != before, timeout=20)

        assert await member.unsubscribe("news", pid)

        assert not store._lists["news"].subscriptions


@pytest.mark.slow
async def test_rejoin_resubscribes_despite_outage():
    class Away(MemorySubscriberStore):
        failures = 0

        async def find_missing(self, topic: str, subscriptions: Any) -> Any:
            if self.failures < 2:
                self.failures += 1
                raise StorageUnavailableError("away")
            return await super().find_missing(topic, subscriptions)

    site, store, collector = MemorySite(), Away(), Collector()
    async with cluster_of(1, messages=MESSAGES, site=site, extensions=lambda: [Topics(store)]) as cluster:
        (member,) = cluster.members
        await member.subscribe("news", collector)
        before = member.member_id
        site.agent.evict(cluster.name, before)
        await until(lambda: member.state is ClusterState.RUNNING and member.member_id != before, timeout=20)

        await until(lambda: any(member.member_id in key for key in store._lists["news"].subscriptions), timeout=10)


@pytest.mark.gate
async def test_backpressure_reaches_remote_producer():
    class Careful(Collector):
        async def __call__(self, context: Any) -> None:
            await asyncio.sleep(0)
            await super().__call__(context)

    config = TopicsConfig(subscriber_timeout_s=30.0, backlog_count_max=50)
    async with several(2, client=True, config=config) as cluster:
        careful = Careful()
        await cluster.members[0].subscribe("news", careful)
        settings = BatchingProducerConfig(batch_size=40, close_timeout_s=30.0, publish_timeout_s=30.0)

        async with cluster.client.batching_producer("news", settings) as producer:
            numbers = await asyncio.gather(*[producer.produce(Number(value)) for value in range(2000)])

        assert numbers == list(range(1, 2001))
        await until(lambda: careful.count == 2000, timeout=30.0)
        assert careful.messages == [Number(value) for value in range(2000)]
        assert sum(member.pubsub.statistics().refused for member in cluster.members) == 0, "its batches waited for room"


@pytest.mark.gate
@pytest.mark.short_lease
async def test_topic_crash_fails_waiting_publisher():
    async with several(2, client=True) as cluster:
        slow = SlowCollector()
        await cluster.client.subscribe("news", slow)
        await cluster.client.publisher().publish("news", Chat("warm"))
        dying = cluster.owner_of("news", TOPIC_KIND)
        waiting = asyncio.create_task(
            cluster.client.publisher().publish("news", Chat("unknown"), wait_for="delivered", timeout=10.0)
        )
        await until(lambda: dying.pubsub.statistics().published == 2)

        await cluster.kill(dying)

        done = await asyncio.gather(waiting, return_exceptions=True)
        assert isinstance(done[0], RequestError)
        assert done[0].outcome.value == "may_have_run"
        slow.go.set()


class Slow:
    """A grain that takes its time for each message."""

    def __init__(self, got: list[Any], may_end: asyncio.Event) -> None:
        self._got = got
        self._may_end = may_end

    async def receive(self, context: Any) -> None:
        if isinstance(context.message, Number):
            self._got.append(context.message)
            await self._may_end.wait()


@pytest.mark.slow
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
async def test_message_during_shutdown_is_handled_once(guarantee: Guarantee):
    got: list[Any] = []
    may_end = asyncio.Event()
    kind = ClusterKind("slow", Props.from_producer(lambda: Slow(got, may_end)))
    async with several(2, kinds=(kind,)) as cluster:
        await cluster.members[0].publisher().publish("news", Number(0))
        topic = cluster.owner_of("news", TOPIC_KIND)
        leaving = other_than(cluster, topic)
        name = ""
        while not name or cluster.owner_of(name, "slow") is topic:
            name += "n"
            await topic.get(name, "slow")
        await subscribe_as_stored(topic, "news", ClusterIdentity("slow", name), guarantee=guarantee)

        publishing = asyncio.create_task(topic.publisher().publish("news", Number(1), wait_for="delivered"))
        await until(lambda: got)
        end = asyncio.create_task(cluster.leave(leaving))
        await until(lambda: len(topic.members) == 1)
        may_end.set()
        result = await publishing
        await end

        assert (got, result.failed) == ([Number(1)], 0)
