"""Values as real programs write them, each with what must happen when it is sent: see `test_round_trips`."""

import collections
import dataclasses
import datetime as dt
import enum
import html
import math
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property
from typing import Annotated, Any, Generic, Literal, NamedTuple, Self, TypeVar

import attrs
import msgspec
import pydantic as p
from pydantic import BaseModel, Field, SecretStr, field_serializer, field_validator
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

T = TypeVar("T")

TOKYO = dt.datetime(2026, 1, 1, 12, 0, 59, tzinfo=dt.timezone(dt.timedelta(hours=9)))


def model(name: str, annotation: Any, value: Any, **config: Any) -> Any:
    return p.create_model(name, __config__=p.ConfigDict(**config), value=(annotation, ...))(value=value)


def changed(value: Any, /, **fields: Any) -> Any:
    for name, content in fields.items():
        setattr(value, name, content)
    return value


class Card(BaseModel):
    number: str
    tags: list[str]

    @field_serializer("number")
    def _mask(self, value):
        return "****" + value[-4:]

    @field_serializer("tags")
    def _join(self, value):
        return ",".join(value)

    @field_validator("number", mode="before")
    @classmethod
    def _tidy(cls, value):
        return value.replace(" ", "")

    @field_validator("tags", mode="before")
    @classmethod
    def _split(cls, value):
        return value.split(",")  # takes only what the serializer writes


class Visit(BaseModel):
    at: dt.datetime
    seen: dt.datetime

    @field_validator("*", mode="before")
    @classmethod
    def _empty(cls, value):
        return value or None

    @field_serializer("at")
    def _short(self, value):
        return value.strftime("%Y-%m-%d %H:%M")

    @field_serializer("seen")
    def _in_utc(self, value):
        return value.astimezone(dt.UTC)


class Login(BaseModel):
    password: SecretStr
    note: str = Field("", exclude=True)
    card: Card | None = None

    @p.model_serializer(mode="wrap")
    def _without_none(self, handler):
        return {name: value for name, value in handler(self).items() if value is not None}

    @p.model_validator(mode="before")
    @classmethod
    def _look(cls, value):
        return value


class Span(BaseModel):
    low: int
    high: int

    @p.model_serializer
    def _write(self):
        return f"{self.low}-{self.high}"

    @p.model_validator(mode="before")
    @classmethod
    def _read(cls, value):
        return dict(zip(("low", "high"), value.split("-"), strict=True))


class Password(BaseModel):
    kind: Literal["password"] = "password"
    secret: SecretStr
    note: str = Field("", exclude=True)
    tries: int | None = None


class Token(BaseModel):
    kind: Literal["token"] = "token"


def kind_of(value):
    return value["kind"] if isinstance(value, dict) else value.kind


class Refund(enum.Enum):
    DAMAGED = 1


class Cancel(enum.Enum):
    TOO_LATE = 1
    NO_REASON = 2


class Colour(enum.StrEnum):
    RED = "red"


class Vat(enum.Enum):
    FULL = 0.19
    LOW = 0.07


class Point(NamedTuple):
    x: int
    y: int


class Size(NamedTuple):
    width: int
    height: int


@dataclass
class Job:
    status: str = field(default="new", init=False)
    id: uuid.UUID = field(default_factory=uuid.uuid4, init=False)


@dataclass
class CheckedJob:
    status: str = field(default="new", init=False)

    def __post_init__(self):
        assert self.status


@dataclass
class Bill:
    vat: Vat
    lines: list[str] = field(default_factory=list, init=False)
    rate: float = field(init=False)
    client: object = field(default=None, init=False)

    def __post_init__(self):
        self.rate = self.vat.value


@dataclass(slots=True)
class Node:
    children: list[Self]
    data: p.JsonValue
    visits: int = field(default=0, init=False)


@attrs.frozen(cache_hash=True)
class Price:
    vat: Vat
    cents: int = attrs.field(converter=lambda euros: euros * 100)
    tags: Sequence[str] = attrs.field(converter=tuple, factory=list)


@attrs.define
class Receipt:
    vat: Vat
    _note: str = ""


@attrs.define
class Weight:
    grams: int = attrs.field(converter=lambda kilos: kilos * 1000, validator=attrs.validators.gt(0))


@attrs.define
class Trail:
    steps: list[str]

    def __attrs_post_init__(self):
        self.steps.append("made")


@dataclass
class Item:
    sku: str
    price: Decimal


@dataclass
class Page(Generic[T]):
    items: list[T]


