"""Grains whose annotations are not strings. This module must not use `from __future__ import annotations`."""

from dataclasses import dataclass
from datetime import date
from typing import TYPE_CHECKING, Annotated, NotRequired, Self, TypedDict

import httpx
import msgspec
import pydantic
import pytest

from dbgrains import Cluster, Grain, Props, State, StateMap, transaction
from dbgrains.asgi import gateway
from dbgrains.errors import ConfigError
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.state.encoding.versioned import taken_by

if TYPE_CHECKING:
    from sqlite3 import Connection

    from dbgrains import Context

DAY = date(2030, 1, 2)


class Diary(Grain, transactional=False):
    tags: State[set[str]] = State(default=set())
    moods: StateMap[date, int | None] = StateMap()

    async def names(self) -> set[str]:
        return self.tags.value

    async def days(self, first: date | None) -> list[date]:
        return [first or self.date.value]

    @transaction
    async def set(self, tags: set[str]) -> None:
        await self.tags.save(tags)

    date = State(date, default=DAY)


async def test_class_attributes_do_not_shadow_types():
    async with Cluster("diary", kinds=[Diary]) as cluster:
        diary = cluster.grain(Diary, "ada")
        await diary.set({"tea"})

        assert await diary.names() == {"tea"}
        assert await diary.days(None) == [DAY]
    assert Diary.moods._types == (date, int | None)


async def test_annotations_see_locals_and_nested_classes():
    def grain_class(limit):
        class Limited(Grain):
            @dataclass
            class Receipt:
                count: int

            async def take(self, count: Annotated[int, msgspec.Meta(le=limit)]) -> Receipt:
                return self.Receipt(count)

        return Limited

    limited = grain_class(3)
    async with Cluster("shop", kinds=[limited]) as cluster:
        transport = httpx.ASGITransport(gateway(cluster, kinds=[limited]))
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
            assert (await client.post("/limited/a/take", json={"count": 3})).json() == {"count": 3}
            assert (await client.post("/limited/a/take", json={"count": 4})).status_code == 422


@dataclass
class Chain:
    rest: Self | None


class Options(TypedDict):
    chain: Chain
    note: NotRequired[str]


def test_self_and_optional_keys_round_trip():
    codec, value = AnnotationCodec(Options), {"chain": Chain(Chain(None))}

    assert codec.decode(codec.encode(value)) == value


async def test_forward_references_need_no_quotes():
    class Account(Grain, transactional=False):
        connection: Connection
        last: State[Payment | None] = State(default=None)

        def __init__(self, connection: Connection | None = None) -> None:
            pass

        async def on_receive(self, message: Connection) -> None:
            pass

        async def pay(self, to: Account, payment: Payment) -> list[Payment]:
            return [await to.credit(payment)]

        async def credit(self, payment: Payment) -> Payment:
            await self.last.save(payment)
            return self.last.value

    @dataclass
    class Payment:
        amount: int
        refund_of: Payment | None = None
        memo: Memo | None = None

    class Memo(pydantic.BaseModel):
        text: str

    payment = Payment(3, Payment(4), Memo(text="tea"))
    async with Cluster("bank", kinds=[Account]) as cluster:
        assert await cluster.grain(Account, "a").pay(cluster.grain(Account, "b"), payment) == [payment]


def test_actors_allow_type_checking_imports():
    class Echo:
        def __init__(self, connection: Connection | None = None) -> None:
            pass

        async def receive(self, context: Context) -> None:
            pass

    def factory(context: Context) -> Diary:
        return Diary()

    assert isinstance(Props.from_producer(Echo), Props)
    assert Diary.kind(factory).name == "diary"


def test_upgrade_needs_only_parameter_type():
    def upgrade(old: list[Old]) -> Connection: ...

    with pytest.raises(NameError, match="Old"):
        taken_by(upgrade)

    class Old: ...

    assert taken_by(upgrade) == list[Old]


def test_undefined_name_is_reported_on_use():
    class Report(Grain):
        async def run(self, connection: Connection) -> None: ...

    with pytest.raises(ConfigError, match="names 'Connection', which does not exist"):
        Cluster("reports", kinds=[Report])
