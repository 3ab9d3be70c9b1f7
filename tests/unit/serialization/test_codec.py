"""Values of every supported library round-trip, or are rejected with the path of the offending field."""

import datetime
import enum
import ipaddress
import uuid
import zoneinfo
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PurePosixPath
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    NamedTuple,
    NewType,
    NotRequired,
    Required,
    Self,
    TypedDict,
    TypeVar,
    get_type_hints,
)

import attrs
import msgspec
import pendulum
import pydantic
import pytest
from pydantic.alias_generators import to_camel
from pydantic_core import core_schema

from dbgrains.serialization.codec import AnnotationCodec
from tests.support.serialization import model_as_json, model_from_json

TOKYO = zoneinfo.ZoneInfo("Asia/Tokyo")
MORNING = datetime.datetime(2026, 7, 2, 8, tzinfo=TOKYO)
T = TypeVar("T")


@dataclass
class Line:
    sku: str
    price: Decimal


@dataclass(frozen=True)
class Visit:
    at: datetime.datetime
    number: int
    notes: dict[str, Any] = field(default_factory=dict)


@dataclass
class Tree:
    name: Annotated[str, pydantic.Field(max_length=4)]
    children: list[Tree] = field(default_factory=list)


class Size(enum.StrEnum):
    SMALL = "s"


class Right(enum.Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: int = 0


class Options(TypedDict, total=False):
    limit: pydantic.PositiveInt
    name: str


class Sku(str):
    __slots__ = ()


class Money(Decimal):
    pass


class Tags(list[str]):
    pass


class Card(msgspec.Struct, tag=True):
    number: str


class Cash(msgspec.Struct, tag=True):
    amount: Decimal


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"
    lives: int = 9


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"
    lives: int = 1


Pet = Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]


class Address(pydantic.BaseModel):
    zip_code: str = pydantic.Field(serialization_alias="zipCode")
    city: str = pydantic.Field(default="Wien", validation_alias=pydantic.AliasChoices("town", "city"))
    street: str = pydantic.Field(default="", validation_alias=pydantic.AliasPath("lines", 1))
    door: str = pydantic.Field(default="", validation_alias=pydantic.AliasPath("lines", 2))


class Account(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="allow", frozen=True)

    user: str = pydantic.Field(alias="userName")
    password: pydantic.SecretStr
    key: pydantic.SecretBytes = pydantic.SecretBytes(b"\xff")
    cost: int = pydantic.Field(default=0, exclude=True)
    homes: list[Address] = []
    pets: dict[int, Pet] = {}
    seen: datetime.datetime | None = None
    site: pydantic.HttpUrl | None = None
    files: tuple[Path, ...] = ()
    large: int = 0
    when: int | str | datetime.datetime = 0


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


@pydantic.dataclasses.dataclass
class Box:
    name: str = pydantic.Field(alias="boxName")
    count: int = pydantic.Field(default=1, ge=1)


