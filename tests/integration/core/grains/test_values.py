"""Models, constraints and references mean the same wherever a grain lives, and whoever has defined its class."""

from __future__ import annotations

import copy
import datetime
import uuid
import zoneinfo
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

import pydantic
import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    SerializationError,
    SingleNodeIdentityLookup,
    State,
    UnknownMessageTypeError,
    oneway,
)
from dbgrains.testing.cluster_fixture import cluster_of
from tests.integration.support.typed_grains import LAYOUTS, caller_in


class Change(pydantic.BaseModel):
    title: str | None = None
    opens: datetime.datetime | None = pydantic.Field(default=None, serialization_alias="opensAt")
    password: pydantic.SecretStr | None = pydantic.Field(default=None, exclude=True)


@dataclass(frozen=True)
class Line:
    sku: str
    count: pydantic.PositiveInt


@dataclass
class Shelf:
    books: list[Book] = field(default_factory=list)


class Loan(pydantic.BaseModel):
    reader: str
    books: list[Book] = []


class Book(Grain):
    """Knows other books."""

    def __init__(self) -> None:
        self.shelf = Shelf()

    async def change(self, change: Change) -> Change:
        return change

    async def order(self, lines: list[Line], count: pydantic.PositiveInt = 1) -> int:
        return sum(line.count for line in lines) * count

    async def power(self, base: int, exponent: int) -> int:
        return base**exponent

    async def large(self, number: int, at: datetime.datetime) -> tuple[int, datetime.datetime]:
        return 2 * number, at

    async def name(self) -> str:
        return self.context.identity

    async def put_beside(self, other: Book, shelf: Shelf | None = None) -> Book:
        self.shelf.books = [other, *(shelf.books if shelf else ())]
        return other

    @oneway
    async def put_later(self, other: Book, shelf: Shelf, loan: Loan) -> None:
        self.shelf.books = [other, *shelf.books, *loan.books]

    async def shelf_of(self) -> Shelf:
        return self.shelf

    async def names(self) -> list[str]:
        return [await book.name() for book in self.shelf.books]

    async def introduce(self, other: Book) -> str:
        return await other.hello(self)

    async def hello(self, other: Book) -> str:
        return f"{self.context.identity} knows {other.cluster_identity.identity}"

    async def lend(self, loan: Loan) -> Loan:
        return Loan(reader=loan.reader, books=[*loan.books, self.context.grain(Book, await loan.books[0].name())])

    async def others(self) -> AsyncIterator[Book]:
        for book in self.shelf.books:
            yield book


