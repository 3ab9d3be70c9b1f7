"""State indexes: value ordering, search conditions, builds and validation."""

import asyncio
import datetime
import random
from collections.abc import Callable
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from typing import Any, Literal
from uuid import UUID

import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    ClusterStateError,
    ConfigError,
    Grain,
    GrainError,
    LeaseConfig,
    SingleNodeIdentityLookup,
    State,
    StateMap,
    StorageUnavailableError,
    SyncCluster,
)
from dbgrains.asgi import http_status
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.core.cluster.internals import internals
from dbgrains.interfaces.state_index import END_OF_VALUE
from dbgrains.interfaces.state_store import Write
from dbgrains.lookups.db.storage import Claimed, LeaseTerms
from dbgrains.model.identity import shard_of
from dbgrains.state.memory import MemoryStateStore
from dbgrains.state.search.find import AddToIndexes, Searches
from dbgrains.state.search.index_codec import IndexCodec
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from tests.support.waiting import until

LONG_TIMEOUTS = ClusterConfig(lease=LeaseConfig.failover())
"""For tests that hold back a reply of the storage. The default of `cluster_of` times out after 0.12 s."""


class Status(StrEnum):
    NEW = "new"
    OPEN = "open"


class Level(IntEnum):
    LOW = -1
    HIGH = 300


class Color(Enum):
    RED = "red"


def day(number: int) -> datetime.datetime:
    return datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC) + datetime.timedelta(seconds=number / 7)


VALUES: dict[Any, Callable[[random.Random], Any]] = {
    int: lambda chance: chance.randint(-1, 1) * chance.randrange(2 ** chance.choice([1, 8, 9, 63, 64, 70])),
    float: lambda chance: chance.choice([0, -0.0, 1, 1.5, -1.5, 1e300, -1e-300, float("inf"), chance.uniform(-9, 9)]),
    str: lambda chance: "".join(chance.choices("ab\x00\x01é\U0001f600", k=chance.randrange(4))),
    bytes: lambda chance: bytes(chance.choices([0, 1, 254, 255], k=chance.randrange(4))),
    bool: lambda chance: chance.random() < 0.5,
    datetime.date: lambda chance: datetime.date.fromordinal(chance.randint(1, datetime.date.max.toordinal())),
    datetime.datetime: lambda chance: day(chance.randint(-(10**10), 10**10)),
    datetime.timedelta: lambda chance: datetime.timedelta(seconds=chance.uniform(-9, 9), days=chance.randint(-1, 1)),
    UUID: lambda chance: UUID(int=chance.getrandbits(128)),
    Decimal: lambda chance: (
        Decimal(chance.choice(["0", "0E+3", "-1", "-1.5", "-150", "1.50", "1.5", "0.05", "Infinity"]))
        * chance.choice([1, 1, 10, Decimal("0.1")])
    ),
    Level: lambda chance: chance.choice(list(Level)),
    Status: lambda chance: chance.choice(list(Status)),
}


@pytest.mark.parametrize("cls", VALUES)
def test_encoding_preserves_order(cls: Any, seed: int):
    codec, chance = IndexCodec("Order.due", cls), random.Random(seed)

    for _ in range(1000):
        one, other = VALUES[cls](chance), VALUES[cls](chance)
        left, right = ((codec.encode(value) or b"") + END_OF_VALUE + b"identity" for value in (one, other))
        assert (left < right, left == right) == (one < other, one == other), (one, other)


@pytest.mark.parametrize("annotation", [Color, Literal["new", "open"], str | None, Status])
def test_enums_literals_optionals_are_ordered(annotation: Any):
    IndexCodec("Order.status", annotation)


class Order(Grain, listed=True, transactional=False):
    status = State(str, default="new", index=True)
    level = State(Level, default=Level.LOW, index=True)
    weight: State[float | None] = State(index=True)
    total = State(int, default=0)

    async def fill(self, status: str, weight: float | None) -> None:
        await self.weight.save(weight)
        await self.status.save(status)


class Cart(Grain, transactional=False):
    status = State(str, default="new", index=True)