class Camel(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(alias_generator=to_camel, extra="forbid", strict=True)

    first_name: str
    born_on: datetime.date
    lasts: datetime.timedelta = datetime.timedelta(days=-1, microseconds=3)
    boxes: list[Box] = []


class Encoded(pydantic.BaseModel):
    data: pydantic.Base64Bytes
    many: list[pydantic.Base64Str]
    settings: pydantic.Json[dict[str, int]]
    id: pydantic.UUID4 | None = None
    at: pydantic.AwareDatetime


class Numbers(pydantic.RootModel[list[int]]):
    pass


class Planet(enum.Enum):
    EARTH = (5.9e24, 6.3e6)


class Tax(enum.Enum):
    FULL = 0.19
    NONE = None


class Feast(enum.Enum):
    NEW_YEAR = datetime.date(2027, 1, 1)
    NOW = MORNING


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    name: str
    orbits: Planet | None = None
    left: Self | None = None
    right: Self | None = None


class Day(NamedTuple):
    feast: Feast
    number: int = 1


class Invoice(TypedDict, total=False):
    tax: Required[Tax]
    paid_on: NotRequired[datetime.date]


class Loan(msgspec.Struct, rename="camel", frozen=True):
    lent_to: str
    tax_on_it: Tax = Tax.FULL


@attrs.frozen
class Comment:
    text: str
    answers: tuple[Self, ...] = ()


@dataclass
class Letter:
    sent_on: pydantic.PastDate
    pets: list[Pet] = field(default_factory=list)


class Calendar(pydantic.BaseModel):
    feast: Feast
    days: dict[str, list[Day]] = {}
    planet: Planet = Planet.EARTH
    next: Calendar | None = None


def looked_up(annotation: Any) -> Any:
    """Resolve `annotation` as a method's type hints are resolved."""
    return get_type_hints(type("Holder", (), {"__annotations__": {"it": annotation}, "__module__": __name__}))["it"]


Json = dict[str, "Json"] | list["Json"] | str | int | float | bool | None
DOCUMENT = {"lines": [{"sku": "tea", "price": 2.5, "gift": None}], "paid": True}

Earth = NewType("Earth", Planet)

VALUES: list[tuple[Any, Any]] = [
    (list[Planet | None], [Planet.EARTH, None]),
    (dict[Tax, Feast], {Tax.FULL: Feast.NEW_YEAR, Tax.NONE: Feast.NOW}),
    (Node, Node(name="a", orbits=Planet.EARTH, left=Node(name="b", right=Node(name="c")))),
    (list[Day], [Day(Feast.NOW), Day(Feast.NEW_YEAR, 2)]),
    (Invoice, {"tax": Tax.NONE}),
    (Invoice, {"tax": Tax.FULL, "paid_on": MORNING.date()}),
    (Loan, Loan("ada", Tax.NONE)),
    (Comment, Comment("a", (Comment("b"), Comment("c", (Comment("d"),))))),
    (Letter, Letter(datetime.date(2020, 1, 1), [Cat(), Dog()])),
    (Calendar, Calendar(feast=Feast.NOW, days={"a": [Day(Feast.NOW)]}, next=Calendar(feast=Feast.NEW_YEAR))),
    (pydantic.JsonValue, DOCUMENT),
    (dict[str, pydantic.JsonValue], DOCUMENT),
    (looked_up(Json), DOCUMENT),
    (Earth, Planet.EARTH),
    (int, 5),
    (int, 2**200),
    (list[int], [-(2**64), 2**64, 2**63, -(2**63)]),
    (dict[int, int], {2**63: -(2**80)}),
    (str, "a\udcffb"),
    (list[Line] | None, [Line("tea", Decimal("2.50"))]),
    (dict[tuple[int, int], set[str]], {(1, 2): {"a"}}),
    (dict[uuid.UUID, frozenset[int]], {uuid.UUID(int=7): frozenset({1})}),
    (dict[datetime.date, datetime.timedelta], {MORNING.date(): datetime.timedelta(days=-1, microseconds=3)}),
    (datetime.datetime, MORNING),
    (datetime.datetime, MORNING.replace(tzinfo=None)),
    (datetime.datetime, datetime.datetime(1880, 1, 1, tzinfo=TOKYO)),
    (datetime.time, datetime.time(8, tzinfo=datetime.timezone(datetime.timedelta(hours=9)))),
    (dict[datetime.datetime, list[Visit]], {MORNING: [Visit(MORNING, 2**70, {"a": [1, None]})]}),
    (Size, Size.SMALL),
    (Right, Right.READ | Right.WRITE),
    (list[Point], [Point(1), Point(2, 3)]),
    (Options, {"limit": 5}),
    (Sku, Sku("tea")),
    (dict[Sku, Money], {Sku("tea"): Money("1.50")}),
    (Tags, Tags(["a"])),
    (deque[Line], deque([Line("tea", Decimal(1))])),
    (OrderedDict[str, int], OrderedDict(b=1, a=2)),
    (Counter[str], Counter("aab")),
    (Card | Cash, Cash(Decimal(1))),
    (list[Fraction], [Fraction(1, 3)]),
    (Path, Path("/a/b\udcff")),
    (PurePosixPath | None, PurePosixPath("c")),
    (ipaddress.IPv4Network, ipaddress.IPv4Network("10.0.0.0/8")),
    (pydantic.SecretStr, pydantic.SecretStr("not this one")),
    (pydantic.HttpUrl, pydantic.HttpUrl("https://example.org/a")),
    (list[Pet], [Cat(lives=3), Dog()]),
    (Pet | None, Dog(lives=2)),
    (Page[Line], Page[Line](items=[Line("tea", Decimal(1))])),
    (Numbers, Numbers([1, 2])),
    (Encoded, Encoded(data=b"YWJj", many=["YQ=="], settings='{"a": 1}', at=MORNING)),  # type: ignore[arg-type]
    (list[Box], [Box(boxName="a", count=2)]),  # type: ignore[call-arg]
    (Camel, Camel(firstName="Ada", bornOn=MORNING.date())),  # type: ignore[call-arg]
    (pydantic.AwareDatetime, MORNING),
    (
        list[Account],
        [
            Account(
                userName="admin",
                password=pydantic.SecretStr("secret"),
                key=pydantic.SecretBytes(b"\x00\xff"),
                cost=7,
                homes=[Address(zip_code="1010", town="Graz", lines=["", "Ring", "3"])],  # type: ignore[call-arg]
                pets={5: Dog()},
                seen=MORNING,
                when=MORNING,
                site=pydantic.HttpUrl("https://example.org/"),
                files=(Path("a"),),
                large=-(2**99),
                more={"a": 1},  # type: ignore[call-arg]
            )
        ],
    ),
]


@pytest.mark.parametrize(("annotation", "value"), VALUES, ids=[str(annotation)[:50] for annotation, _ in VALUES])
def test_value_round_trips(annotation: Any, value: Any):
    codec = AnnotationCodec(annotation)

    came = codec.decode(codec.encode(value))

    assert came == value
    assert type(came) is type(value)


class Request(pydantic.BaseModel):
    """Fields that pydantic reads in its own way, or not at all."""

    model_config = pydantic.ConfigDict(arbitrary_types_allowed=True)

    sku: Sku
    prices: dict[Sku, Money]
    tags: Tags
    pays: Card | Cash
    boxes: list[Box]
    earth: Earth = Planet.EARTH


@dataclass
class Webhook:
    body: Json
    meta: dict[str, pydantic.JsonValue]
    planet: Earth = Planet.EARTH


@pytest.mark.parametrize(
    "value",
    [
        Request(
            sku=Sku("tea"),
            prices={Sku("tea"): Money("1.5")},
            tags=Tags(["a"]),
            pays=Cash(Decimal(1)),
            boxes=[Box(boxName="a")],  # type: ignore[call-arg]
        ),
        Webhook(DOCUMENT, {"a": [DOCUMENT]}),
    ],
    ids=["model", "dataclass"],
)
def test_fields_support_all_argument_types(value: Any):
    codec = AnnotationCodec(type(value))

    came = codec.decode(codec.pack(value))

    assert came == value
    assert [type(one) for one in vars(came).values()] == [type(one) for one in vars(value).values()]


SHAPES: dict[str, Callable[[Any, Any], tuple[Any, Any]]] = {
    "list": lambda cls, value: (list[cls], [value]),
    "dict": lambda cls, value: (dict[str, cls], {"a": value}),
    "optional": lambda cls, value: (cls | None, value),
    "tuple": lambda cls, value: (tuple[cls, int], (value, 1)),
    "dataclass": lambda cls, value: _object(make_dataclass("Data", [("it", cls)]), value),
    "struct": lambda cls, value: _object(msgspec.defstruct("Struct", [("it", cls)]), value),
    "attrs": lambda cls, value: _object(attrs.make_class("Attrs", {"it": attrs.field(type=cls)}), value),
}


def _object(cls: Any, value: Any) -> tuple[Any, Any]:
    return cls, cls(value)


@pytest.mark.thorough
@pytest.mark.parametrize("shape", SHAPES)
def test_nested_value_round_trips(shape: str):
    for annotation, value in VALUES:
        if "ForwardRef" in str(annotation):
            continue  # a dynamically created class has no module in which to resolve its names
        outer, whole = SHAPES[shape](annotation, value)
        for codec in (
            AnnotationCodec(outer),
            AnnotationCodec(outer, adds_web_form=True),
            AnnotationCodec(outer, is_stored=True, writes_defaults=True),
        ):
            assert codec.decode(codec.pack(whole)) == whole, annotation


@dataclass
class Shift:
    start: pydantic.AwareDatetime


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Shift, Shift(MORNING)),
        (deque[datetime.datetime], deque([MORNING])),
        (OrderedDict[str, datetime.datetime], OrderedDict(first=MORNING)),
        (defaultdict[str, list[datetime.datetime]], defaultdict(list, first=[MORNING])),
        (Counter[datetime.datetime], Counter([MORNING])),
        (dict[str, datetime.datetime | datetime.date], {"first": MORNING}),
    ],
    ids=["dataclass", "deque", "OrderedDict", "defaultdict", "Counter", "union"],
)
def test_offset_survives_opaque_types(annotation: Any, value: Any):
    plan = pydantic.create_model("Plan", part=(annotation, ...))
    codec = AnnotationCodec(plan)

    assert "2026-07-02T08:00:00+09:00" in codec.decode(codec.encode(plan(part=value))).model_dump_json()


