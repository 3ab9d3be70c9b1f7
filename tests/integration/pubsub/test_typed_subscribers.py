"""Typed grains as subscribers: named by a reference, and receiving in `on_receive`."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from dbgrains import CallCycleError, ClusterIdentity, Grain
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.messages import TopicDeadLetter, TopicMessage
from tests.support.topics import QUICK, Chat, Collector, Number, several, subscribe_as_stored
from tests.support.waiting import until

Inbox = dict[str, list[tuple[Any, int]]]


def kind_of(cls: type[Grain], inbox: Inbox) -> Any:
    """The kind of a grain class whose instances write into `inbox`."""
    factory: Callable[[Any, Any], Any] = lambda context, identity: cls(inbox, context)  # noqa: E731
    return cls.kind(factory)


class Reader(Grain):
    """Cannot wait."""

    def __init__(self, inbox: Inbox, context: Any) -> None:
        super().__init__(context)
        self._inbox = inbox

    async def on_receive(self, message: Any) -> None:
        origin = TopicMessage.of(self.context)
        assert origin is not None
        if message == Chat("bad"):
            raise ValueError("cannot bear it")
        self._inbox.setdefault(self.cluster_identity.identity, []).append((message, origin.sequence))


class SlowReader(Reader):
    """Waits in each turn."""

    async def on_receive(self, message: Any) -> None:
        await asyncio.sleep(0)
        await super().on_receive(message)


class Joiner(Reader):
    """Subscribes itself, and leaves when it is told to."""

    async def on_started(self) -> None:
        await self.context.cluster.subscribe("news", self, guarantee="at_most_once")

    async def hello(self) -> str:
        return self.cluster_identity.identity

    async def leave(self) -> bool:
        return await self.context.cluster.unsubscribe("news", self)


async def test_reference_subscribes_and_unsubscribes():
    inbox: Inbox = {}
    async with several(2, kinds=(kind_of(Reader, inbox),), client=True) as cluster:
        client = cluster.client
        reader = client.grain(Reader, "1")

        assert await client.subscribe("news", reader, guarantee="at_most_once") == ClusterIdentity("reader", "1")
        result = await client.publisher().publish_batch("news", [Number(n) for n in range(200)], wait_for="delivered")
        assert await client.unsubscribe("news", reader) is True
        after = await client.publisher().publish("news", Chat("nobody"), wait_for="delivered")

        assert (result.subscribers, result.failed, after.subscribers) == (1, 0, 0)
        assert inbox == {"1": [(Number(n), n + 1) for n in range(200)]}
        assert await client.unsubscribe("news", ClusterIdentity("reader", "1")) is False


@pytest.mark.slow
async def test_awaiting_handlers_receive_in_order():
    inbox: Inbox = {}
    async with several(3, kinds=(kind_of(SlowReader, inbox),), client=True) as cluster:
        for number in range(6):
            await cluster.client.subscribe(
                "news", cluster.client.grain(SlowReader, str(number)), guarantee="at_most_once"
            )

        for start in range(0, 300, 100):
            result = await cluster.client.publisher().publish_batch(
                "news", [Number(n) for n in range(start, start + 100)], wait_for="delivered"
            )
            assert (result.subscribers, result.failed) == (6, 0)

        assert inbox == {str(number): [(Number(n), n + 1) for n in range(300)] for number in range(6)}


@pytest.mark.gate
async def test_handler_error_follows_guarantee():
    inbox: Inbox = {}
    async with several(1, kinds=(kind_of(Reader, inbox),), client=True) as cluster:
        client = cluster.client
        dead = Collector()
        await client.subscribe(QUICK.dead_letter_topic, dead)
        await client.subscribe("news", client.grain(Reader, "once"), guarantee="at_most_once")
        await subscribe_as_stored(client, "news", client.grain(Reader, "sure"), guarantee="at_least_once")

        result = await client.publisher().publish_batch(
            "news", [Chat("a"), Chat("bad"), Chat("c")], wait_for="delivered", timeout=30.0
        )

        assert {failure.subscriber for failure in result.failures} == {"grain:reader/once", "grain:reader/sure"}
        assert {failure.error_type for failure in result.failures} == {"ValueError"}
        assert inbox == {name: [(Chat("a"), 1), (Chat("c"), 3)] for name in ("once", "sure")}
        await until(lambda: dead.count == 1)
        (letter,) = dead.messages
        assert isinstance(letter, TopicDeadLetter)
        assert (letter.message, letter.sequence, letter.attempts) == (Chat("bad"), 2, QUICK.deliveries_max)


@pytest.mark.slow
@pytest.mark.short_lease
async def test_self_subscribed_grain_moves():
    inbox: Inbox = {}
    async with several(2, kinds=(kind_of(Joiner, inbox),), client=True) as cluster:
        client = cluster.client
        joiner = client.grain(Joiner, "1", timeout=15.0)
        await joiner.hello()
        await client.publisher().publish("news", Number(1), wait_for="delivered")
        owner = cluster.owner_of("1", "joiner")
        if owner is cluster.owner_of("news", TOPIC_KIND):
            await cluster.leave(owner)
        else:
            await cluster.kill(owner)

        async with asyncio.timeout(20):
            while len(inbox["1"]) < 2:
                await client.publisher().publish("news", Number(2), wait_for="delivered", timeout=15.0)
        assert await joiner.leave() is True
        result = await client.publisher().publish("news", Chat("nobody"), wait_for="delivered", timeout=15.0)

        assert result.subscribers == 0
        assert inbox["1"][0][0] == Number(1)


class Guest(Grain):
    """Is in the room in which it speaks."""

    def __init__(self, inbox: Inbox, context: Any) -> None:
        super().__init__(context)
        self._inbox = inbox

    async def on_started(self) -> None:
        await self.context.cluster.subscribe("room", self, guarantee="at_most_once")

    async def say(self, number: int) -> tuple[int, list[str]]:
        publisher = self.context.cluster.publisher()
        await publisher.publish("room", Number(number), wait_for="accepted")
        result = await publisher.publish("room", Chat("hello"), wait_for="delivered")
        return result.failed, [failure.error_type for failure in result.failures]

    async def on_receive(self, message: Any) -> None:
        await asyncio.sleep(0)
        self._inbox.setdefault(self.context.identity, []).append((message, 0))


@pytest.mark.parametrize("members", [1, 2])
async def test_awaited_self_publish_fails_but_delivers(members: int):
    inbox: Inbox = {}
    async with several(
        members, kinds=(kind_of(Guest, inbox),), config=replace(QUICK, subscriber_timeout_s=20.0)
    ) as cluster:
        caller = cluster.members[0]
        others = [caller.grain(Guest, f"other {number}") for number in range(4)]
        for other in others:
            await other.say(0)
        inbox.clear()

        async with asyncio.timeout(10):
            failed, error_types = await caller.grain(Guest, "speaker", timeout=30.0).say(1)

        assert (failed, error_types) == (1, ["CallCycleError"])
        assert all(inbox[f"other {number}"][-2:] == [(Number(1), 0), (Chat("hello"), 0)] for number in range(4))
        await until(lambda: inbox.get("speaker") == [(Number(1), 0), (Chat("hello"), 0)])


async def test_calling_waiting_publisher_is_cycle():
    errors: list[BaseException] = []

    class Speaker(Grain):
        async def say(self) -> int:
            publisher = self.context.cluster.publisher()
            return (await publisher.publish("room", Chat("hello"), wait_for="delivered")).failed

        async def name(self) -> str:
            return "speaker"

    class Listener(Grain):
        async def on_receive(self, message: Any) -> None:
            try:
                await self.context.grain(Speaker, "1").name()
            except Exception as error:
                errors.append(error)
                raise

    async with several(2, kinds=(Speaker.kind(), Listener.kind())) as cluster:
        caller = cluster.members[0]
        await caller.subscribe("room", caller.grain(Listener, "1"), guarantee="at_most_once")

        async with asyncio.timeout(1.5):  # less than any time limit
            assert await caller.grain(Speaker, "1").say() == 1

    assert isinstance(errors[0], CallCycleError)


async def test_self_publish_in_start_fails_fast():
    inbox: Inbox = {}
    failed: list[int] = []

    class Herald(Guest):
        async def on_started(self) -> None:
            await super().on_started()
            failed.append(await self.say_hello())

        async def say_hello(self) -> int:
            return (await self.context.cluster.publisher().publish("room", Chat("here"), wait_for="delivered")).failed

    patient = replace(QUICK, subscriber_timeout_s=20.0)
    async with several(1, kinds=(kind_of(Herald, inbox),), config=patient) as cluster:
        async with asyncio.timeout(10):
            await cluster.members[0].grain(Herald, "1", timeout=30.0).say(1)

        await until(lambda: inbox.get("1", [])[:1] == [(Chat("here"), 0)])
    assert failed == [1]
