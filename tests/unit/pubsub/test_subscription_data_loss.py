"""A database loses its newest writes, as a promoted replica may, while a topic is active."""

from copy import deepcopy
from dataclasses import replace
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ClusterIdentity,
    DbgrainsError,
    Grain,
    Outcome,
    StorageUnavailableError,
    Topics,
)
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from tests.support.topics import QUICK, Number, subscribe_as_stored, user_kind
from tests.support.waiting import until

STAYS, JOINS, LEAVES = (ClusterIdentity("user", name) for name in ("stays", "joins", "leaves"))
WARNING = "restored lost subscription changes"


class StoreWithReplica(MemorySubscriberStore):
    def replicate(self):
        self._replica = deepcopy(self._lists["news"]), deepcopy(self.log._logs.get("news"))

    def fail_over(self):
        self._lists["news"], log = self._replica
        if log is not None:
            self.log._logs["news"] = log


def member(store, inbox, *, is_kept, refresh_interval_s=60.0):
    keep = {"news": timedelta(hours=1)} if is_kept else None
    topics = Topics(store, replace(QUICK, refresh_interval_s=refresh_interval_s), keep=keep)
    return Cluster("chat", kinds=[user_kind(inbox)], extensions=[topics])


async def lose_changes(cluster, store):
    await cluster.subscribe("news", STAYS, guarantee="at_most_once")
    await cluster.subscribe("news", LEAVES, guarantee="at_most_once")
    await cluster.publisher().publish("news", Number(1), wait_for="delivered")
    store.replicate()
    await subscribe_as_stored(cluster, "news", JOINS, guarantee="at_least_once")
    await cluster.subscribe("news", LEAVES, guarantee="at_least_once")
    await cluster.unsubscribe("news", LEAVES)
    store.fail_over()


@pytest.mark.parametrize("is_kept", [False, True])
async def test_stopping_topic_rewrites_changes(is_kept):
    store, inbox = StoreWithReplica(), {}
    async with member(store, {}, is_kept=is_kept) as cluster:
        await lose_changes(cluster, store)

    async with member(store, inbox, is_kept=is_kept) as cluster:
        await cluster.publisher().publish("news", Number(2), wait_for="delivered")

    assert {name: [message.value for message, _ in got] for name, got in inbox.items()} == {"stays": [2], "joins": [2]}


@pytest.mark.slow
@pytest.mark.parametrize("is_kept", [False, True])
async def test_active_topic_rewrites_and_warns(is_kept):
    store = StoreWithReplica()
    with capture_logs() as lines:
        async with member(store, {}, is_kept=is_kept, refresh_interval_s=0.05) as cluster:
            await lose_changes(cluster, store)

            await until(lambda: any(line["event"] == WARNING for line in lines))

            assert {one.subscriber for one in store._lists["news"].subscriptions.values()} == {STAYS, JOINS}
    assert [(line["added"], line["removed"]) for line in lines if line["event"] == WARNING] == [(1, 1)]


async def test_stored_changes_are_not_rewritten():
    with capture_logs() as lines:
        async with member(MemorySubscriberStore(), {}, is_kept=False) as cluster:
            await cluster.subscribe("news", JOINS, guarantee="at_most_once")
            await cluster.subscribe("news", LEAVES, guarantee="at_most_once")
            await cluster.unsubscribe("news", LEAVES)

    assert [line for line in lines if line["event"] == WARNING] == []


async def test_unconfirmed_unsubscribe_may_have_run():
    class LosesAnswer(MemorySubscriberStore):
        async def change(self, topic, epoch, added, removed):
            changed = await super().change(topic, epoch, added, removed)
            if removed:
                raise StorageUnavailableError("no answer")
            return changed

    class Reader(Grain):
        async def on_receive(self, _: str) -> None: ...

    async with Cluster("news", kinds=[Reader], extensions=[Topics(LosesAnswer())]) as cluster:
        reader = cluster.grain(Reader, "a")
        await cluster.subscribe("news", reader, guarantee="at_most_once")

        with pytest.raises(DbgrainsError) as caught:
            await cluster.unsubscribe("news", reader, timeout=0.3)

    assert caught.value.outcome is Outcome.MAY_HAVE_RUN