def test_datetime_keeps_offset():
    for annotation in (datetime.datetime, Annotated[datetime.datetime, "in the shop"], pydantic.AwareDatetime):
        codec = AnnotationCodec(annotation)
        assert codec.decode(codec.encode(MORNING)).isoformat() == "2026-07-02T08:00:00+09:00"
    visit = AnnotationCodec(Visit).decode(AnnotationCodec(Visit).encode(Visit(MORNING, 1)))
    assert visit.at.hour == 8


class Update(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="forbid")

    title: str | None = None
    opens: str | None = pydantic.Field(default=None, alias="opensAt")
    tags: list[str] = pydantic.Field(default_factory=list)
    address: Address | None = None


class Entry(pydantic.BaseModel):
    number: int = 0
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)
    notes: list[str] = []
    within: list[Entry] = []


def test_model_keeps_fields_set():
    updates = [Update(), Update(opensAt="8:00"), Update(title=None, tags=[]), Update(address=Address(zip_code="1"))]
    inner = Entry(number=1)
    inner.notes.append("changed in place")
    entry = Entry(within=[inner, Entry(id=uuid.UUID(int=1))])

    updates_came = [AnnotationCodec(Update).decode(AnnotationCodec(Update).encode(update)) for update in updates]
    entry_came = AnnotationCodec(Entry).decode(AnnotationCodec(Entry).encode(entry))

    assert [came.model_dump(exclude_unset=True) for came in updates_came] == [
        update.model_dump(exclude_unset=True) for update in updates
    ]
    assert entry_came == entry
    assert entry_came.model_dump(exclude_unset=True) == entry.model_dump(exclude_unset=True)


