"""Calling methods with JSON, as web clients and the CLI do."""

import datetime
import json
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple, Self, TypedDict

import pydantic
import pytest
from google.protobuf import any_pb2

from dbgrains import Grain, Outcome, SerializationError
from dbgrains.core.grains.protobuf import rpc
from dbgrains.json_api.method import ArgumentsError, ProtoJson, TypedJson
from dbgrains.serialization.references import NO_CALLER


class Tax(Enum):
    FULL = 0.19
    REDUCED = (0.07, "food")


class Slot(NamedTuple):
    at: datetime.datetime
    seats: int = 1


class Options(TypedDict, total=False):
    until: datetime.time


class Guest(pydantic.BaseModel):
    comes: datetime.datetime | None = None


@dataclass
class Visit:
    name: str
    at: datetime.datetime | None = None
    tax: Tax = Tax.FULL
    next: Self | None = None


class Diary(Grain):
    async def plan(
        self,
        visits: list[Visit],
        slots: dict[datetime.time, tuple[Slot, str]] = {},  # noqa: B006
        options: Options = {},  # noqa: B006
        guest: Guest = Guest(),  # noqa: B008
        fee: Decimal = Decimal(0),
    ) -> None: ...


PLAN = TypedJson(Diary.contract().methods["plan"])


def planned(**arguments: Any) -> tuple[Any, ...]:
    return arguments_of(json.dumps(arguments).encode())


def arguments_of(body):
    """The arguments that the grain gets."""
    call = PLAN.call(body, NO_CALLER)
    found: list[Any] = []
    for _, invoke in PLAN.method.invokers(lambda _, *values: found.extend(values)):
        if _ is type(call):
            invoke(None, call)
    return tuple(found)


def test_web_form_times_are_accepted():
    morning = datetime.datetime(2026, 5, 1, 8, 30)

    visits, slots, options, guest = planned(
        visits=[{"name": "2026-05-01T08:30", "at": "2026-05-01T08:30"}, {"name": "b", "at": "2026-05-01 08:30Z"}],
        slots={"08:30": [["2026-05-01T08:30", 2], "08:30"]},
        options={"until": "17:00"},
        guest={"comes": "2026-05-01T08:30"},
    )

    assert visits == [Visit("2026-05-01T08:30", morning), Visit("b", morning.replace(tzinfo=datetime.UTC))]
    assert slots == {datetime.time(8, 30): (Slot(morning, 2), "08:30")}
    assert (options, guest) == ({"until": datetime.time(17)}, Guest(comes=morning))


def test_short_time_preserves_decimal_precision():
    body = b'{"visits": [{"name": "a", "at": "2026-05-01T08:30", "tax": 0.19}], "fee": 1.123456789012345678}'

    visits, *_, fee = arguments_of(body)

    assert (fee, visits[0].tax) == (Decimal("1.123456789012345678"), Tax.FULL)


@pytest.mark.parametrize("at", ["2026-05-01T08", "2026-05-01T25:00", "tomorrow", "08:30"])
def test_invalid_time_is_rejected_with_path(at: str):
    with pytest.raises(ArgumentsError, match="RFC3339") as caught:
        planned(visits=[{"name": "a", "at": at}])

    assert caught.value.path == "visits[0].at"


def test_recursive_classes_and_enums_work():
    inner = {"name": "b", "tax": [0.07, "food"]}

    (visits,) = planned(visits=[{"name": "a", "next": inner}])

    assert visits == [Visit("a", next=Visit("b", tax=Tax.REDUCED))]
    assert json.loads(PLAN.encode_response(visits))[0]["next"]["tax"] == [0.07, "food"]
    with pytest.raises(ArgumentsError, match="Invalid enum value") as caught:
        planned(visits=[{"name": "a", "tax": 0.5}])
    assert caught.value.path == "visits[0].tax"


def test_unserializable_protobuf_gives_stream_error():
    method = ProtoJson(rpc("feed", "Run", "run", None, any_pb2.Any, stream=True))

    with pytest.raises(SerializationError, match=r"feed\.Run: its result is not JSON") as raised:
        method.encode_response(any_pb2.Any(type_url="type.googleapis.com/not.Known"))

    assert raised.value.outcome is Outcome.RAN
