"""Random searches of a StateIndex, compared with `sorted` and `filter`: in memory, Redis and PostgreSQL."""

import asyncio
import operator
import random
import uuid
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal

import pytest

from dbgrains import Cluster, ClusterConfig, ClusterStateError, Grain, LeaseConfig, RemoteConfig, State, StateIndex
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(120)

NOON = datetime(2030, 5, 1, 12, tzinfo=UTC)

CHOICES = {
    "tenant": [None, "", "a", "a\x00", "a\x00\x01", "a\x00\x01\x02", "a\x01", "ab", "é", "\U0010ffff"],
    "rank": [None, -256, -255, -1, 0, 1, 255, 256, 2**70],
    "price": [None, *map(Decimal, ["-10", "-1.5", "-1.25", "-1.2", "0", "0.1", "1", "1.0", "10"])],
    "due": [None, NOON, NOON.astimezone(timezone(timedelta(hours=9))), NOON + timedelta(microseconds=1)],
}
"""In the order of the index. Few values, so that many grains share their first fields."""

OPERATORS = {"lt": operator.lt, "lte": operator.le, "gt": operator.gt, "gte": operator.ge, "startswith": str.startswith}


@dataclass
class Row:
    tenant: str | None
    rank: int | None
    price: Decimal | None
    due: datetime | None
    text: str = ""


class Item(Grain, transactional=True):
    data = State(Row)
    index = StateIndex(data, *CHOICES)

    async def put(self, row: Row | None) -> None:
        self.data.value = row

    async def set_rank(self, rank: int | None) -> None:
        if self.data.value is not None:
            self.data.value.rank = rank

    async def delete(self) -> None:
        await self.forget()


def order_of(item):
    identity, row = item
    return [(True, 0) if (value := getattr(row, name)) is None else (False, value) for name in CHOICES], identity


async def change_some(cluster, rng, rows):
    async def change(identity, action, row):
        grain = cluster.grain(Item, identity, timeout=60)
        if action == "put":
            await grain.put(rows.setdefault(identity, row))
        elif action == "mutate" and identity in rows:
            rows[identity] = replace(rows[identity], rank=row.rank)
            await grain.set_rank(row.rank)
        elif action != "mutate":
            rows.pop(identity, None)
            await (grain.delete() if action == "delete" else grain.put(None))

    actions = rng.choices(["put", "mutate", "delete", "unset"], [12, 4, 1, 1], k=120)
    new_rows = [Row(*(rng.choice(values[: rng.choice([3, 99])]) for values in CHOICES.values())) for _ in actions]
    await asyncio.gather(*map(change, (f"{number:03}" for number in range(120)), actions, new_rows))


def random_search(rng, rows):
    """Keyword arguments for `where`, and the rows that they select."""
    sample, count = rng.choice(list(rows.values())), rng.randrange(len(CHOICES) + 1)
    equal = {name: getattr(sample, name) for name in list(CHOICES)[:count]}
    name = [*CHOICES, None][count]
    suffixes = rng.sample([one for one in OPERATORS if name == "tenant" or one != "startswith"], rng.randrange(3))
    bounds = {suffix: rng.choice(CHOICES[name][1:]) for suffix in suffixes} if name else {}

    def matches(item):
        value = getattr(item[1], name) if bounds else 0
        is_in_range = value is not None and all(OPERATORS[suffix](value, bound) for suffix, bound in bounds.items())
        return is_in_range and all(getattr(item[1], name) == value for name, value in equal.items())

    conditions = equal | {f"{name}__{suffix}": bound for suffix, bound in bounds.items()}
    return conditions, sorted(filter(matches, rows.items()), key=order_of)


async def is_built(cluster):
    with suppress(ClusterStateError):
        return await cluster.find(Item, Item.index.where()).count() >= 0
    return False


async def compare(seed, **database):
    rng, rows = random.Random(seed), {}
    if database:
        database |= {"config": replace(ClusterConfig.for_tests(), lease=LeaseConfig())}
    async with Cluster(f"c{uuid.uuid4().hex[:12]}", kinds=[Item], **database) as cluster:
        for _ in range(2):
            await change_some(cluster, rng, rows)
            await until(lambda: is_built(cluster), timeout=60)
            for _ in range(25):
                (conditions, expected), descending = random_search(rng, rows), rng.random() < 0.5
                search = cluster.find(Item, Item.index.where(**conditions), descending=descending)
                found, after, size = [], "", rng.choice([7, 30, 1000])
                while after is not None:
                    page = await search.page(size, after=after, values=Item.data)
                    found += zip([one.cluster_identity.identity for one in page.items], page.values, strict=True)
                    after = page.next

                assert found == (expected[::-1] if descending else expected), conditions
                assert await search.count() == len(expected), conditions


async def test_in_memory(seed):
    await compare(seed)


@pytest.mark.slow
async def test_in_redis(seed, valkey):
    await compare(seed, redis=valkey.url)


@pytest.mark.thorough
async def test_in_redis_cluster(seed, cluster_servers):
    await compare(seed, redis=cluster_servers.url)


@pytest.mark.thorough
async def test_in_postgresql(seed, postgres):
    await compare(seed, postgres=postgres.dsn)


@pytest.mark.slow
async def test_client_reads_a_page_that_exceeds_one_message_and_activates_nothing(valkey):
    name, rows = f"c{uuid.uuid4().hex[:12]}", [Row("a", rank, None, None, "x" * 300_000) for rank in range(30)]
    options = {"redis": valkey.url, "remote": RemoteConfig.bind_to_localhost()}
    async with Cluster(name, kinds=[Item], **options) as member:
        for row in rows:
            await member.grain(Item, str(row.rank), timeout=60).put(row)

    async with Cluster(name, kinds=[Item], **options) as member, Cluster(name, client=True, **options) as client:
        await until(lambda: client.members, timeout=60)
        await until(lambda: is_built(client), timeout=60)

        page = await client.find(Item, Item.index.where(tenant="a")).page(50, values=Item.data)

        assert page.values == rows
        assert not [one for one in member.activations() if one.kind == "item"]