class Colour:
    def __init__(self, *parts: int) -> None:
        self.parts = parts


class Paint(pydantic.BaseModel):
    """Has a field that only its own validator and serializer know, and one whose serializer is for people."""

    model_config = pydantic.ConfigDict(arbitrary_types_allowed=True)

    colour: Colour
    price: Decimal

    @pydantic.field_validator("colour", mode="before")
    @classmethod
    def _read(cls, value: Any) -> Colour:
        return value if isinstance(value, Colour) else Colour(*value)

    @pydantic.field_serializer("colour")
    def _write(self, value: Colour) -> tuple[int, ...]:
        return value.parts

    @pydantic.field_serializer("price")
    def _show(self, value: Decimal) -> str:
        return f"€ {value}"


def test_only_reversible_serializers_are_used():
    codec = AnnotationCodec(list[Paint])

    (came,) = codec.decode(codec.encode([Paint(colour=Colour(0, 120, 255), price=Decimal("2.50"))]))

    assert (came.colour.parts, came.price) == ((0, 120, 255), Decimal("2.50"))


def changed(value: Any, **fields: Any) -> Any:
    """Return `value` with fields replaced, bypassing validation."""
    for name, content in fields.items():
        setattr(value, name, content)
    return value


CONSTRAINED: list[tuple[Any, Any, Any, str]] = [
    (Annotated[int, pydantic.Field(ge=1)], 1, 0, "greater than or equal to 1"),
    (pydantic.PositiveInt | None, None, -1, "greater than 0"),
    (Annotated[str, pydantic.StringConstraints(pattern="^[a-z]+$")], "a", "1", "should match pattern"),
    (list[pydantic.PositiveInt], [1, 2], [1, -1], r"greater than 0 - at `\$\[1\]`"),
    (dict[str, list[pydantic.PositiveInt]], {"a": [1]}, {"a": [-1]}, r"greater than 0 - at `\$\[...\]\[0\]`"),
    (tuple[str, pydantic.PositiveInt], ("a", 1), ("a", -1), r"at `\$\[1\]`"),
    (Annotated[list[Line], pydantic.Field(max_length=1)], [], [Line("a", Decimal(1))] * 2, "at most 1 item"),
    (Annotated[Card, pydantic.AfterValidator(lambda card: card)], Card("1"), Cash(Decimal(1)), "Invalid value"),
    (Options, {"limit": 1}, {"limit": 0}, r"greater than 0 - at `\$.limit`"),
    (
        Tree,
        Tree("a", [Tree("b")]),
        Tree("a", [Tree("b", [Tree("large")])]),
        r"at `\$.children\[0\].children\[0\].name`",
    ),
    (list[Box], [Box(boxName="a")], [changed(Box(boxName="a"), count=0)], r"equal to 1 - at `\$\[0\].count`"),  # type: ignore[call-arg]
    (Annotated[int, msgspec.Meta(ge=1)], 1, 0, "Expected `int` >= 1"),
]


