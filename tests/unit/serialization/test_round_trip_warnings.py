"""Values that change during deserialization: a class that is not idempotent, a subclass, and an ambiguous union."""

import math
import threading
import uuid
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from typing import Any, NamedTuple

import attrs
import msgspec
import pytest
from pydantic import BaseModel, Field, computed_field
from structlog.testing import capture_logs
from typing_extensions import TypedDict

from dbgrains.core.grains.codec import Parameter, TypedArguments
from dbgrains.errors import SerializationError
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.codec import AnnotationCodec
from tests.support.serialization import reset_warnings


@dataclass(frozen=True)
class Event:
    id: str = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "id", uuid.uuid4().hex)


class Comment(msgspec.Struct):
    text: str

    def __post_init__(self) -> None:
        self.text = self.text.replace("&", "&amp;")


@attrs.define
class Trail:
    steps: list[str]

    def __attrs_post_init__(self) -> None:
        self.steps.append("made")


@dataclass
class Thread:
    comments: dict[str, list[Comment]]


@dataclass(eq=False)
class Reading:
    name: str
    value: float
    before: Reading | None = None

    def __post_init__(self) -> None:
        self.name = self.name.strip()


def as_message(cls: type) -> Callable[[Any], object]:
    serializers = Serializers()
    serializers.register(cls)
    return serializers.encode


def as_argument(cls: type) -> Callable[[Any], object]:
    arguments = TypedArguments("add", [Parameter("value", cls, default=None, keyword_only=False)])
    return lambda value: arguments.pack((value,))


def as_result(cls: type) -> Callable[[Any], object]:
    return AnnotationCodec(cls, adds_web_form=True).pack


WAYS = pytest.mark.parametrize("way", [as_message, as_argument, as_result])


@pytest.fixture
def logs() -> Iterator[list[Any]]:
    reset_warnings()
    with capture_logs() as logs:
        yield logs


@WAYS
@pytest.mark.parametrize(
    ("value", "name"),
    [(Event(), "id"), (Comment("a & b"), "text"), (Trail([]), "steps"), (Thread({"a": [Comment("&")]}), "text")],
)
def test_non_idempotent_class_warns_once(logs: list[Any], way: Any, value: Any, name: str):
    encode, before = way(type(value)), repr(value)

    encode(value)
    encode(value)

    assert [one["fields"] for one in logs] == [[name]]
    assert repr(value) == before


@WAYS
def test_normalising_class_does_not_warn(logs: list[Any], way: Any):
    way(Reading)(Reading(" a ", math.nan, Reading("b", 1)))

    assert logs == []


class Limit(BaseModel):
    count: int = 1


class NamedLimit(Limit):
    name: str = ""


class Code(BaseModel):
    text: str | Decimal


class PlainLimit(Limit):
    note: str | None = None


class OpenLimit(BaseModel, extra="allow"):
    count: int


@dataclass
class Empty:
    pass


@dataclass
class Filled(Empty):
    count: int


@dataclass
class Outer:
    inner: list[Filled]


class Computed(BaseModel):
    count: int

    @computed_field
    def double(self) -> int:
        return 2 * self.count


class Renamed(msgspec.Struct, rename="camel", tag=True):
    first_name: str


class Aliased(BaseModel):
    first_name: str = Field(alias="firstName")


class Setting(BaseModel):
    value: str | Decimal | dict[str, Any]


@dataclass
class Guarded:
    name: str

    def __post_init__(self) -> None:
        self.lock, self.upper, self.handlers = threading.Lock(), self.name.upper(), [self.__post_init__]


@dataclass
class Payment:
    amount: int
    currency = "EUR"


@dataclass
class ForeignPayment(Payment):
    currency: str = "USD"


class Price(TypedDict):
    amount: str | Decimal


class Offer(BaseModel):
    price: Price


class Place(NamedTuple):
    lat: float
    lon: float


@pytest.mark.parametrize("way", [as_argument, as_result])
@pytest.mark.parametrize(
    ("annotation", "value", "names"),
    [
        (deque[Comment], deque([Comment("&")]), ["text"]),
        (list[Comment], [Comment("&")] * 200, ["text"]),
    ],
)
def test_changed_value_warns(logs, way, annotation, value, names):
    way(annotation)(value)

    assert [one["fields"] for one in logs] == [names]


@pytest.mark.parametrize("way", [as_argument, as_result])
@pytest.mark.parametrize(
    "value", [Offer(price={"amount": Decimal(7)}), Code(text=Decimal(7)), Setting(value=Decimal(7))], ids=repr
)
def test_scalar_that_a_union_would_read_as_text_is_refused(way, value):
    with pytest.raises((SerializationError, ValueError), match=r"Decimal in this .* would be read as a str"):
        way(type(value))(value)


SUBCLASSES = pytest.mark.parametrize(
    ("annotation", "value", "name"),
    [
        (Limit, NamedLimit(count=5, name="a"), "name"),
        (Empty, Filled(5), "count"),
        (Payment, ForeignPayment(5), "currency"),
    ],
)


@SUBCLASSES
def test_subclass_that_would_lose_a_field_is_refused_every_time(annotation, value, name):
    holder = make_dataclass("Holder", [("items", list[annotation])])

    for encode in (as_argument(holder), as_message(holder)):
        for _ in range(30):
            encode(holder([]))
            with pytest.raises(SerializationError, match=f"would lose its field '{name}'"):
                encode(holder([value]))


@SUBCLASSES
def test_result_has_only_the_fields_of_its_annotation(logs, annotation, value, name):
    codec = AnnotationCodec(annotation, adds_web_form=True)

    results = [codec.decode(codec.pack(value)) for _ in range(2)]

    assert [type(one) for one in results] == [annotation] * 2
    assert [one["fields"] for one in logs] == [[name]]


@pytest.mark.parametrize("way", [as_argument, as_result])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Limit, PlainLimit(count=5)),
        (Limit, NamedLimit(count=5)),
        (Code, Code(text="7")),
        (Guarded, Guarded("a")),
        (Limit, {"count": 5}),
        (Filled, {"count": 5, "name": None}),
        (OpenLimit, {"count": 5, "name": "a"}),
        (Renamed, {"type": "Renamed", "firstName": "a"}),
        (Outer, {"inner": [{"count": 5}]}),
        (Limit, {"count": "5"}),
        (Computed, {"count": 5, "double": 10}),
        (Aliased, {"firstName": "a"}),
        (Place, (1, 2)),
        (tuple[Limit, Any], (Limit(), Limit())),
    ],
)
def test_class_coercion_does_not_warn(logs, way, annotation, value):
    way(annotation)(value)

    assert logs == []


def test_json_message_refuses_infinity():
    serializers = Serializers()
    measured = serializers.register(msgspec.defstruct("Measured", [("value", float | None)]), codec="json")

    assert serializers.encode(measured(None))[1] == b'{"value":null}'
    with pytest.raises(SerializationError, match="JSON has no infinity"):
        serializers.encode(measured(math.inf))
