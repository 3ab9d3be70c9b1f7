"""State values round-trip, or are rejected with the name of the offending field."""

import datetime
import enum
import uuid
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from dbgrains.errors import ConfigError, StorageCorruptError
from dbgrains.state.encoding.codec import StateCodec

T = TypeVar("T")
UTC = datetime.UTC


class Status(enum.StrEnum):
    PAID = "paid"


class Point(NamedTuple):
    x: int
    y: int = 0


class Address(TypedDict, total=False):
    street: str
    number: int


@dataclass
class Line:
    sku: str
    price: Decimal = Decimal(0)
    tags: set[str] = field(default_factory=set)


@dataclass
class GiftLine(Line):
    greeting: str = ""


@dataclass(frozen=True)
class Order:
    lines: list[Line]
    due: datetime.date | None = None
    place: Point | None = None
    meta: Any = None


@attrs.define
class Ticket:
    row: int
    _seat: int = 1


@attrs.define
class PaidTicket(Ticket):
    price: int = 0


class Connection:
    """No value of this class could be made of bytes."""


class Box(msgspec.Struct, Generic[T], frozen=True):
    content: T


class Cat(msgspec.Struct, tag=True):
    lives: int = 9


class Dog(msgspec.Struct, tag=True):
    name: str | msgspec.UnsetType = msgspec.UNSET


PLAIN = [
    (int, 5),
    (float, float("inf")),
    (str, "grüße"),
    (bytes, b"\x00\xff"),
    (bytes | None, b"\x00\xff"),
    (datetime.date, datetime.date(2024, 2, 29)),
    (datetime.datetime, datetime.datetime(2024, 2, 29, 12)),
    (datetime.datetime, datetime.datetime(2024, 2, 29, 12, tzinfo=UTC)),
    (datetime.datetime, datetime.datetime(2024, 2, 29, 12, tzinfo=ZoneInfo("Asia/Tokyo"))),
    (datetime.timedelta, datetime.timedelta(days=3, microseconds=1)),
    (Decimal, Decimal("9.50")),
    (uuid.UUID, uuid.UUID(int=7)),
    (tuple[int, str], (1, "a")),
    (frozenset[int], frozenset({1, 2})),
    (Status, Status.PAID),
    (Literal["a", "b"], "b"),
    (Address, {"street": "Main St"}),
    (Order, Order([Line("tea", Decimal("2.50"), {"green"})], datetime.date(2024, 2, 29), Point(1, 2))),
    (dict[uuid.UUID, list[Order]], {uuid.UUID(int=7): [Order([])]}),
    (dict[tuple[int, int], set[str]], {(1, 2): {"a"}}),
    (Box[Decimal], Box(Decimal("1.0"))),
    (list[Cat | Dog], [Cat(), Dog("rex"), Dog()]),
    (dict[str, Ticket], {"a": Ticket(5)}),
    (Annotated[int, msgspec.Meta(ge=0)], 0),
    (dict, {"a": [1, None, {"b": 1.5}], 7: b"x", (1, "b"): True}),
    (list, [datetime.datetime(2024, 2, 29, 12, tzinfo=UTC)]),
    (dict[str, object], {"a": 1}),
    (Any, [1, "a"]),
]


@pytest.mark.parametrize(("annotation", "value"), PLAIN)
def test_compatible_across_versions(annotation: Any, value: Any):
    """Version 0.1.0 used plain msgspec, and stored bytes unchanged."""
    codec = StateCodec("state", annotation)
    old_bytes = value if annotation is bytes else msgspec.msgpack.encode(value)

    payload = codec.encode(value)

    assert codec.decode(payload) == codec.decode(old_bytes) == value
    if annotation is not bytes:
        assert msgspec.msgpack.decode(payload, type=annotation) == value


@pytest.mark.parametrize(
    ("annotation", "value", "name"),
    [
        (dict, {"due": datetime.date(2024, 2, 29)}, r"value\['due'\] is of type date"),
        (dict, {"size": (2, 3)}, r"value\['size'\] is of type tuple"),
        (dict, {"a": {"b": [1, Decimal("9.50")]}}, r"value\['a'\]\['b'\]\[1\] is of type Decimal"),
        (dict, {"status": Status.PAID}, r"value\['status'\] is of type Status"),
        (dict, {"line": Line("tea")}, r"value\['line'\] is of type Line"),
        (dict, {"count": defaultdict(int)}, r"value\['count'\] is of type defaultdict"),
        (dict, {datetime.date(2024, 2, 29): 1}, r"value has a key that is of type date"),
        (list, [{1}], r"value\[0\] is of type set"),
        (Any, uuid.UUID(int=7), r"value is of type UUID"),
        (Order, Order([], meta={"at": datetime.time(1)}), r"value.meta\['at'\] is of type time"),
        (dict[str, Order | None], {"a": Order([], meta=(1,))}, r"value\['a'\].meta is of type tuple"),
        (tuple[int, Any], (1, datetime.datetime(2024, 2, 29)), r"value\[1\] is of type datetime"),
        (list[Line], [Line("tea"), GiftLine("milk", greeting="hello")], r"value\[1\] is of type GiftLine"),
        (Order, Order([GiftLine("milk")]), r"value.lines\[0\] is of type GiftLine"),
        (list[Ticket], [Ticket(5), PaidTicket(5, price=3)], r"value\[1\] is of type PaidTicket"),
    ],
)
def test_lossy_field_is_rejected_by_name(annotation: Any, value: Any, name: str):
    with pytest.raises(TypeError, match=name):
        StateCodec("state", annotation).encode(value)


