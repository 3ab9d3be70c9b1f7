"""Which state declarations are rejected, and where a cluster stores its state."""

from __future__ import annotations

import datetime
import logging
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from typing import Any, Generic, TypeVar

import msgspec
import pydantic
import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    ConsistentHashIdentityLookup,
    DbgrainsError,
    Grain,
    GrainError,
    InMemoryAgent,
    InMemoryProvider,
    PartitionIdentityLookup,
    RedisProvider,
    RemoteConfig,
    SingleNodeIdentityLookup,
    State,
    StateList,
    StateMap,
)
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of

T = TypeVar("T")


class Color(Enum):
    RED = "red"


class Model(pydantic.BaseModel):
    when: datetime.datetime
    price: Decimal = Decimal("1.50")


@dataclass
class Plain:
    colors: set[Color]
    model: Model


class Packed(msgspec.Struct):
    pairs: tuple[tuple[int, str], ...]


class Everything(Grain, transactional=False):
    """One state of each sort of type, one of them defined below."""

    model: State[Model | None] = State(default=None)
    plain = State(Plain)
    packed = State(Packed, default=Packed(()))
    either: State[int | str | Later] = State(default=0)
    by_id = StateMap(uuid.UUID, Plain)
    days: StateMap[datetime.date, list[str | None]] = StateMap()

    async def keep(self, plain: Plain, packed: Packed) -> None:
        await self.model.save(plain.model)
        await self.plain.save(plain)
        await self.packed.save(packed)
        await self.either.save(Later("x"))
        await self.by_id.put(uuid.UUID(int=7), plain)
        await self.days.put(datetime.date(2026, 2, 28), ["a", None])
        self.context.deactivate()

    async def is_kept(self, plain: Plain, packed: Packed) -> list[str]:
        """The names of those that are not what was saved."""
        found = {
            "model": self.model.value == plain.model,
            "plain": self.plain.value == plain,
            "packed": self.packed.value == packed,
            "either": self.either.value == Later("x"),
            "by_id": [one async for one in self.by_id.items()] == [(uuid.UUID(int=7), plain)],
            "days": await self.days.get(datetime.date(2026, 2, 28)) == ["a", None],
        }
        return [name for name, is_same in found.items() if not is_same]

    async def replace(self) -> None:
        self.plain = 5  # type: ignore[assignment]


@dataclass
class Later:
    text: str


def alone(*kinds: Any, provider: Any = None) -> Cluster:
    return Cluster(name="shop", lookup=SingleNodeIdentityLookup(), provider=provider, kinds=kinds)


async def test_values_round_trip():
    model = Model(when=datetime.datetime(2026, 3, 29, 2, tzinfo=datetime.UTC))
    plain, packed = Plain({Color.RED}, model), Packed(((1, "a"), (2, "b")))
    async with alone(Everything) as cluster:
        grain = cluster.grain(Everything, "x")
        await grain.keep(plain, packed)

        assert await grain.is_kept(plain, packed) == []


async def test_field_cannot_be_reassigned():
    async with alone(Everything) as cluster:
        with pytest.raises(GrainError, match=r"write `self.plain.value = ...`"):
            await cluster.grain(Everything, "x").replace()


def test_direct_instantiation_gives_hint():
    with pytest.raises(AttributeError, match=r"Call grains through cluster\.grain"):
        _ = Counter().count


def test_invalid_declaration_is_rejected():
    def of(**states: Any) -> Callable[[], object]:
        return lambda: type("Cart", (Grain,), {"__module__": __name__, **states}, transactional=False)

    for make, why in [
        (of(items=State(object())), "cannot be stored"),  # type: ignore[call-overload]
        (of(items=State(Callable[[], int])), "cannot be stored"),  # type: ignore[call-overload]
        (of(items=State(int, default="x")), "must be int"),  # type: ignore[arg-type]
        (of(items=State(), __annotations__={"items": State[int]}), "must be int, got None"),
        (of(items=State()), "its type is missing"),  # type: ignore[call-overload]
        (of(items=StateMap(float, int)), "its keys are the class float"),
        (of(a=State(int, name="x"), b=StateMap(str, int, name="x")), "stored under the same name as"),
        (of(items=State(int, name="a:b")), "its name is 'a:b'"),
        (of(items=StateMap(str, int, name="")), "its name is ''"),
    ]:
        with pytest.raises(ConfigError, match=why) as refused:
            make()
        assert "Cart." in str(refused.value)