@pytest.fixture(params=LAYOUTS)
async def caller(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    async with caller_in(request.param, [Book]) as cluster:
        yield cluster


async def test_model_keeps_secrets_and_fields_set(caller: Cluster):
    morning = datetime.datetime(2026, 7, 2, 8, tzinfo=zoneinfo.ZoneInfo("Asia/Tokyo"))
    change = Change(opens=morning, password=pydantic.SecretStr("not this one"))

    came = await caller.grain(Book, "a").change(change)

    assert came == change
    assert came.model_fields_set == {"opens", "password"}
    assert came.opens is not None
    assert came.opens.isoformat() == "2026-07-02T08:00:00+09:00"


async def test_constraint_error_names_field(caller: Cluster):
    book = caller.grain(Book, "a")

    assert await book.order([Line("tea", 2)], 3) == 6
    with pytest.raises(SerializationError, match=r"book.order: argument 'count': Input should be greater than 0"):
        await book.order([], 0)
    with pytest.raises(SerializationError, match=r"argument 'lines' at `\[1\].count`: Input should be greater than 0"):
        await book.order([Line("tea", 1), Line("milk", -1)])


async def test_big_numbers_and_offsets_round_trip(caller: Cluster):
    morning = datetime.datetime(2026, 7, 2, 8, tzinfo=zoneinfo.ZoneInfo("Asia/Tokyo"))

    number, at = await caller.grain(Book, "a").large(2**99, morning)

    assert number == 2**100
    assert (at, at.hour) == (morning, 8)


@pytest.mark.slow
@pytest.mark.parametrize("exponent", [62, 63, 64, 65, 101])
async def test_big_number_result_round_trips(caller: Cluster, exponent: int):
    assert await caller.grain(Book, "a").power(-2, exponent) == (-2) ** exponent


async def test_references_round_trip(caller: Cluster):
    a, b, c = (caller.grain(Book, name) for name in "abc")

    assert await a.put_beside(b, Shelf([c])) == b
    assert await a.names() == ["b", "c"]
    shelf = await a.shelf_of()
    assert [await book.name() for book in shelf.books] == ["b", "c"]
    assert [await book.name() async for book in a.others()] == ["b", "c"]
    assert await a.introduce(c) == "c knows a"


async def test_one_way_call_accepts_references(caller: Cluster):
    a, b, c, d = (caller.grain(Book, name) for name in "abcd")

    await a.put_later(b, Shelf([c]), Loan(reader="Ada", books=[d]))

    assert await a.names() == ["b", "c", "d"]


async def test_models_may_hold_references(caller: Cluster):
    loan = Loan(reader="Ada", books=[caller.grain(Book, "b")])

    came = await caller.grain(Book, "a").lend(loan)

    assert [await book.name() for book in came.books] == ["b", "b"]


async def test_state_may_hold_references():
    class Reader(Grain, transactional=False):
        books = State(dict[str, Book], default={})

        async def lend(self, book: Book) -> None:
            await self.books.save({"last": book})
            self.context.deactivate()

        async def last(self) -> str:
            return await self.books.value["last"].name()

    async with Cluster(name="books", lookup=SingleNodeIdentityLookup(), kinds=[Book, Reader]) as cluster:
        reader = cluster.grain(Reader, "Ada")
        await reader.lend(cluster.grain(Book, "a"))

        assert await reader.last() == "a"


async def test_identity_as_reference_is_rejected(caller: Cluster):
    with pytest.raises(SerializationError, match=r'`cluster.grain\(...\)`, in JSON \["book", "IDENTITY"\]'):
        await caller.grain(Book, "a").put_beside("b")  # type: ignore[arg-type]


async def test_wrong_reference_kind_is_rejected(caller: Cluster):
    class Author(Grain):
        async def name(self) -> str:
            return ""

    with pytest.raises(
        SerializationError, match="Expected a reference to a grain of kind 'book', got one of kind 'aut"
    ):
        await caller.grain(Book, "a").put_beside(caller.grain(Author, "b"))  # type: ignore[arg-type]


async def test_references_compare_by_grain():
    async with Cluster(name="books", lookup=SingleNodeIdentityLookup(), kinds=[Book]) as cluster:
        a, again, b = cluster.grain(Book, "a"), cluster.grain(Book, "a", timeout=5), cluster.grain(Book, "b")

        assert a == again != b
        assert len({a, again, b}) == 2
        assert copy.deepcopy([a]) == [a]
        assert isinstance(a, Book)
        with pytest.raises(TypeError, match=r"cannot be pickled\. Keep its cluster_identity"):
            a.__reduce__()


Loan.model_rebuild()


class Counter(Grain, ABC, kind="counter"):
    @abstractmethod
    async def add(self, line: Line, by: int = 1) -> list[Line]: ...

    async def each(self, count: int) -> AsyncIterator[Line]:
        for number in range(count):
            yield Line("tea", number + 1)


class MemoryCounter(Counter, kind="counter"):
    def __init__(self) -> None:
        self.count = 0

    async def add(self, line: Line, by: int = 1) -> list[Line]:
        self.count += by
        return [Line(line.sku, self.count)]


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_callers_need_only_interface(layout: str):
    async with caller_in(layout, [MemoryCounter]) as cluster:
        counter = cluster.grain(Counter, "a")

        assert await counter.add(Line("tea", 1), by=2) == [Line("tea", 2)]
        assert await cluster.grain(MemoryCounter, "a").add(Line("tea", 1)) == [Line("tea", 3)]
        assert [line.count async for line in counter.each(2)] == [1, 2]


def defined(answer: Any, **methods: Any) -> type[Any]:
    """A class `Clock`, as a cell of a notebook would define it once more."""

    @dataclass
    class Time:
        hour: int

    class Clock(Grain):
        async def tell(self, time: Time) -> Time:
            assert type(time) is Time
            return Time(time.hour + 1)

        if answer is not None:

            async def ring(self, times: answer) -> answer:
                return times

    Clock.Time = Time  # type: ignore[attr-defined]
    return Clock


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_redefined_class_is_callable(layout: str):
    first, again, other, wrong = defined(int), defined(int), defined(None), defined(str)
    async with caller_in(layout, [first]) as cluster:
        assert await cluster.grain(first, "a").ring(5) == 5
        for cls in (again, other):
            assert await cluster.grain(cls, "a").tell(cls.Time(7)) == cls.Time(8)  # type: ignore[attr-defined]
        with pytest.raises(
            ConfigError, match=r"argument 'times' is string here and integer there.*create a new Cluster"
        ):
            cluster.grain(wrong, "a")


@pytest.mark.thorough
@pytest.mark.parametrize("layout", LAYOUTS)
async def test_error_names_newly_added_method(layout: str):
    first, edited = defined(None), defined(int)
    async with caller_in(layout, [first]) as cluster:
        with pytest.raises(UnknownMessageTypeError, match="ring"):
            await cluster.grain(edited, "a").ring(5)


async def test_method_may_share_type_name():
    class Basket(Grain):
        def __init__(self) -> None:
            self.items: Any = []

        async def list(self) -> list[str]:
            return self.items

        async def set(self, items: set[str]) -> None:
            self.items = sorted(items)

    async with Cluster(name="shop", lookup=SingleNodeIdentityLookup(), kinds=[Basket]) as cluster:
        basket = cluster.grain(Basket, "b")
        await basket.set({"milk"})
        assert await basket.list() == ["milk"]


class Notice(pydantic.BaseModel):
    """A message with most of what pydantic shows to nobody."""

    text: str = pydantic.Field(serialization_alias="Text", validation_alias="text_")
    password: pydantic.SecretStr
    key: bytes = b"k"
    cost: int = pydantic.Field(default=0, exclude=True)
    number: int = 0
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


async def test_pydantic_model_works_as_message():
    class Board(Grain):
        async def on_receive(self, message: Any) -> object:
            return message

    notice = Notice(text_="a", password=pydantic.SecretStr("b"), cost=5, number=2**70)  # type: ignore[call-arg]
    async with cluster_of(1, kinds=[Board], messages=[Notice], client=True) as fixture:
        came = await fixture.client.request("a", "board", notice)

    assert came == notice
    assert came.model_fields_set == notice.model_fields_set


async def test_registered_model_keeps_secrets():
    notice = Notice(text_="a", password=pydantic.SecretStr("b"), cost=5)  # type: ignore[call-arg]
    async with cluster_of(1) as fixture:
        remote = fixture.members[0].remote
        assert remote is not None
        remote.serializers.register(Notice, "shop.Notice")

        wire, payload = remote.serializers.encode(notice)

        assert remote.serializers.decoder(wire)(payload) == notice
