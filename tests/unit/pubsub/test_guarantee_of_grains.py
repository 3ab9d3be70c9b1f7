"""The guarantee that a grain's subscription gets, and what ends the attempts of its handler."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Cluster, ConfigError, Grain, NonRetryableError, Topics
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.testing import virtual_clock
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.topics import QUICK

KEEP = {"orders": timedelta(days=7)}
WEAK, STRONG = "at_most_once", "at_least_once"


class Printer(Grain):
    """Fails the first attempt at each message."""

    def __init__(self) -> None:
        self.attempts: list[str] = []

    async def on_receive(self, label: str) -> None:
        self.attempts.append(label)
        if label == "invalid":
            raise NonRetryableError("there is no such address")
        if label == "slow":
            await asyncio.sleep(600)
        elif self.attempts.count(label) == 1:
            raise ConnectionError("the printer is warming up")

    async def tried(self) -> list[str]:
        return self.attempts


class Starter(Printer):
    async def on_started(self) -> None:
        await self.context.cluster.subscribe("orders", self)


async def guarantee_in_effect(cluster, topic, printer):
    await cluster.publisher().publish(topic, "tea", wait_for="delivered")
    return {1: WEAK, 2: STRONG}[len(await printer.tried())]


def shop():
    """A client's requests are serialized."""
    store = MemorySubscriberStore()
    return cluster_of(1, kinds=[Printer], client=True, extensions=lambda: [Topics(store, QUICK, keep=KEEP)])


@pytest.mark.parametrize(
    ("topic", "asked", "expected"),
    [
        ("orders", [None], STRONG),
        ("orders", [WEAK, None], WEAK),
        ("orders", [WEAK, STRONG, None], STRONG),
        ("orders", [None, WEAK], WEAK),
        ("clicks", [WEAK, None], WEAK),
        ("clicks", [WEAK, STRONG, None], STRONG),
    ],
)
async def test_guarantee(topic, asked, expected):
    async with shop() as cluster:
        printer = cluster.client.grain(Printer, "one")

        for guarantee in asked:
            await cluster.client.subscribe(topic, printer, guarantee=guarantee)

        assert await guarantee_in_effect(cluster.client, topic, printer) == expected


@pytest.mark.parametrize("guarantee", [None, STRONG])
async def test_new_subscription_to_non_persistent_topic_is_refused(guarantee):
    async with shop() as cluster:
        printer = cluster.client.grain(Printer, "one")

        with pytest.raises(ConfigError, match=r"'clicks' is not persistent.*keep=.*guarantee=\"at_most_once\""):
            await cluster.client.subscribe("clicks", printer, guarantee=guarantee)

        assert not await cluster.client.unsubscribe("clicks", printer)


async def test_renewal_does_not_undo_a_concurrent_change():
    async with shop() as cluster:
        printer = cluster.client.grain(Printer, "one")
        await cluster.client.subscribe("orders", printer, guarantee=WEAK)

        await asyncio.gather(
            cluster.members[0].subscribe("orders", printer, guarantee=STRONG),
            cluster.client.subscribe("orders", printer),
        )

        assert await guarantee_in_effect(cluster.client, "orders", printer) == STRONG


async def test_renewal_succeeds_on_topic_that_is_no_longer_persistent():
    store = MemorySubscriberStore()
    async with Cluster("shop", kinds=[Starter], extensions=[Topics(store, QUICK, keep=KEEP)]) as cluster:
        await cluster.grain(Starter, "one").tried()

    async with Cluster("shop", kinds=[Starter], extensions=[Topics(store, QUICK)]) as cluster:
        starter = cluster.grain(Starter, "one")
        await starter.tried()
        await cluster.subscribe("orders", starter, start="first")

        assert await guarantee_in_effect(cluster, "orders", starter) == STRONG


async def test_non_retryable_error_ends_the_attempts():
    async with shop() as cluster:
        printer = cluster.client.grain(Printer, "one")
        await cluster.client.subscribe("orders", printer)

        await cluster.client.publisher().publish_batch("orders", ["invalid", "tea"], wait_for="delivered")

        letter = (await anext(cluster.client.messages("dead-letters", start="first"))).value
        assert (letter.message, letter.attempts) == ("invalid", 1)
        assert await printer.tried() == ["invalid", "tea", "tea"]


def test_running_handler_has_no_timeout():
    async def main():
        async with Cluster("shop", kinds=[Printer], extensions=[Topics(keep=KEEP)]) as cluster:
            printer = cluster.grain(Printer, "one")
            await cluster.subscribe("orders", printer)

            result = await cluster.publisher().publish("orders", "slow", wait_for="delivered", timeout=900)

            assert (result.failed, cluster.pubsub.statistics().redelivered) == (0, 0)
            assert await printer.tried() == ["slow"]

    virtual_clock.run(main())