def test_conflicting_arguments_are_rejected():
    for make, why in [
        (lambda: State(int, default=1, default_factory=int), "both"),
        (lambda: State(int, default_factory=5), "default_factory is 5"),
        (lambda: State(int, version=1, upgrade={1: int}), "the current one"),
        (lambda: State(int, upgrade={"1": int}), "version '1'"),
        (lambda: StateList(str, maxlen=0), "maxlen: got 0"),
        (lambda: StateMap(str), "got one type"),
    ]:
        with pytest.raises(ConfigError, match=why):
            make()  # type: ignore[no-untyped-call]


class Counter(Grain, transactional=False):
    count = State(int, default=0)

    async def increment(self) -> int:
        await self.count.save(self.count.value + 1)
        return self.count.value


class UnnamedCounter(Grain, kind="counter", transactional=False):
    state = State(int, default=0, name="")

    async def increment(self) -> int:
        await self.state.save(self.state.value + 1)
        return self.state.value


class CounterWithMore(Grain, kind="counter", transactional=False):
    """A later version of the class, with another state above."""

    other = State(int, default=100)
    count = State(int, default=0)

    async def increment(self) -> int:
        await self.count.save(self.count.value + 1)
        return self.count.value


async def test_old_and_new_class_share_value():
    agent = InMemoryAgent()
    results = []
    for cls in (UnnamedCounter, Counter, UnnamedCounter, Counter, CounterWithMore):
        async with alone(cls, provider=InMemoryProvider(agent)) as cluster:
            results.append(await cluster.grain(cls, "x").increment())

    assert results == [1, 2, 3, 4, 5]


async def test_unclaimed_stored_value_raises():
    agent = InMemoryAgent()
    async with alone(UnnamedCounter, provider=InMemoryProvider(agent)) as cluster:
        await cluster.grain(UnnamedCounter, "x").increment()

    async with alone(CounterWithMore, provider=InMemoryProvider(agent)) as cluster:
        with pytest.raises(Exception, match=r"Specify which one does: `other = State\(..., name=''\)`"):
            await cluster.grain(CounterWithMore, "x").increment()


async def test_memory_storage_is_logged_once(caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.INFO):
        async with alone(Counter, Everything):
            pass

    assert sum("memory of this process" in record.getMessage() for record in caplog.records) == 1


