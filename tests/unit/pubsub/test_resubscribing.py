"""A subscriber that subscribes again from the start gets the retained messages again."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from dbgrains import Cluster, ClusterIdentity, Grain, Props, Topics
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.testing.simulation.simulation import Simulation, Stage, simulated_links
from tests.support.simulation import start_members
from tests.support.topics import (
    QUICK,
    Number,
    user_kind,
)
from tests.support.waiting import until
from tests.unit.pubsub.persistent import KEEP, end_topic, keeping


async def test_replay_spans_topic_activations():
    inbox, ada = dict[str, list[Any]](), ClusterIdentity("user", "ada")
    async with keeping(kinds=[user_kind(inbox)]) as cluster:
        await cluster.subscribe("kept", ada, guarantee="at_most_once")
        await cluster.publisher().publish_batch("kept", [Number(0), Number(1)], wait_for="delivered")
        await end_topic(cluster)
        await cluster.unsubscribe("kept", ada)

        await cluster.subscribe("kept", ada, start="first")
        await cluster.publisher().publish("kept", Number(2), wait_for="delivered")

        assert [message.value for message, _ in inbox["ada"]] == [0, 1, 0, 1, 2]


async def test_replay_survives_topic_deactivation(
    monkeypatch: pytest.MonkeyPatch,
):
    inbox, ada = dict[str, list[Any]](), ClusterIdentity("user", "ada")
    async with keeping(kinds=[user_kind(inbox)]) as cluster:
        await cluster.subscribe("kept", ada, guarantee="at_most_once")
        await cluster.publisher().publish_batch("kept", [Number(0), Number(1)], wait_for="delivered")
        await end_topic(cluster)
        await cluster.unsubscribe("kept", ada)
        with monkeypatch.context() as patch:
            patch.setattr(
                "dbgrains.pubsub.engine.dispatcher.TopicDispatcher._serve_stored", lambda *_, **__: asyncio.sleep(0)
            )
            await cluster.subscribe("kept", ada, start="first")
            await end_topic(cluster)

        await cluster.publisher().publish("kept", Number(2), wait_for="delivered")
        log = cluster.pubsub._runtime.topics["kept"]._store.log
        await end_topic(cluster)

        assert [message.value for message, _ in inbox["ada"]] == [0, 1, 0, 1, 2]
        assert list(await log.positions("kept")) == ["grain:user/ada"]


def test_replay_survives_full_send_queue(seed: int):
    inbox, store = dict[str, list[Any]](), MemorySubscriberStore()
    users = [ClusterIdentity("user", str(number)) for number in range(60)]

    async def subscribe_twice(cluster: Cluster) -> None:
        await asyncio.gather(*(cluster.subscribe("kept", user, guarantee="at_most_once") for user in users))
        await cluster.publisher().publish("kept", Number(0), wait_for="delivered")
        await asyncio.gather(*(cluster.unsubscribe("kept", user) for user in users))
        await asyncio.gather(*(cluster.subscribe("kept", user, start="first") for user in users))
        await cluster.publisher().publish("kept", Number(1), wait_for="delivered")

    async def scenario(sim: Simulation) -> None:
        members = await start_members(sim, "ab")
        await sim.sleep(1)
        await members[0].process.run(members[0].cluster.get("kept", TOPIC_KIND))
        home = sim.owner("kept", TOPIC_KIND)
        assert home is not None
        await home.process.run(subscribe_twice(home.cluster))

    stage = Stage(
        kinds=lambda _: [user_kind(inbox)],
        messages=(Number,),
        extensions=lambda _: [Topics(store, keep=KEEP)],
        links=replace(simulated_links(), outbox_count_max=20),  # a link closes after over twice as many rejections
    )
    Simulation(stage, seed=seed).run(scenario)

    assert [[message.value for message, _ in inbox[user.identity]] for user in users] == [[0, 0, 1]] * len(users)


def new_subscription_waits(cluster: Cluster) -> bool:
    """True if the first messages of the new subscription were sent."""
    (cursor,) = cluster.pubsub._runtime.dispatchers["kept"].subscribers.values()
    return not cursor.is_new and bool(cursor.sent_until or cursor.retries)


@pytest.fixture(params=[False, True])
def delivery_goes_on(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """True if unsubscribing does not stop a delivery, as when the topic has no address for the subscriber's process."""
    if request.param:
        monkeypatch.setattr("dbgrains.pubsub.receiver.delivery.Deliverer.forget", lambda *_: None)
    return bool(request.param)