@dataclass
class ItemPage(Page[Item]):
    pass


@dataclass
class Pages(Page[list[T]]):
    pass


@dataclass
class TaxedPages(Pages[Item]):
    vat: Vat


class Document(BaseModel, populate_by_name=True):
    id: int = Field(0, alias="_id")
    external_id: int = Field(alias="id")


class User(BaseModel, alias_generator=to_camel, str_strip_whitespace=True, validate_assignment=True):
    first_name: str
    city: str = Field("", validation_alias=p.AliasPath("address", "city"))
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    score: float = math.nan
    limit: float = 0.0

    @p.computed_field
    @cached_property
    def initial(self) -> str:
        return self.first_name[0]


class Ticket(BaseModel):
    id: str = ""

    def model_post_init(self, _):
        self.id = uuid.uuid4().hex


class Doubled(BaseModel):
    count: int

    def __init__(self, **fields):
        super().__init__(count=fields["count"] * 2)


class Envelope(BaseModel, Generic[T], extra="allow"):
    content: T


class Comment(msgspec.Struct, rename="camel", omit_defaults=True):
    full_text: str = ""

    def __post_init__(self):
        self.full_text = html.escape(self.full_text)


class Tagged(msgspec.Struct, tag=True, frozen=True):
    names: frozenset[str]
    at: dt.date | None = None


@p.dataclasses.dataclass
class Settings:
    key: SecretStr
    port: int = Field(80, ge=1)


class History(list[str]):
    def __init__(self, entries=(), limit=10):
        super().__init__(entries)
        self.limit = limit


@dataclass
class Session:
    history: History


def sealed(text: str) -> str:
    """Imitates encryption that produces a different ciphertext each time."""
    return f"sealed:{uuid.uuid4().hex}:{text[::-1]}"


def opened(text: Any) -> Any:
    return text.split(":")[2][::-1] if str(text).startswith("sealed:") else text


Sealed = Annotated[str, p.BeforeValidator(opened), p.PlainSerializer(sealed)]


class Patient(BaseModel):
    ssn: str
    note: str = ""
    pin: SecretStr | None = None

    @p.model_serializer(mode="wrap")
    def _seal(self, handler):
        return handler(self) | {"ssn": sealed(self.ssn)}

    @p.model_validator(mode="before")
    @classmethod
    def _open(cls, value):
        return value | {"ssn": opened(value["ssn"])}


class Insured(BaseModel):
    ssn: Sealed
    age: Annotated[int, p.BeforeValidator(int), p.PlainSerializer(lambda _: "**")]  # which can't be read
    note: str = ""


@dataclass
class Options:
    max_items: int = 10


class Limits(TypedDict, total=False):
    max_items: int


@dataclass
class Recent:
    seen: collections.OrderedDict[int, Item]


@dataclass
class Fee:
    vat: Vat
    cents: int

    def __init__(self, vat, cents):
        self.vat, self.cents = vat, cents * 100


class Task(BaseModel, use_enum_values=True):
    reason: Refund
    other: Cancel | int


class Report(BaseModel):
    rows: list[Item]
    reason: Refund | Cancel


def moved(ordered: Any) -> Any:
    ordered.move_to_end(next(iter(ordered)))
    return ordered


Rounded = Annotated[Decimal, p.BeforeValidator(Decimal), p.PlainSerializer(lambda value: f"{value:.2f}")]
Stripped = Annotated[str, p.AfterValidator(str.strip)]
ByTag = Annotated[Annotated[Password, p.Tag("password")] | Annotated[Token, p.Tag("token")], p.Discriminator(kind_of)]

CARD = Card(number="4111 1111 1111 1234", tags="a,b")
PASSWORD = Password(secret="s3", note="n")
ITEMS = [Item("tea", Decimal("2.50"))]

