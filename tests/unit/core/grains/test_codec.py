"""How the arguments of typed methods are encoded, and which values a local call may share."""

import datetime
import enum
import inspect
import uuid
import zoneinfo
from dataclasses import dataclass, field
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Any, NewType

import msgspec
import pytest

from dbgrains.core.grains.codec import Parameter, TypedArguments, may_be_shared
from dbgrains.core.grains.method import InvalidValue


@pytest.mark.parametrize("count", [1, 15, 16, 40])
def test_calls_create_no_decoders(count: int, monkeypatch: pytest.MonkeyPatch):
    required = inspect.Parameter.empty
    parameters = [Parameter(f"p{number}", int, default=required, keyword_only=False) for number in range(count)]
    arguments = TypedArguments("cart.fill", parameters)
    begin: Any = arguments.invoker(lambda grain, *args: args)
    made: list[Any] = []
    decoder = msgspec.msgpack.Decoder
    monkeypatch.setattr(
        msgspec.msgpack, "Decoder", lambda *args, **options: made.append(args) or decoder(*args, **options)
    )

    values = tuple(range(count))
    assert begin(None, SimpleNamespace(payload=arguments.pack(values))) == values
    with pytest.raises(InvalidValue, match=f"argument 'p{count - 1}'"):
        begin(None, SimpleNamespace(payload=arguments.pack((*values[:-1], "a text"))))

    assert made == []


NOON = datetime.datetime(2026, 1, 2, 12)
Sku = NewType("Sku", str)


class Colour(enum.Enum):
    RED = "red"


@dataclass(frozen=True)
class Price:
    amount: Decimal
    note: str | None = None


class Line(msgspec.Struct, frozen=True):
    sku: Sku
    price: Price


@dataclass(frozen=True)
class Tree:
    name: str
    parent: Tree | None = None


@dataclass(frozen=True)
class Short:
    name: Annotated[str, msgspec.Meta(max_length=3)]


@dataclass(frozen=True, repr=False)
class Late:
    name: str = field(init=False)


@dataclass(frozen=True)
class Names:
    names: tuple[str, ...]


@dataclass
class Open:
    name: str


@pytest.mark.parametrize(
    ("annotation", "value", "shared"),
    [
        (int, 5, True),
        (int, True, False),
        (float, 5, False),
        (int | None, None, True),
        (None, None, True),
        (Sku, "tea", True),
        (uuid.UUID, uuid.UUID(int=7), True),
        (Colour, Colour.RED, True),
        (Any, 5, False),
        (list[int], [5], False),
        (list[int] | None, None, True),
        (datetime.datetime, NOON, True),
        (datetime.datetime, NOON.replace(tzinfo=datetime.UTC), True),
        (datetime.datetime, NOON.replace(tzinfo=zoneinfo.ZoneInfo("Asia/Tokyo")), False),
        (Price, Price(Decimal(1)), True),
        (Price, Price(1), False),  # type: ignore[arg-type]
        (Price, Price(Decimal(1), ["note"]), False),  # type: ignore[arg-type]
        (Price | int, 5, True),
        (Line, Line(Sku("tea"), Price(Decimal(1))), True),
        (Line, Line(Sku("tea"), Price(1)), False),  # type: ignore[arg-type]
        (Tree, Tree("root"), True),
        (Tree, Tree("leaf", Tree("root")), False),
        (Short, Short("long"), False),
        (Late, Late(), False),
        (Names, Names(("a",)), False),
        (Open, Open("a"), False),
    ],
    ids=lambda value: getattr(value, "__name__", type(value).__name__),
)
def test_only_valid_immutable_values_are_shared(annotation: Any, value: Any, shared: bool):
    assert may_be_shared(annotation)(value) is shared
