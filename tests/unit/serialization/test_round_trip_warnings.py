"""The warning for classes whose `__post_init__` changes a value during deserialization."""

from __future__ import annotations

import math
import threading
import uuid
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, NamedTuple

import attrs
import msgspec
import pytest
from pydantic import BaseModel, Field, computed_field
from structlog.testing import capture_logs
from typing_extensions import TypedDict

from dbgrains.core.grains.codec import Parameter, TypedArguments
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization import changes as read_back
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


def as_result_or_state(cls: type) -> Callable[[Any], object]:
    return AnnotationCodec(cls).pack


WAYS = pytest.mark.parametrize("way", [as_message, as_argument, as_result_or_state])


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


def test_later_change_is_detected(logs: list[Any]):
    encode = as_message(Comment)
    for _ in range(read_back.FIRST_VALUES):
        encode(Comment("plain"))

    for _ in range(read_back.SAMPLE_INTERVAL):
        encode(Comment("a & b"))

    assert len(logs) == 1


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


@pytest.mark.parametrize("way", [as_argument, as_result_or_state])
@pytest.mark.parametrize(
    ("annotation", "value", "names"),
    [
        (deque[Comment], deque([Comment("&")]), ["text"]),
        (list[Comment], [Comment("&")] * 2000, ["text"]),
        (Offer, Offer(price={"amount": Decimal(7)}), ["price"]),
        (Code, Code(text=Decimal(7)), ["text"]),
        (Setting, Setting(value=Decimal(7)), ["value"]),
        (Limit, NamedLimit(count=5, name="a"), ["name"]),
        (Empty, Filled(5), ["count"]),
        (Payment, ForeignPayment(5), ["currency"]),
    ],
)
def test_changed_value_warns(logs, way, annotation, value, names):
    way(annotation)(value)

    assert [one["fields"] for one in logs] == [names]


@pytest.mark.parametrize("way", [as_argument, as_result_or_state])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Limit, PlainLimit(count=5)),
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


def test_check_uses_custom_codec(logs):
    serializers = Serializers()
    measured = serializers.register(msgspec.defstruct("Measured", [("value", float | None)]), codec="json")

    serializers.encode(measured(math.inf))

    assert [one["fields"] for one in logs] == [["value"]]