@pytest.mark.parametrize(
    ("write", "says"),
    [
        (lambda: Order.total == 5, "Order.total: this state has no index. Declare it with"),
        (lambda: Order.status != "new", "Filter the results in the loop"),
        (lambda: Order.status == 5, "Order.status: got int; expected str"),
        (lambda: Order.weight == None, "None is not indexed"),  # noqa: E711
        (lambda: Order.weight != None, "a bound that all values meet"),  # noqa: E711
        (lambda: Order.level.startswith("a"), "needs a string state"),
        (lambda: "a" < Order.status < "b", "Two bounds are written as two arguments"),
        (lambda: (Order.status == "new") | (Order.status == "open"), "search once for each condition"),
        (lambda: (Order.status == "new") & (Order.level == Level.LOW), "conditions for two states"),
    ],
)  # fmt: skip
def test_unsupported_condition_is_rejected(write: Callable[[], Any], says: str):
    with pytest.raises(TypeError) as refused:
        write()

    assert says in str(refused.value)


@pytest.mark.parametrize(
    ("find", "says"),
    [
        (lambda cluster: cluster.find(Cart), "its grains are not listed. Write class Cart(Grain, listed=True)"),
        (lambda cluster: cluster.find(Cart, Order.status == "new"), "Order.status is not a state of this class"),
        (lambda cluster: cluster.find(Order, True), "got a value of type bool; expected a condition"),
        (lambda cluster: cluster.find(Order, Order.status == "new", Order.level == Level.LOW), "two states"),
    ],
)
def test_unsupported_search_is_rejected(find: Callable[[Cluster], Any], says: str):
    cluster = Cluster("index", lookup=SingleNodeIdentityLookup(), kinds=[Order, Cart])

    with pytest.raises(TypeError) as refused:
        find(cluster)

    assert says in str(refused.value)


@pytest.mark.parametrize("annotation", [list[str], datetime.time, int | str, Any])
def test_unordered_type_is_rejected(annotation: Any):
    with pytest.raises(ConfigError, match=r"Wrong.it: .*have no order in an index; expected one of str"):

        class Wrong(Grain, transactional=False):
            it = State(annotation, index=True)


def test_default_must_be_constant():
    with pytest.raises(ConfigError, match="expected default="):
        State(str, default_factory=str, index=True)


async def test_finds_saved_and_default_values():
    async with cluster_of(kinds=[Order, Cart]) as site:
        cluster = site.members[0]

        async def found(*conditions: Any, **options: Any) -> list[str]:
            return [order.cluster_identity.identity async for order in cluster.find(Order, *conditions, **options)]

        for number, status in enumerate(["open", "opened", "paid", "ä"]):
            await cluster.grain(Order, f"o{number}").fill(status, None if number else 2.5)

        assert await found() == ["o0", "o1", "o2", "o3"]
        assert await found(limit=3) == ["o0", "o1", "o2"]
        assert await found(Order.status == "open") == ["o0"]
        assert await found(Order.status.startswith("open")) == ["o0", "o1"]
        assert await found(Order.status > "open", Order.status <= "paid") == ["o1", "o2"]
        assert await found((Order.status > "open") & (Order.status < "paid")) == ["o1"]
        assert await found(Order.weight < 3) == ["o0"]
        assert await found(Order.level == Level.LOW, limit=2) == ["o0", "o1"]


async def test_unindexable_value_is_not_saved():
    async with cluster_of(kinds=[Order]) as site:
        order = site.members[0].grain(Order, "a")

        with pytest.raises(Exception, match="expected at most 1,024, because it has an index"):
            await order.fill("x" * 2000, 1.0)


@pytest.mark.slow
async def test_finds_grain_after_lost_first_save():
    site, lost = MemorySite(), ["the request"]

    async def lose(verb: str) -> None:
        if verb == "write" and lost:
            lost.pop()
            raise StorageUnavailableError("lost")

    async with cluster_of(1, kinds=[Parcel], site=site) as cluster:
        member = cluster.members[0]
        parcel = member.grain(Parcel, "late")
        site.database.on_request = lose
        with pytest.raises(GrainError, match="lost"):
            await parcel.weigh(5)
        await parcel.sleep()

        await parcel.weigh(7)

        assert [found async for found in member.find(Parcel)] == [parcel]


