"""State that released versions accept, state across class changes, and the snapshots of transactions."""

import collections
import dataclasses
import datetime
from typing import Annotated, Any, Generic, Literal, TypeVar

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, PositiveInt, create_model
from structlog.testing import capture_logs
from typing_extensions import TypedDict

from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.storage.state_codec import StateCodec
from tests.integration import value_zoo as zoo
from tests.serialization import reset_warnings

T = TypeVar("T")


@dataclasses.dataclass
class Box(Generic[T]):
    content: T
    count: PositiveInt = 1


class Stock(TypedDict):
    count: PositiveInt


class Loose(BaseModel, extra="allow"):
    data: Any = None


class Contact(BaseModel):
    phone: str | None = None
    nick: str = Field("", min_length=3)
    tags: list[str] = []

    @pydantic.field_validator("phone")
    @classmethod
    def strip(cls, phone):
        return phone.strip()


class StrictContact(Contact, extra="forbid"):
    pass


def state(annotation):
    return StateCodec("state", annotation)


@pytest.mark.parametrize(
    ("annotation", "value", "warning"),
    [
        (Box[PositiveInt], Box(0), "constraint"),
        (Stock, {"count": 0}, "constraint"),
        (Loose, Loose(data=(1, 2)), "does not round-trip"),
        (Loose, Loose(due=datetime.date(2026, 1, 2)), "does not round-trip"),
        (collections.deque, collections.deque([(1, 2)]), "does not round-trip"),
    ],
)
def test_a_doubtful_value_that_released_versions_save_is_saved_with_one_warning(annotation, value, warning):
    reset_warnings()
    with capture_logs() as logs:
        state(annotation).encode(value)
        state(annotation).encode(value)

    assert [warning in one["event"] for one in logs] == [True]


def test_the_own_constraints_of_a_generic_class_are_enforced():
    with pytest.raises(ValueError, match=r"greater than 0 - at `\$.count`"):
        AnnotationCodec(Box[PositiveInt]).encode(Box(1, count=0))


def test_a_default_that_was_filled_in_at_load_is_stored_with_the_next_save():
    def line(default):
        return list[dataclasses.make_dataclass("Line", [("sku", str), ("count", int, default)])]

    loaded = state(line(1)).decode(msgspec.msgpack.encode([{"sku": "tea"}]))

    assert state(line(2)).decode(state(line(1)).encode(loaded))[0].count == 1


def test_a_new_field_of_a_pydantic_dataclass_gets_its_default():
    @pydantic.dataclasses.dataclass
    class Profile:
        tags: list[str] = Field(default_factory=list)

    assert state(Profile).decode(msgspec.msgpack.encode({})).tags == []


@pytest.mark.parametrize("cls", [Contact, StrictContact])
def test_a_model_with_invalid_defaults_and_a_mutated_default_is_stored_sent_and_restored(cls):
    contact, codec, call = cls(), state(cls), AnnotationCodec(cls)
    contact.tags.append("new")

    copies = [codec.decode(encode(contact)) for encode in (codec.encode, codec.encode_unchecked)]

    assert [dict(one) for one in (*copies, call.decode(call.pack(contact)))] == [dict(contact)] * 3


def test_strict_models_in_a_union_load_after_a_rollback_and_keep_the_new_field():
    def basket(**new):
        strict = {"extra": "forbid"}
        tea = create_model("Tea", __config__=strict, kind=(Literal["tea"], "tea"))
        cup = create_model("Cup", __config__=strict, kind=(Literal["cup"], "cup"), size=(int, 0), **new)
        return create_model("Basket", item=(Annotated[tea | cup, Field(discriminator="kind")], ...))

    old, new = basket(), basket(color=(str, ""))
    stored = state(new).encode(new(item={"kind": "cup", "size": 3, "color": "red"}))

    loaded = state(old).decode(stored)
    saved = state(old).with_unknown_fields(state(old).encode(loaded), stored)

    assert loaded.item.size == 3
    assert state(new).decode(saved).item.color == "red"


@pytest.mark.parametrize(
    ("value", "field", "new"),
    [
        (zoo.Insured(ssn="123-45", age=40), "age", 41),
        (zoo.Patient(ssn="123-45", pin="77"), "pin", pydantic.SecretStr("78")),
        (zoo.Card(number="4111 1234", tags="a"), "number", "42221234"),
        (zoo.Comment("a"), "full_text", "&"),
    ],
)
def test_a_snapshot_is_silent_and_changes_only_with_a_mutation(value, field, new):
    codec = state(type(value))
    reset_warnings()

    with capture_logs() as logs:
        before, again = codec.encode_unchecked(value), codec.encode_unchecked(value)
        restored = codec.decode(before) == value
        after = codec.encode_unchecked(zoo.changed(value, **{field: new}))

    assert before == again != after
    assert restored
    assert logs == []
