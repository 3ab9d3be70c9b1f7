"""A union in a pydantic model deserializes to the class that was sent, or is rejected."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, TypeVar

import pytest
from pydantic import BaseModel, Field, create_model, model_validator

from dbgrains import Cluster, Grain, State
from dbgrains.errors import DbgrainsError, SerializationError
from tests.support.serialization import count_calls, model_as_json, model_from_json

T = TypeVar("T")


class Deposit(BaseModel, frozen=True):
    amount: int


class Withdrawal(BaseModel, frozen=True):
    amount: int


class Gift(Deposit, frozen=True):
    note: str = ""


class Fee(BaseModel):
    kind: Literal["fee"] = "fee"
    amount: int


class Interest(BaseModel):
    kind: Literal["interest"] = "interest"
    amount: int


@dataclass
class Start:
    at: int


@dataclass
class Stop:
    at: int


@dataclass
class Step:
    what: Start | Stop


class Box(BaseModel, Generic[T]):
    content: T


class Booking(BaseModel):
    change: Deposit | Withdrawal


class Text(BaseModel):
    text: str


class Link(BaseModel):
    url: str


class Caption(Text):
    url: str


class OpenText(BaseModel, extra="allow"):
    text: str


class RenamedLink(BaseModel):
    url: str = Field(alias="text")


class GreedyLink(Link):
    @model_validator(mode="before")
    @classmethod
    def take_text(cls, data):
        return {"url": data["text"]} if isinstance(data, dict) and "text" in data else data


class Both(BaseModel):
    op: Literal["and"] = "and"
    rest: Both | Either | Text | Decimal


class Either(BaseModel):
    op: Literal["or"] = "or"
    rest: list[Both | Either | Text] | int


def model_with(annotation, value):
    return create_model("Outer", field=(annotation, ...))(field=value)


async def echoed(model):
    async def echo(self, value):
        return value

    echo.__annotations__ = {"value": type(model), "return": type(model)}
    grain = type("Echo", (Grain,), {"echo": echo})
    async with Cluster("unions", kinds=[grain]) as cluster:
        return await cluster.grain(grain, "a").echo(model)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Deposit | Withdrawal, Withdrawal(amount=5)),
        (list[Deposit | Withdrawal], [Deposit(amount=1), Withdrawal(amount=5)]),
        (dict[str, Deposit | Withdrawal], {"a": Withdrawal(amount=5)}),
        (frozenset[Deposit | Withdrawal], frozenset({Withdrawal(amount=5)})),
        (list[Deposit] | list[Withdrawal], [Withdrawal(amount=5)]),
        (Start | Stop, Stop(1)),
        (Step, Step(Stop(1))),
        (Booking, Booking(change=Withdrawal(amount=5))),
        (Booking | Text, Booking(change=Withdrawal(amount=5))),
        (Link | Text, Caption(text="a", url="b")),
        (list[Link | Text] | str, [Text(text="a"), Caption(text="a", url="b")]),
        (RenamedLink | Text, Text(text="a")),
        (GreedyLink | Text, Text(text="a")),
        (Annotated[Link | OpenText, Field(union_mode="left_to_right")], OpenText(text="a", url="b")),
    ],
)
async def test_ambiguous_value_is_rejected(annotation, value):
    model = model_with(annotation, value)

    with pytest.raises(SerializationError, match="would be read as a"):
        await echoed(model)
    with pytest.raises(TypeError, match="would be read as a"):
        model_as_json(model)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Deposit | Withdrawal, Deposit(amount=5)),
        (Deposit | Gift, Gift(amount=5)),
        (Fee | Interest, Interest(amount=5)),
        (Fee | Deposit | None, None),
        (Start | Deposit, Deposit(amount=5)),
        (Box[int] | Start, Box[int](content=1)),
    ],
)
async def test_distinguishable_value_round_trips(annotation, value):
    model = model_with(annotation, value)

    assert await echoed(model) == model


def test_tree_costs_the_same_per_node_at_any_depth():
    def chain(depth):
        return Both(rest=Either(rest=[chain(depth - 1)])) if depth else Text(text="a")

    def calls_to_send(depth):
        tree = chain(depth)
        assert model_from_json(Both, model_as_json(tree)) == tree
        return count_calls(lambda: model_as_json(tree))

    assert calls_to_send(30) < 11 * calls_to_send(3)


async def test_ambiguous_state_is_not_saved():
    class Account(Grain, transactional=False):
        last = State(Booking, default=None)

        async def withdraw(self) -> None:
            await self.last.save(Booking(change=Withdrawal(amount=5)))

    async with Cluster("unions", kinds=[Account]) as cluster:
        with pytest.raises(DbgrainsError, match="Withdrawal in this Booking would be read as a Deposit"):
            await cluster.grain(Account, "a").withdraw()


async def test_model_under_any_becomes_dict():
    class Statement(BaseModel):
        last: Fee | Interest
        details: dict[str, Any]

    arrived = await echoed(Statement(last=Interest(amount=1), details={"replaces": Fee(amount=5)}))

    assert arrived == Statement(last=Interest(amount=1), details={"replaces": {"kind": "fee", "amount": 5}})


async def test_left_to_right_union_keeps_model():
    class Due(BaseModel):
        day: date

    class Reminder(BaseModel):
        about: Due | dict[str, Any] = Field(union_mode="left_to_right")

    reminder = Reminder(about=Due(day=date(2026, 1, 2)))

    assert await echoed(reminder) == reminder


def test_ambiguous_base_union_is_rejected():
    entry = create_model("Entry", change=(Deposit | Withdrawal, ...))
    debit = create_model("Debit", __base__=entry, change=(Withdrawal, ...))
    book = create_model("Book", last=(entry, ...))

    with pytest.raises(TypeError, match="the Withdrawal in this Entry would be read as a Deposit"):
        model_as_json(book(last=debit(change=Withdrawal(amount=1))))