class Parcel(Grain, listed=True, transactional=False):
    grams = State(int, default=0)

    async def weigh(self, grams: int) -> None:
        await self.grams.save(grams)

    async def sleep(self) -> None:
        self.context.deactivate()


class Hall(Grain, transactional=False):
    seats = StateMap(str, str)


def test_unindexed_class_gives_hint():
    cluster = Cluster("index", lookup=SingleNodeIdentityLookup(), kinds=[Hall])

    with pytest.raises(TypeError, match=r"Hall\(Grain, listed=True\)"):
        cluster.find(Hall)


class EarlierOrder(Grain, kind="order", transactional=False):
    """The class as it was before it had an index."""

    status = State(str, default="new")

    async def fill(self, status: str, weight: float | None) -> None:
        await self.status.save(status)


async def test_unindexed_writer_prevents_search():
    async with cluster_of(1, kinds=[Order]) as site:
        cluster = site.members[0]

        async def paid() -> list[str]:
            return [one.cluster_identity.identity async for one in cluster.find(Order, Order.status == "paid")]

        await cluster.grain(Order, "a").fill("paid", 1.0)
        assert await paid() == ["a"]
        older = await site.add_member([EarlierOrder])
        await site.agreed()
        with pytest.raises(ClusterStateError, match=f"member {older.member_id} hosts them with a version") as raised:
            await paid()
        assert (raised.value.retryable, http_status(raised.value)) == (True, 503)
        names = [f"o{number}" for number in range(20)]
        for name in names:
            await older.grain(EarlierOrder, name).fill("paid", 1.0)
        assert older.activation_count > 0
        await site.leave(older)
        await site.agreed()

        assert await paid() == ["a", *sorted(names)]


@pytest.mark.gate
async def test_build_includes_crashed_member_writes():
    site, began, has_left = MemorySite(), asyncio.Event(), asyncio.Event()

    async def wait(verb: str) -> None:
        if verb in ("not_indexed", "complete"):
            began.set()
            await has_left.wait()

    async with cluster_of(1, kinds=[Order], site=site, config=LONG_TIMEOUTS) as members:
        cluster, lost = members.members[0], MemoryIdentityStorage(site.database)
        await cluster.grain(Order, "a").fill("open", 1.0)
        lease = cluster.config.lease
        await lost.start(
            cluster.name, LeaseTerms(lease.ttl_s, lease.gap_s, lease.quarantine_s), operation_timeout_s=5.0
        )
        shard = shard_of("order/late", lost.shards)
        joined = await lost.join(shard, "lost", "nonce", "lost:1", 0)
        [claimed] = await lost.claim(shard, "lost", "nonce", [("order/late", 1)], generation=joined.generation)
        assert isinstance(claimed, Claimed)
        site.database.on_reply = wait

        progress = await Searches(cluster).add_to_indexes(AddToIndexes("order"))
        await began.wait()
        assert progress.is_running
        await lost.write(shard, "order/late", "lost", claimed.token, 0, Write({"total": b"\x05"}))
        await lost.leave(shard, "lost", "nonce")
        has_left.set()
        await until(lambda: not progress.is_running)

        assert progress.problem == ""
        assert [order async for order in cluster.find(Order, Order.status == "new")] == [cluster.grain(Order, "late")]


async def test_unindexed_joiner_leaves_build_incomplete():
    site, began, has_joined = MemorySite(), asyncio.Event(), asyncio.Event()

    async def wait(verb: str) -> None:
        if verb == "not_indexed":
            began.set()
            await has_joined.wait()

    async with cluster_of(1, kinds=[Order], site=site, config=LONG_TIMEOUTS) as members:
        cluster = members.members[0]
        await cluster.grain(Order, "a").fill("open", 1.0)
        site.database.on_reply = wait

        progress = await Searches(cluster).add_to_indexes(AddToIndexes("order"))
        await began.wait()
        older = await members.add_member([EarlierOrder])
        await members.agreed()
        has_joined.set()
        await until(lambda: not progress.is_running)

        assert (
            f"member {older.member_id} hosts them with a version that doesn't maintain this index" in progress.problem
        )


