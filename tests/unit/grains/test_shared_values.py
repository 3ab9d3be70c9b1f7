"""Which values a caller and a grain of one process may share."""

from __future__ import annotations

import datetime
import enum
import uuid
import zoneinfo
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any, NewType

import msgspec
import pytest

from dbgrains.grains.codec import may_be_shared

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