@pytest.mark.parametrize(
    ("annotation", "good", "bad", "text"), CONSTRAINED, ids=[str(one[0])[:60] for one in CONSTRAINED]
)
def test_nested_constraints_are_enforced(annotation: Any, good: Any, bad: Any, text: str):
    codec = AnnotationCodec(annotation)

    assert codec.decode(codec.encode(good)) == good
    with pytest.raises(ValueError, match=text):
        codec.encode(bad)


def test_validator_may_change_value():
    name = Annotated[str, pydantic.StringConstraints(strip_whitespace=True)]
    codec = AnnotationCodec(dict[str, tuple[name, ...]])  # type: ignore[valid-type]

    assert codec.decode(codec.encode({"a": (" b ",)})) == {"a": ("b",)}


class Odd(str):
    def __init__(self, _: str) -> None:
        self.note = "lost"


@pytest.mark.parametrize(
    ("annotation", "value", "text"),
    [
        (list[Line], [Line("tea", Decimal(1)), Line(5, Decimal(1))], r"Expected `str`, got `int` - at `\$\[1\]\.sku`"),  # type: ignore[arg-type]
        (list[Line], [Line("tea", object())], r"TypeError: object cannot be encoded - at `\$\[0\].price`"),  # type: ignore[arg-type]
        (str, Odd("a"), "Odd would lose its note"),
        (deque[int], deque([1], maxlen=5), "would lose its maxlen"),
        (datetime.time, datetime.time(8, tzinfo=TOKYO), "depends on the date"),
        (dict[int, int], {2**80: 1}, "cannot be dict keys"),
        (pydantic.HttpUrl, "no address", "valid URL"),
    ],
)
def test_lossy_value_is_rejected_with_path(annotation: Any, value: Any, text: str):
    with pytest.raises(ValueError, match=text):
        AnnotationCodec(annotation).encode(value)


def test_model_error_hides_secrets():
    payload = msgspec.msgpack.encode({"userName": 5, "password": "not this one"})

    with pytest.raises(ValueError, match=r"1 validation error for Account\nuserName\n  Input should be") as caught:
        AnnotationCodec(Account).decode(payload)

    assert "not this one" not in str(caught.value)


class Handler(enum.Enum):
    FIRST = object()


class Alike(enum.Enum):
    DAY = datetime.date(2027, 1, 1)
    TEXT = "2027-01-01"


class Hook(pydantic.BaseModel):
    handler: Handler | None = None
    on_done: Callable[[int], None] | None = None


def test_model_omits_unserializable_data():
    assert AnnotationCodec(Hook).decode(AnnotationCodec(Hook).pack(Hook(handler=None))) == Hook()
    with pytest.raises(ValueError, match="cannot be encoded"):
        AnnotationCodec(Hook).pack(Hook(handler=Handler.FIRST))


