"""A persistent topic loses nothing by default: a busy subscriber uses no attempts, and dead letters are retained."""

import asyncio
from dataclasses import replace
from datetime import timedelta

import pytest

from dbgrains import Cluster, ConfigError, Grain, Outcome, State, TopicMessage, Topics, transaction
from dbgrains.management.client.topics import read_dead_letters, redeliver_dead_letter
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.topics import QUICK, Collector, ThrowingCollector
from tests.support.waiting import until

KEEP = {"orders": timedelta(days=7), "room/*": timedelta(hours=1)}
IMPATIENT = replace(QUICK, subscriber_timeout_s=0.05, deliveries_max=2, retry_max_s=0.01)
TWO_ATTEMPTS = replace(QUICK, deliveries_max=2)


def members(kinds=()):
    store = MemorySubscriberStore()
    return cluster_of(2, kinds=kinds, client=True, extensions=lambda: [Topics(store, TWO_ATTEMPTS, keep=KEEP)])


@pytest.mark.gate
async def test_busy_subscriber_uses_no_attempts():
    received, busy, go = list[str](), asyncio.Event(), asyncio.Event()

    class Index(Grain):
        async def compact(self) -> None:
            busy.set()
            await go.wait()

        async def on_receive(self, order: str) -> None:
            received.append(order)

    async with Cluster("shop", kinds=[Index], extensions=[Topics(config=IMPATIENT, keep=KEEP)]) as cluster:
        index = cluster.grain(Index, "main")
        await cluster.subscribe("orders", index, guarantee="at_least_once")
        compacting = asyncio.ensure_future(index.compact())
        await busy.wait()
        publishing = asyncio.ensure_future(
            cluster.publisher().publish_batch("orders", ["a", "b"], wait_for="delivered")
        )
        await until(lambda: cluster.pubsub.statistics().redelivered > 10)
        go.set()

        assert (await publishing).failures == ()
        assert received == ["a", "b"]
        await compacting


@pytest.mark.gate
async def test_only_stuck_message_is_dead_lettered():
    received, go = list[str](), asyncio.Event()

    async def handler(context) -> None:
        if context.message == "poison":
            await go.wait()
        received.append(context.message)

    async with Cluster("shop", extensions=[Topics(config=IMPATIENT, keep=KEEP)]) as cluster:
        await cluster.subscribe("orders", handler, guarantee="at_least_once")
        await cluster.publisher().publish_batch("orders", ["poison", "next"])
        letter = (await anext(cluster.messages("dead-letters", start="first"))).value
        await until(lambda: cluster.pubsub.statistics().redelivered > 8)
        go.set()
        await until(lambda: "next" in received)

        assert (letter.message, letter.outcome) == ("poison", Outcome.MAY_HAVE_RUN)
        assert cluster.pubsub.statistics().dead_lettered == 1


@pytest.mark.parametrize(
    ("keep", "days"),
    [
        ({}, 7),
        ({"a": 60}, 7),
        ({"a": timedelta(days=9)}, 9),
        ({"dead-letters": timedelta(days=1)}, 1),
        ({**KEEP, "dead-letters": timedelta(days=30)}, 30),
    ],
    ids=str,
)
def test_default_retention_is_a_week_or_the_longest(keep, days):
    assert Topics(keep=keep)._retention.keep_s("dead-letters") == days * 86_400


async def test_dead_letters_are_stored_without_keep():
    async def fail(context) -> None:
        raise ConnectionError("the printer is down")

    async with Cluster("shop", extensions=[Topics(config=IMPATIENT)]) as cluster:
        await cluster.subscribe("orders", fail, guarantee="at_least_once")
        await cluster.publisher().publish("orders", "tea", wait_for="delivered")

        letter = (await anext(cluster.messages("dead-letters", start="first"))).value

        assert (letter.topic, letter.message) == ("orders", "tea")


