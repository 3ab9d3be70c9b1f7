"""Conformance suite for `SubscriberStore`. Subclass `SubscriberStoreSuite`, and provide the `make_store` fixture.

`make_store()` returns an unstarted store. Within a test, all stores share the same data.
"""

import asyncio
import uuid
from collections.abc import Callable

import pytest

from dbgrains.actor.pid import PID
from dbgrains.model.identity import ClusterIdentity
from dbgrains.pubsub.message_log import Changed
from dbgrains.pubsub.subscriber_store import SubscriberStore
from dbgrains.pubsub.subscription import AT_LEAST_ONCE, TopicSubscription

MakeStore = Callable[[], SubscriberStore]

GRAIN = TopicSubscription(ClusterIdentity("user", "42"))
ACTOR = TopicSubscription(PID("10.0.0.1:4000", "$7", "a.01J"), AT_LEAST_ONCE)
CLIENT = TopicSubscription(PID("client:c.01J", "listener", "c.01J"))
ODD = TopicSubscription(ClusterIdentity("kind/with|:@", "{an} identity %2F|\u00e9\u4e16"))


@pytest.mark.asyncio  # works with any `asyncio_mode`
class SubscriberStoreSuite:
    """The tests that every `SubscriberStore` must pass."""

    @pytest.fixture
    def cluster(self) -> str:
        """Provide a unique cluster name."""
        return f"conformance-{uuid.uuid4().hex[:12]}"

    async def test_a_new_topic_has_nobody_and_some_epoch(self, make_store: MakeStore, cluster: str) -> None:
        async with _Started(make_store, cluster) as store:
            opened = await store.open("new")

            assert opened.epoch > 0
            assert opened.subscriptions == ()
            assert opened.sequence == 0

    async def test_who_was_added_is_there_when_the_topic_is_opened_again(
        self, make_store: MakeStore, cluster: str
    ) -> None:
        async with _Started(make_store, cluster) as store:
            first = await store.open("topic")
            assert await store.change("topic", first.epoch, [GRAIN, ACTOR], []) is Changed.DONE
            assert await store.change("topic", first.epoch, [CLIENT, ODD], []) is Changed.DONE

            second = await store.open("topic")

            assert set(second.subscriptions) == {GRAIN, ACTOR, CLIENT, ODD}
            assert second.epoch > first.epoch

    async def test_who_was_added_is_there_for_another_store_object(self, make_store: MakeStore, cluster: str) -> None:
        async with _Started(make_store, cluster) as store:
            opened = await store.open("topic")
            await store.change("topic", opened.epoch, [GRAIN], [])

        async with _Started(make_store, cluster) as other:
            assert (await other.open("topic")).subscriptions == (GRAIN,)

    async def test_adding_somebody_twice_is_once_and_the_later_guarantee_counts(
        self, make_store: MakeStore, cluster: str
    ) -> None:
        async with _Started(make_store, cluster) as store:
            opened = await store.open("topic")
            await store.change("topic", opened.epoch, [GRAIN], [])
            await store.change("topic", opened.epoch, [TopicSubscription(GRAIN.subscriber, AT_LEAST_ONCE)], [])

            assert (await store.open("topic")).subscriptions == (TopicSubscription(GRAIN.subscriber, AT_LEAST_ONCE),)

    async def test_removing_takes_one_and_leaves_the_others(self, make_store: MakeStore, cluster: str) -> None:
        async with _Started(make_store, cluster) as store:
            opened = await store.open("topic")
            await store.change("topic", opened.epoch, [GRAIN, ACTOR, CLIENT], [])

            assert await store.change("topic", opened.epoch, [], [ACTOR]) is Changed.DONE

            assert set((await store.open("topic")).subscriptions) == {GRAIN, CLIENT}

    async def test_removing_a_stranger_is_no_error(self, make_store: MakeStore, cluster: str) -> None:
        async with _Started(make_store, cluster) as store:
            opened = await store.open("topic")

            assert await store.change("topic", opened.epoch, [], [GRAIN]) is Changed.DONE

    async def test_one_change_adds_and_removes(self, make_store: MakeStore, cluster: str) -> None:
        async with _Started(make_store, cluster) as store:
            opened = await store.open("topic")
            await store.change("topic", opened.epoch, [GRAIN], [])

            await store.change("topic", opened.epoch, [ACTOR], [GRAIN])

            assert (await store.open("topic")).subscriptions == (ACTOR,)

    async def test_who_is_missing_is_told_without_taking_the_list_over(
        self, make_store: MakeStore, cluster: str
    ) -> None:
        async with _Started(make_store, cluster) as store:
            assert list(await store.find_missing("topic", [GRAIN, ACTOR])) == [0, 1]
            opened = await store.open("topic")
            await store.change("topic", opened.epoch, [CLIENT, ACTOR], [])

            other_guarantee = TopicSubscription(CLIENT.subscriber, AT_LEAST_ONCE)
            assert list(await store.find_missing("topic", [CLIENT, GRAIN, ACTOR, ODD])) == [1, 3]
            assert list(await store.find_missing("topic", [other_guarantee])) == [0]
            assert list(await store.find_missing("topic", [])) == []
            assert await store.change("topic", opened.epoch, [], []) is Changed.DONE

    async def test_topics_do_not_mix(self, make_store: MakeStore, cluster: str) -> None:
        async with _Started(make_store, cluster) as store:
            one, other = await store.open("topic"), await store.open("topic/2")
            await store.change("topic", one.epoch, [GRAIN], [])

            await store.change("topic/2", other.epoch, [ACTOR], [])

            assert (await store.open("topic")).subscriptions == (GRAIN,)
            assert (await store.open("topic/2")).subscriptions == (ACTOR,)

    async def test_a_topic_that_was_opened_again_refuses_the_older_epoch(
        self, make_store: MakeStore, cluster: str
    ) -> None:
        async with _Started(make_store, cluster) as store:
            old = await store.open("topic")
            await store.change("topic", old.epoch, [GRAIN], [])
            new = await store.open("topic")

            assert await store.change("topic", old.epoch, [ACTOR], [GRAIN]) is Changed.FENCED
            assert await store.change("topic", old.epoch, [], []) is Changed.FENCED
            assert await store.restore("topic", old.epoch, [ACTOR]) is Changed.FENCED
            await store.close("topic", old.epoch, 99)

            assert await store.change("topic", new.epoch, [], []) is Changed.DONE
            again = await store.open("topic")
            assert (again.subscriptions, again.sequence) == ((GRAIN,), 0)

    async def test_an_end_in_good_order_leaves_its_number_once(self, make_store: MakeStore, cluster: str) -> None:
        async with _Started(make_store, cluster) as store:
            first = await store.open("topic")
            await store.change("topic", first.epoch, [GRAIN], [])
            await store.close("topic", first.epoch, 17)

            second = await store.open("topic")
            third = await store.open("topic")

            assert (second.sequence, third.sequence) == (17, 0)

    async def test_a_topic_that_ended_without_subscribers_begins_with_a_larger_epoch(
        self, make_store: MakeStore, cluster: str
    ) -> None:
        async with _Started(make_store, cluster) as store:
            first = await store.open("topic")
            await store.change("topic", first.epoch, [GRAIN], [])
            await store.change("topic", first.epoch, [], [GRAIN])

            await store.close("topic", first.epoch, 17)

            second = await store.open("topic")
            assert second.epoch > first.epoch
            assert second.subscriptions == ()

    async def test_an_unknown_list_is_lost_and_can_be_restored(self, make_store: MakeStore, cluster: str) -> None:
        async with _Started(make_store, cluster) as store:
            assert await store.change("never opened", 5, [GRAIN], []) is Changed.LOST

            assert await store.restore("never opened", 5, [GRAIN, ACTOR]) is Changed.DONE

            assert await store.change("never opened", 5, [], []) is Changed.DONE
            opened = await store.open("never opened")
            assert set(opened.subscriptions) == {GRAIN, ACTOR}
            assert opened.epoch > 5

    async def test_a_restore_that_broke_off_somewhere_never_passes_for_a_whole_list(
        self, make_store: MakeStore, cluster: str
    ) -> None:
        """Cancel `restore` after 1, 2, 4, ... event-loop iterations. The list must be complete, or reported as LOST."""
        many = [TopicSubscription(ClusterIdentity("user", str(number))) for number in range(2500)]
        async with _Started(make_store, cluster) as store:
            steps, is_whole = 1, False
            while not is_whole:
                topic = f"broke off after {steps}"
                restoring = asyncio.ensure_future(store.restore(topic, 5, many))
                for _ in range(steps):
                    await asyncio.sleep(0)
                restoring.cancel()
                await asyncio.wait((restoring,))

                # An empty change only checks whether the list is valid.
                if await store.change(topic, 5, [], []) is Changed.LOST:
                    assert await store.restore(topic, 5, many) is Changed.DONE

                is_whole = not restoring.cancelled()
                assert set((await store.open(topic)).subscriptions) == set(many)
                steps *= 2

    async def test_thousands_of_subscribers_fit(self, make_store: MakeStore, cluster: str) -> None:
        many = [TopicSubscription(ClusterIdentity("user", str(number))) for number in range(2500)]
        async with _Started(make_store, cluster) as store:
            opened = await store.open("topic")

            await store.change("topic", opened.epoch, many, [])
            assert list(await store.find_missing("topic", [*many, ACTOR])) == [len(many)]
            assert set((await store.open("topic")).subscriptions) == set(many)

    async def test_a_store_that_was_stopped_can_be_started_again(self, make_store: MakeStore, cluster: str) -> None:
        store = make_store()
        await store.start(cluster)
        await store.stop()
        await store.start(cluster)
        await store.stop()


class _Started:
    """Context manager that starts and stops a store."""

    def __init__(self, make_store: MakeStore, cluster: str) -> None:
        self._store = make_store()
        self._cluster = cluster

    async def __aenter__(self) -> SubscriberStore:
        await self._store.start(self._cluster)
        return self._store

    async def __aexit__(self, *_: object) -> None:
        await self._store.stop()