def test_unserializable_annotation_is_rejected():
    for annotation, text in (
        (Handler, "object cannot be the value of an enum that is sent"),
        (list[Alike], "the values of DAY and TEXT have the same encoding"),
        (list[object], "object cannot be encoded"),
        (pydantic.BaseModel, "BaseModel cannot be encoded"),
        (defaultdict[str, int], "defaultdict cannot be encoded"),
        (Cat | Dog, r"Field\(discriminator=...\)"),
    ):
        with pytest.raises(TypeError, match=text):
            AnnotationCodec(annotation)


def test_sender_defaults_win():
    """During a rolling upgrade, the receiver's class may have different defaults."""

    def order_class(coin: str, least: str, words: list[str], **config: Any) -> Any:
        class Order(pydantic.BaseModel):
            model_config = pydantic.ConfigDict(**config)  # type: ignore[typeddict-item]

            amount: int
            currency: str = coin
            price: Decimal = pydantic.Field(default=Decimal(least), gt=0)
            tags: list[str] = words
            lock: Any = pydantic.Field(default=pytest, exclude=True)  # not serializable

        return Order

    old, new = order_class("EUR", "0", []), order_class("USD", "1.5", ["new"], frozen=True)
    for sender, receiver in ((old, new), (new, old)):
        sent = sender(amount=5)

        came = AnnotationCodec(receiver).decode(AnnotationCodec(sender).pack(sent))

        assert came.currency == sent.currency
        assert (came.price, came.tags) == (sent.price, sent.tags)
        assert came.model_fields_set == {"amount"}


def test_timedelta_subclass_keeps_length():
    codec = AnnotationCodec(datetime.timedelta)

    assert codec.decode(codec.encode(pendulum.duration(hours=-1))) == datetime.timedelta(hours=-1)


def test_pydantic_time_class_round_trips():
    class Months(datetime.timedelta):
        @classmethod
        def __get_pydantic_core_schema__(cls, *_):
            write = core_schema.plain_serializer_function_ser_schema(lambda value: f"P{value.days // 30}M")
            return core_schema.no_info_plain_validator_function(
                lambda text: cls(30 * int(text[1:-1])), serialization=write
            )

    codec = AnnotationCodec(Months)

    assert msgspec.msgpack.decode(codec.pack(Months(60))) == "P2M"


def test_datetime_subclass_keeps_offset():
    class Moment(datetime.datetime):
        @classmethod
        def __get_pydantic_core_schema__(cls, *_):
            return core_schema.no_info_after_validator_function(
                lambda value: cls.fromisoformat(value.isoformat()), core_schema.datetime_schema()
            )

    codec = AnnotationCodec(Moment)

    for cls in (Moment, datetime.datetime):
        assert codec.decode(codec.encode(cls.fromisoformat("2026-02-01T00:00+01:00"))).day == 1


def test_models_in_deque_keep_unset_fields():
    class Line(pydantic.BaseModel):
        id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)

    class Queue(pydantic.BaseModel):
        lines: deque[Line]

    arrived = model_from_json(Queue, model_as_json(Queue(lines=[Line()])))

    assert arrived.lines[0].model_fields_set == set()


def test_alias_survives_pydantic_only_sibling():
    @pydantic.dataclasses.dataclass
    class Birth:
        day: pydantic.PastDate
        child_count: int = pydantic.Field(default=1, alias="childCount")

    birth, codec = Birth(datetime.date(2020, 1, 2), childCount=2), AnnotationCodec(Birth)

    assert codec.decode(codec.pack(birth)).child_count == 2


def test_plain_subclass_of_aliased_dataclass():
    @pydantic.dataclasses.dataclass
    class Birth:
        day: pydantic.PastDate
        child_count: int = pydantic.Field(default=1, alias="childCount")

    @dataclass
    class HomeBirth(Birth):
        town: str = ""

    birth, codec = HomeBirth(datetime.date(2020, 1, 2), 2, "Ulm"), AnnotationCodec(HomeBirth)

    assert codec.decode(codec.pack(birth)) == birth