async def test_concurrent_searches_share_scan():
    site, looks = MemorySite(), list[str]()

    async def note(verb: str) -> None:
        if verb == "not_indexed":
            looks.append(verb)

    async with cluster_of(1, kinds=[Order], site=site) as members:
        cluster = members.members[0]
        await cluster.grain(Order, "a").fill("open", 1.0)
        site.database.on_request = note

        async def search() -> list[Any]:
            return [order async for order in cluster.find(Order)]

        found = await asyncio.gather(*(search() for _ in range(10)))

        assert (found, len(looks)) == ([[cluster.grain(Order, "a")]] * 10, 1)


async def test_unexpected_error_leaves_build_incomplete(monkeypatch: pytest.MonkeyPatch):
    async def fail(*_: object) -> bool:
        raise OSError("no such disk")

    async with Cluster("orders", lookup=SingleNodeIdentityLookup(), kinds=[EarlierOrder]) as cluster:
        await cluster.grain(EarlierOrder, "a").fill("paid", None)
        store = internals(cluster).own_states
    monkeypatch.setattr(MemoryStateStore, "add_to_indexes", fail)
    later = Cluster("orders", lookup=SingleNodeIdentityLookup(), kinds=[Order])
    internals(later).own_states = store
    async with later:
        progress = await Searches(later).add_to_indexes(AddToIndexes("order"))
        await until(lambda: not progress.is_running)

        assert "no such disk" in progress.problem


async def test_clients_can_search():
    async with cluster_of(kinds=[Order], client=True) as site:
        for name in ("a", "b", "c"):
            await site.client.grain(Order, name).fill("open", 1.0)

        found = [order async for order in site.client.find(Order, Order.status == "open", limit=2)]

        assert found == [site.client.grain(Order, "a"), site.client.grain(Order, "b")]


def test_sync_client_iterates_results():
    with SyncCluster("index", kinds=[Order], lookup=SingleNodeIdentityLookup()) as cluster:
        cluster.grain(Order, "a").fill("open", None)

        assert list(cluster.find(Order, Order.status == "open")) == [cluster.grain(Order, "a")]


@pytest.mark.parametrize("cls", [datetime.datetime, datetime.date, datetime.timedelta])
def test_bad_time_format_gives_example(cls: type):
    codec = IndexCodec("Order.due", cls)

    with pytest.raises(TypeError, match=f"Order.due: got 'monday': expected a {cls.__name__}, such as ") as refused:
        codec.typed("monday")

    assert codec.encode(codec.typed(str(refused.value).rpartition(" ")[2]))


@pytest.mark.parametrize(("number", "stored"), [(0, "80"), (5, "8105"), (258, "820102"), (-5, "7efa")])
def test_number_encoding_is_stable(number, stored):
    """If the encoding changed, searches would miss the grains that an earlier release has indexed."""
    assert IndexCodec("Order.total", int).encode(number) == bytes.fromhex(stored)


def test_naive_datetime_is_rejected():
    class Invoice(Grain, transactional=False):
        due: State[datetime.datetime | None] = State(index=True)

    with pytest.raises(ValueError, match=r"Invoice.due: .* cannot be indexed: it has no time zone"):
        _ = Invoice.due < day(0).replace(tzinfo=None)


async def test_build_skips_unindexable_value():
    old, new = Cluster("orders", kinds=[EarlierOrder]), Cluster("orders", kinds=[Order])
    old.states = new.states = MemoryStateStore()
    async with old:
        await old.grain(EarlierOrder, "long").fill("x" * 2000, None)
        await old.grain(EarlierOrder, "short").fill("x", None)

    async with new:
        assert [one async for one in new.find(Order, Order.status.startswith("x"))] == [new.grain(Order, "short")]
        assert await new.find(Order).count() == 2


async def test_build_needs_an_index():
    async with Cluster("halls", kinds=[Hall]) as cluster:
        with pytest.raises(ClusterStateError, match="has neither listed=True nor index=True"):
            await Searches(cluster).add_to_indexes(AddToIndexes("hall"))


async def test_newer_client_cannot_search_missing_index():
    async with cluster_of(1, kinds=[EarlierOrder], client=True) as site:
        with pytest.raises(ClusterStateError, match="has a version of their class without this index"):
            await site.client.find(Order, Order.status == "paid").count()