async def test_redelivery_targets_failed_subscriber():
    broken = {2}
    failing, healthy = ThrowingCollector(broken.__contains__), Collector()
    async with members() as fixture:
        operator = fixture.members[0]
        await fixture.client.subscribe("orders", failing, guarantee="at_least_once")
        await fixture.client.subscribe("orders", healthy, guarantee="at_least_once")
        await operator.publisher().publish_batch("orders", [1, 2, 3], wait_for="delivered")

        [letter] = [one async for one in read_dead_letters(operator)]
        assert [one async for one in read_dead_letters(operator, "room/1")] == []
        still_broken = await redeliver_dead_letter(operator, letter.position)
        assert [one async for one in read_dead_letters(operator)] == [letter]
        broken.clear()
        fixed = await redeliver_dead_letter(operator, letter.position)
        await operator.publisher().publish("orders", 4, wait_for="delivered")

        assert (letter.topic, letter.message, letter.attempts, letter.outcome) == ("orders", 2, 2, "RAN")
        assert (still_broken, fixed) == ("ValueError: cannot bear 2", "")
        assert (failing.messages, healthy.messages) == ([1, 3, 2, 4], [1, 2, 3, 4])
        assert failing.origins[2] == healthy.origins[1]
        assert fixture.client.pubsub.statistics().gaps == 0
        assert [one async for one in read_dead_letters(operator)] == []


async def test_transaction_applies_letter_once():
    broken = {2}

    class Revenue(Grain, transactional=False):
        total = State(int, default=0)

        @transaction
        async def on_receive(self, amount: int) -> None:
            assert TopicMessage.of(self.context).topic == "orders"
            if amount in broken:
                raise ValueError(amount)
            self.total.value += amount

        async def read(self) -> int:
            return self.total.value

    async with members(kinds=[Revenue]) as fixture:
        operator = fixture.members[0]
        revenue = operator.grain(Revenue, "all")
        await operator.subscribe("orders", revenue, guarantee="at_least_once")
        await operator.publisher().publish_batch("orders", [10, 2, 100], wait_for="delivered")
        [letter] = [one async for one in read_dead_letters(operator)]
        broken.clear()

        assert [await redeliver_dead_letter(operator, letter.position) for _ in range(2)] == ["", ""]
        assert await revenue.read() == 112


@pytest.mark.gate
async def test_transaction_applies_letter_older_than_dedup(monkeypatch):
    monkeypatch.setattr("dbgrains.pubsub.receiver.inbox.Inbox._runs_without_timeout", False)  # as on 0.10.0
    broken, hanging = set(range(3, 50, 2)), {1}

    class Ledger(Grain, transactional=False):
        entries = State(list[int], default=[])

        @transaction
        async def on_receive(self, entry: int) -> None:
            if entry in hanging:
                await until(lambda: cluster.pubsub.statistics().dead_lettered)
            if entry in broken | hanging:
                raise ValueError(entry)
            self.entries.value.append(entry)

        async def read(self) -> list[int]:
            return self.entries.value

    store, config = MemorySubscriberStore(), replace(QUICK, deliveries_max=1, subscriber_timeout_s=0.5)
    async with cluster_of(1, kinds=[Ledger], extensions=lambda: [Topics(store, config, keep=KEEP)]) as fixture:
        cluster = fixture.members[0]
        ledger = cluster.grain(Ledger, "main")
        await cluster.subscribe("orders", ledger, guarantee="at_least_once")
        await cluster.publisher().publish_batch("orders", list(range(50)), wait_for="delivered", timeout=30)
        broken.clear()
        hanging.clear()

        errors = [await redeliver_dead_letter(cluster, one.position) async for one in read_dead_letters(cluster)]

        assert sorted(await ledger.read()) == [0, *range(2, 50)]
        assert "Cannot tell whether" in errors[0]
        assert errors[1:] == [""] * 24
        assert [(one.message, one.outcome) async for one in read_dead_letters(cluster)] == [(1, "MAY_HAVE_RUN")]


async def test_redelivery_needs_letter_and_subscription():
    failing = ThrowingCollector(lambda _: True)
    async with members() as fixture:
        operator = fixture.members[0]
        await operator.subscribe("orders", failing, guarantee="at_least_once")
        await operator.publisher().publish("orders", 1, wait_for="delivered")
        [letter] = [one async for one in read_dead_letters(operator)]
        await operator.unsubscribe("orders", failing)

        assert "no longer subscribed" in await redeliver_dead_letter(operator, letter.position)
        for position, problem in (
            ("1-1", "no dead letter"),
            (letter.position + "0", "no dead letter"),
            ("x", "not the"),
        ):
            with pytest.raises(ConfigError, match=problem):
                await redeliver_dead_letter(operator, position)
