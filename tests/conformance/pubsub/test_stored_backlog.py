"""A grain gets each stored message once, on each database, after its topic has left `keep` or its record's cache."""

import asyncio
import uuid

import pytest

from dbgrains import Cluster, ConfigError, Grain, State, Topics, readonly
from tests.support.postgres_quarantine import skip_quarantine
from tests.support.waiting import until

KEEP = {"orders/*": 3600}


class Ledger(Grain, transactional=True):
    seen = State(list[int], default=[])

    def __init__(self, ready: asyncio.Event) -> None:
        self.ready = ready

    async def on_receive(self, number: int) -> None:
        if not self.ready.is_set():
            raise RuntimeError("not yet")
        self.seen.value.append(number)

    @readonly
    async def numbers(self) -> list[int]:
        return self.seen.value


@pytest.fixture(params=["redis", "postgres"])
def database(request):
    return {request.param: request.getfixturevalue(f"{request.param}_url")}


@pytest.fixture
async def shop(database):
    """Makes the only member of one cluster."""
    name = uuid.uuid4().hex
    if "postgres" in database:
        await skip_quarantine(database["postgres"], name)

    def make(keep, *, is_ready=True):
        ready = asyncio.Event()
        if is_ready:
            ready.set()
        kinds = [Ledger.kind(lambda context: Ledger(ready))]
        return Cluster(name, kinds=kinds, extensions=[Topics(keep=keep)], **database)

    return make


async def test_backlog_is_delivered_after_topic_has_left_keep(shop):
    async with shop(KEEP, is_ready=False) as cluster:
        await cluster.subscribe("orders/eu", cluster.grain(Ledger, "one"))
        await cluster.publisher().publish_batch("orders/eu", [1, 2, 3])

    async with shop({}) as cluster:
        ledger = cluster.grain(Ledger, "one")
        await until(ledger.numbers)  # nothing else uses the topic
        await cluster.publisher().publish("orders/eu", 4, wait_for="delivered")
        assert await ledger.numbers() == [1, 2, 3, 4]

    async with shop({}) as cluster:
        await cluster.publisher().publish("orders/eu", 5, wait_for="delivered")
        assert await cluster.grain(Ledger, "one").numbers() == [1, 2, 3, 4, 5]
        with pytest.raises(ConfigError, match="is not persistent"):
            await anext(cluster.messages("orders/eu", start="first"))


async def test_archived_record_deduplicates_a_replay(shop, monkeypatch):
    monkeypatch.setattr("dbgrains.state.receipts.message_dedup.TOPICS_MAX", 2)
    for first in (0, 4):
        async with shop(KEEP) as cluster:
            ledger = cluster.grain(Ledger, "one")
            for number in range(first, first + 4):
                topic = f"orders/{number % 4}"
                await cluster.subscribe(topic, ledger, start="first")
                await cluster.publisher().publish(topic, number, wait_for="delivered")
                await cluster.unsubscribe(topic, ledger)

            assert await ledger.numbers() == list(range(first + 4))