@pytest.mark.parametrize("lookup", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
async def test_multiple_processes_need_database(lookup: Callable[[], Any]):
    cluster = Cluster(
        name="shop",
        lookup=lookup(),
        provider=RedisProvider("redis://localhost:1"),
        kinds=[Counter],
        remote=RemoteConfig.bind_to_localhost(),
    )

    with pytest.raises(ConfigError, match="has no database for grain state"):
        await cluster.start_member()


@pytest.mark.parametrize("lookup", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
async def test_in_process_members_share_state(lookup: Callable[[], Any]):
    async with cluster_of(2, kinds=[Counter], site=MemorySite(lookup=lookup)) as cluster:
        names = [f"c{number}" for number in range(8)]
        for name in names:
            await cluster.members[0].grain(Counter, name).increment()
        await cluster.leave(cluster.members[1])

        assert [await cluster.members[0].grain(Counter, name).increment() for name in names] == [2] * 8


class Prices(Grain, transactional=False):
    prices = StateMap(str, int)

    async def set(self, sku: str, price: int) -> None:
        await self.prices.put(sku, price)

    async def price(self, sku: str) -> int | None:
        return await self.prices.get(sku)


class PricesInCents(Prices, kind="prices"):
    prices = StateMap(str, int, upgrade=lambda euros: euros * 100)


async def test_older_class_preserves_newer_entries():
    agent = InMemoryAgent()
    async with alone(Prices, provider=InMemoryProvider(agent)) as cluster:
        await cluster.grain(Prices, "x").set("tea", 2)
    async with alone(PricesInCents, provider=InMemoryProvider(agent)) as cluster:
        await cluster.grain(PricesInCents, "x").set("milk", 150)

    async with alone(Prices, provider=InMemoryProvider(agent)) as cluster:
        with pytest.raises(DbgrainsError, match=r"version 2 .* is stored, and this member knows versions up to 1"):
            await cluster.grain(Prices, "x", timeout=0.5).set("milk", 3)

    async with alone(PricesInCents, provider=InMemoryProvider(agent)) as cluster:
        prices = cluster.grain(PricesInCents, "x")
        assert [await prices.price(sku) for sku in ("tea", "milk")] == [200, 150]


class Store(Grain, Generic[T], transactional=False):
    """Keeps items of a type that its subclasses name."""

    newest = State(T | None)
    items = StateMap(str, T)
    last: StateList[T] = StateList(maxlen=3)

    async def add(self, item: T) -> None:
        await self.newest.save(item)
        await self.items.put("a", item)
        await self.last.append(item)
        self.context.deactivate()

    async def all(self) -> list[T]:
        return [self.newest.value, *self.last, *[item async for _, item in self.items.items()]]


class DayStore(Store[datetime.date]):
    pass


class PairStore(Store[tuple[int, datetime.date]]):
    pass


@pytest.mark.parametrize(
    ("cls", "item"), [(DayStore, datetime.date(2026, 5, 1)), (PairStore, (1, datetime.date(2026, 5, 1)))]
)
async def test_generic_state_uses_subclass_types(cls: type[Store[Any]], item: Any):
    async with Cluster("shop", kinds=[cls]) as cluster:
        store = cluster.grain(cls, "a")
        await store.add(item)

        assert await store.all() == [item] * 3


def test_annotation_must_match_declaration():
    with pytest.raises(ConfigError, match=r"Cart.items: its annotation is <class 'int'>; expected State\[...\]"):

        class Cart(Grain, transactional=False):
            items: int = State()


async def test_assignment_to_state_from_init_fails_the_call():
    class Wallet(Grain):
        def __init__(self) -> None:
            self.coins = State(int, default=0)

        async def fill(self) -> None:
            self.coins.value = 500

    async with Cluster("shop", kinds=[Wallet]) as cluster:
        with pytest.raises(GrainError, match="declare state in the class body, not in __init__"):
            await cluster.grain(Wallet, "a").fill()


@pytest.mark.parametrize("state", [lambda: State(int), lambda: StateMap(str, int), lambda: StateList(int, maxlen=3)])
def test_class_with_state_must_choose_how_it_is_stored(state):
    mixin = type("HasItems", (), {"items": state()})

    with pytest.raises(ConfigError, match=r"Cart declares state.*`class Cart\(Grain, transactional=True\)`"):
        type("Cart", (Grain,), {"items": state()})
    with pytest.raises(ConfigError, match="Cart declares state"):
        type("Cart", (mixin, Grain), {})


@pytest.mark.parametrize("choice", [True, False])
async def test_subclass_inherits_the_choice(choice):
    class Base(Grain, transactional=choice):
        pass

    class Logins(Base):
        failures = State(int, default=0)

        async def reject(self) -> None:
            await self.failures.save(1)
            raise GrainError("wrong password")

        async def count(self) -> int:
            return self.failures.value

    async with Cluster("shop", kinds=[Logins]) as cluster:
        with pytest.raises(GrainError):
            await cluster.grain(Logins, "ada").reject()

        assert await cluster.grain(Logins, "ada").count() == (0 if choice else 1)