SAME = [
    Visit(at=TOKYO, seen=TOKYO),
    Fee(Vat.LOW, 5),
    Receipt(Vat.LOW, "n"),
    CARD,
    Visit(at=TOKYO, seen=TOKYO.astimezone(dt.UTC)),
    Patient(ssn="123-45", note="n", pin="77"),
    Insured(ssn="123-45", age=40),
    model("AsText", Annotated[int | str, p.BeforeValidator(lambda one: one), p.PlainSerializer(str)], 5),
    model("Flags", dict[bool, int], {True: 1, False: 0}),
    model("Camel", list[Options], [Options(5)], alias_generator=to_camel),
    model("CamelDict", Limits, {"maxItems": 5}, alias_generator=to_camel),
    changed(model("Used", collections.OrderedDict[str, int], {}), value=moved(collections.OrderedDict(a=1, b=2))),
    Recent(moved(collections.OrderedDict({1: ITEMS[0], 2: ITEMS[0]}))),
    Report(rows=ITEMS * 20, reason=Cancel.NO_REASON),
    Login(password="s3", note="n", card=CARD),
    Span.model_validate("1-5"),
    model("Rate", Rounded, "0.1234"),
    model("Wallet", dict[str, list[Card]], {"a": [CARD, CARD]}),
    model("ByField", Annotated[Password | Token, Field(discriminator="kind")], PASSWORD),
    model("ByName", Annotated[Password | Token, p.Discriminator("kind")], PASSWORD),
    model("ByTag", list[ByTag], [PASSWORD, Token()]),
    model("AsAny", p.SerializeAsAny[Password], PASSWORD),
    model("OwnValue", Refund | Cancel, Cancel.NO_REASON),
    model("Noon", dt.date | dt.datetime, TOKYO),
    model("EnumValue", Colour, Colour.RED, use_enum_values=True),
    model("Jobs", list[Job], [changed(Job(), status="done")]),
    model("Encoded", p.Base64Bytes, b"dGVh"),
    model("Link", p.HttpUrl, "https://example.com/a"),
    model("Secrets", dict[str, SecretStr], {"a": "s3"}),
    model("Queue", collections.deque[int], [1, 2]),
    model("Strict", tuple[dt.date, Decimal, set[int]], (TOKYO.date(), Decimal("1.10"), {1, 2}), strict=True),
    model("Name", Stripped, " a "),
    p.RootModel[list[User]]([User(firstName="Ada")]),
    User(firstName=" Ada ", address={"city": "Paris"}),
    Document(_id=1, id=2),
    changed(Document(_id=0, id=2), external_id=3),
    Envelope[Item](content=ITEMS[0], more=1),
    changed(Job(), status="done"),
    changed(Bill(Vat.LOW), lines=["tea"]),
    Node([changed(Node([], 1), visits=3)], {"a": [None]}),
    Price(Vat.LOW, 1, ["a"]),
    Weight(2),
    ItemPage(ITEMS),
    TaxedPages([ITEMS], Vat.LOW),
    Tagged(frozenset("ab")),
    Settings("s3"),
    p.RootModel[p.Base64Bytes](b"ZEdWaA=="),
]

REFUSED = [
    model("Reason", Refund | Cancel, Cancel.TOO_LATE),
    model("Reasons", dict[str, Refund | int], {"a": Refund.DAMAGED}),
    Report(rows=ITEMS * 20, reason=Cancel.TOO_LATE),
    model("Numbers", list[int] | set[int], {1}),
    model("Payload", dict[str, Any] | Password, PASSWORD),
    model("Shape", Point | Size, Size(1, 2)),
    model("Based", tuple[Stripped, Item], ("a", dataclasses.make_dataclass("Sale", ["off"], bases=(Item,))("a", 1, 5))),
    model("Amount", str | Decimal, Decimal(1)),
    model("Midnight", dt.date | dt.datetime, dt.datetime.fromisoformat("2026-01-01T00:00")),
    Envelope[int](content=1, more=PASSWORD),
    Session(History(["a"], limit=3)),
]

WARNED = [
    Ticket(),
    Doubled(count=1),
    Comment("a & b"),
    Trail([]),
    model("Escaped", Annotated[str, p.AfterValidator(html.escape)], "a & b"),
    model("Hashed", Annotated[SecretStr, p.BeforeValidator(lambda text: f"#{text}")], "s3"),
    model("CheckedJobs", CheckedJob, changed(CheckedJob(), status="done")),
]

DOCUMENTED = [
    model("Loose", tuple[Stripped, dict[str, Any]], ("a", {"price": Decimal(1), "item": ITEMS[0], "at": (1, 2)})),
    model("LooseEnum", tuple[Refund | Cancel, Any], (Refund.DAMAGED, Cancel.TOO_LATE)),
    changed(Task(reason=1, other=5), reason=Refund.DAMAGED),
    Patient(ssn="123-45"),
    model("Unchecked", p.SkipValidation[Item], ITEMS[0]),
    model("Keys", dict[int | str, int], {1: 1}),
    model("Paint", Colour | str, Colour.RED),
]
"""Values that do not round-trip and get no warning, as docs/reference/serialization.md describes."""
