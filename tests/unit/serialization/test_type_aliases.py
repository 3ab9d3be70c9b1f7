"""The alias of a `type` statement is serialized as the type that it names."""

import dataclasses
import datetime
import typing
from collections import deque
from typing import Annotated, Generic, Literal, TypeAliasType, TypeVar

import pytest
from pydantic import AwareDatetime, BaseModel, Field

from dbgrains.serialization.codec import AnnotationCodec

T = TypeVar("T")

Many = TypeAliasType("Many", list[T], type_params=(T,))

AT = datetime.datetime.fromisoformat("2026-01-02T03:04:00+09:00")


class Card(BaseModel):
    kind: Literal["card"] = "card"


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"


class Paid(BaseModel, Generic[T]):
    kind: Literal["paid"] = "paid"
    by: T


def arrived(annotation, value):
    codec = AnnotationCodec(annotation)
    return codec.decode(codec.pack(value))


@pytest.mark.parametrize(
    ("named", "value"), [(Annotated[Card | Cash, Field(discriminator="kind")], Cash()), (AwareDatetime, AT)]
)
def test_may_name_pydantic_only_type(named, value):
    alias = TypeAliasType("Named", named)
    order = dataclasses.make_dataclass("Order", [("part", alias)])

    assert arrived(list[alias], [value]) == [value]
    assert arrived(order, order(value)) == order(value)


def test_datetime_argument_keeps_offset():
    assert arrived(Many[deque[datetime.datetime]], [deque([AT])])[0][0].utcoffset() == AT.utcoffset()


def test_generic_model_gets_argument():
    result = TypeAliasType("Result", Annotated[Paid[T] | Cash, Field(discriminator="kind")], type_params=(T,))

    assert arrived(result[Card], Paid[Card](by=Card())).by == Card()


def test_variadic_alias_keeps_arguments():
    types = typing.TypeVarTuple("types")
    row = TypeAliasType("Row", tuple[*types], type_params=(types,))

    assert arrived(row[AwareDatetime, int], (AT, 2)) == (AT, 2)


def test_parameters_work_in_any_order():
    key = TypeVar("key")
    by_key = TypeAliasType("ByKey", dict[key, tuple[T, Paid[T]]], type_params=(T, key))[datetime.date, str]
    order = dataclasses.make_dataclass("Order", [("part", by_key)])
    value = {"2026-01-01": (AT.date(), Paid[datetime.date](by=AT.date()))}

    assert arrived(by_key, value) == value
    assert arrived(order, order(value)) == order(value)