@pytest.mark.parametrize(
    ("annotation", "value", "back"),
    [
        (dict, Counter("aab"), {"a": 2, "b": 1}),
        (list[int], (1, 2), [1, 2]),
        (Sequence[int], (1, 2), [1, 2]),
        (float, 3, 3.0),
        (str, Status.PAID, "paid"),
    ],
)
def test_value_loads_as_annotated_type(annotation: Any, value: Any, back: Any):
    codec = StateCodec("state", annotation)

    loaded = codec.decode(codec.encode(value))

    assert loaded == back
    assert type(loaded) is type(back)


@pytest.mark.parametrize("annotation", [Connection, dict[str, Connection], Line | Order])
def test_unstorable_type_is_rejected(annotation: Any):
    with pytest.raises(ConfigError, match=r"^state: a value of type .* cannot be stored: .*(Connection|Type unions)"):
        StateCodec("state", annotation)


def test_mistyped_bytes_are_reported():
    with pytest.raises(StorageCorruptError, match=r"^state: the 2 stored bytes are not a valid Line: Expected"):
        StateCodec("state", Line).decode(msgspec.msgpack.encode("a"))


# --- pydantic models ------------------------------------------------------------------------------------------


class Product(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(populate_by_name=True)

    name: str = pydantic.Field(default="", alias="productName")
    cost: Decimal = pydantic.Field(default=Decimal(0), exclude=True)
    count: int = pydantic.Field(default=0, ge=0)
    key: pydantic.SecretStr = pydantic.SecretStr("")
    since: datetime.date | None = None
    tags: set[str] = set()
    meta: dict[str, Any] = {}


@pytest.mark.parametrize("damaged", [7, [["count"]]])
@pytest.mark.parametrize("key", ["__pydantic_fields_not_set__", "__pydantic_defaults__"])
def test_damaged_metadata_is_reported(key, damaged):
    with pytest.raises(StorageCorruptError, match=key):
        StateCodec("state", Product).decode(msgspec.msgpack.encode({"count": 1, key: damaged}))


class SpecialProduct(Product):
    discount: int = 0


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]
    _seen: int = pydantic.PrivateAttr(default=0)


class Card(pydantic.BaseModel):
    type: Literal["card"] = "card"
    number: str = pydantic.Field(serialization_alias="cardNumber", validation_alias="nr")


class Cash(pydantic.BaseModel):
    type: Literal["cash"] = "cash"


class Payment(pydantic.BaseModel):
    by: Card | Cash = pydantic.Field(discriminator="type")
    backup: Card | None = None


TEA = Product(
    name="tea", cost=Decimal("0.80"), key=pydantic.SecretStr("k"), since=datetime.date(2024, 2, 29), tags={"green"}
)


class Price(pydantic.BaseModel):
    amount: int
    currency: str = "EUR"


class PriceToday(pydantic.BaseModel):
    amount: int
    currency: str = "USD"


@dataclass
class Shelf:
    products: dict[str, Product]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Product, TEA),
        (Product, Product()),
        (Product | None, None),
        (list[Product], [TEA, Product(meta={"a": [1, {"b": None}]})]),
        (dict[str, tuple[Product, int]], {"a": (TEA, 1)}),
        (Shelf, Shelf({"a": TEA})),
        (Page[Product], Page[Product](items=[TEA])),
        (Payment, Payment(by=Card(nr="7"), backup=Card(nr="8"))),
        (list[Payment], [Payment(by=Cash())]),
    ],
)
def test_pydantic_models_round_trip(annotation: Any, value: Any):
    codec = StateCodec("state", annotation)

    loaded = codec.decode(codec.encode(value))

    assert loaded == value
    if isinstance(value, pydantic.BaseModel):
        assert loaded.model_fields_set == value.model_fields_set


@pytest.mark.parametrize(
    ("annotation", "value", "name"),
    [
        (Product, TEA.model_copy(update={"count": -1}), "greater than or equal to 0"),
        (Product, Product(meta={"at": datetime.date(2024, 2, 29)}), r"value.meta\['at'\] is of type date"),
        (list[Product], [SpecialProduct(discount=5)], r"value\[0\] is of type SpecialProduct"),
    ],
)
def test_lossy_model_is_rejected_by_name(annotation: Any, value: Any, name: str):
    with pytest.raises(TypeError, match=name):
        StateCodec("state", annotation).encode(value)


def test_unset_field_survives_changed_default():
    payload = StateCodec("state", Price).encode(Price(amount=5))

    loaded = StateCodec("state", PriceToday).decode(payload)

    assert loaded == PriceToday(amount=5, currency="EUR")
    assert loaded.model_fields_set == {"amount"}


def test_new_constraint_applies_only_on_save():
    """Version 0.1.0 did not check constraints of pydantic."""
    codec = StateCodec("state", dict[str, Annotated[int, pydantic.Field(ge=0)]])

    assert codec.decode(msgspec.msgpack.encode({"tea": -1})) == {"tea": -1}
    with pytest.raises(TypeError, match="greater than or equal to 0"):
        codec.encode({"tea": -1})


VALUES = [0, -1, 2**63, 2**64, -(2**200), True, False, "", "größe\0", "\ud800", "\ud83d\ude00"]


@pytest.mark.parametrize("value", VALUES, ids=ascii)
def test_scalar_round_trips(value):
    codec = StateCodec("state", type(value))

    loaded = codec.decode(codec.encode(value))

    assert (type(loaded), loaded) == (type(value), value)


@pytest.mark.parametrize(("declared", "value"), [(int, True), (int, "1"), (bool, 1), (str, b"x"), (str, None)])
def test_wrong_type_is_rejected(declared, value):
    with pytest.raises(TypeError, match="state must be"):
        StateCodec("state", declared).encode(value)