@pytest.mark.gate
@pytest.mark.usefixtures("delivery_goes_on")
async def test_grain_replay_survives_pending_delivery():
    got, go = list[int](), asyncio.Event()

    class Slow(Grain):
        async def on_receive(self, message: int) -> None:
            if message == 1:
                await go.wait()
            got.append(message)

    async with keeping(config=replace(QUICK, subscriber_timeout_s=0.3), kinds=[Slow]) as cluster:
        slow, delivery = cluster.grain(Slow, "ada"), cluster.pubsub._runtime.delivery
        await cluster.subscribe("kept", slow, guarantee="at_least_once")
        await cluster.publisher().publish("kept", 0, wait_for="delivered")
        await cluster.publisher().publish("kept", 1)
        await until(lambda: queued(delivery) == 1)
        await cluster.unsubscribe("kept", slow)
        await cluster.subscribe("kept", slow, guarantee="at_least_once", start="first")
        await until(lambda: new_subscription_waits(cluster))

        go.set()
        await cluster.publisher().publish("kept", 2, wait_for="delivered")

        assert got[-3:] == [0, 1, 2]


@pytest.mark.gate
@pytest.mark.usefixtures("delivery_goes_on")
async def test_actor_replay_survives_pending_delivery():
    got, go = list[int](), asyncio.Event()

    async def slow(context: Any) -> None:
        if context.message == 1:
            await go.wait()
        got.append(context.message)

    async with keeping(config=replace(QUICK, subscriber_timeout_s=0.3)) as cluster:
        pid = cluster.system.root.spawn(Props.from_function(slow, messages_only=True))
        delivery = cluster.pubsub._runtime.delivery
        await cluster.subscribe("kept", pid, guarantee="at_least_once")
        await cluster.publisher().publish("kept", 0, wait_for="delivered")
        await cluster.publisher().publish("kept", 1)
        await until(lambda: queued(delivery) == 2)  # the message timed out and was redelivered
        await cluster.unsubscribe("kept", pid)
        await cluster.subscribe("kept", pid, guarantee="at_least_once", start="first")
        await until(lambda: new_subscription_waits(cluster))

        go.set()
        await cluster.publisher().publish("kept", 2, wait_for="delivered")

        assert got[-3:] == [0, 1, 2]


@pytest.mark.gate
@pytest.mark.usefixtures("delivery_goes_on")
async def test_replay_survives_full_mailbox():
    got, go = list[int](), asyncio.Event()

    class Slow(Grain):
        async def on_receive(self, message: int) -> None:
            if message == 1:
                await go.wait()
            got.append(message)

    config = replace(QUICK, subscriber_timeout_s=0.3, subscriber_queue_max=3)
    async with keeping(config=config, kinds=[Slow]) as cluster:
        slow, delivery = cluster.grain(Slow, "ada"), cluster.pubsub._runtime.delivery
        await cluster.subscribe("kept", slow, guarantee="at_least_once")
        await cluster.publisher().publish("kept", 0, wait_for="delivered")
        await cluster.publisher().publish("kept", 1)
        await until(lambda: queued(delivery) == 1)
        await cluster.unsubscribe("kept", slow)
        await cluster.subscribe("kept", slow, guarantee="at_least_once", start="first")
        await until(lambda: new_subscription_waits(cluster))

        go.set()
        await cluster.publisher().publish("kept", 2, wait_for="delivered")

        assert (got[:2], got[2:][-3:]) == ([0, 1], [0, 1, 2])


@pytest.mark.usefixtures("delivery_goes_on")
async def test_replay_survives_concurrent_publish(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr("dbgrains.pubsub.engine.dispatcher.DELIVERY_COUNT_MAX", 1)
    got, go = list[int](), asyncio.Event()

    class Slow(Grain):
        async def on_receive(self, message: int) -> None:
            if message == 3:
                await go.wait()
            got.append(message)

        async def publish(self, message: int) -> None:
            await self.context.cluster.publisher().publish("kept", message, wait_for="delivered")

    async with keeping(config=replace(QUICK, subscriber_timeout_s=30.0), kinds=[Slow]) as cluster:
        slow, runtime = cluster.grain(Slow, "ada"), cluster.pubsub._runtime
        await cluster.subscribe("kept", slow, guarantee="at_least_once")
        await cluster.publisher().publish_batch("kept", [0, 1, 2], wait_for="delivered")
        await cluster.publisher().publish("kept", 3)
        await until(lambda: queued(runtime.delivery) == 1)
        await cluster.unsubscribe("kept", slow)
        await cluster.subscribe("kept", slow, guarantee="at_least_once", start="first")
        await until(lambda: new_subscription_waits(cluster))
        publishing = asyncio.ensure_future(cluster.grain(Slow, "bob").publish(4))
        await until(lambda: runtime.dispatchers["kept"].log.receipts.open)

        go.set()
        await publishing

        assert got == [0, 1, 2, 3, 0, 1, 2, 3, 4]


def queued(delivery) -> int:
    return sum(inbox.queued_count for inbox in delivery.busy)
