"""State that released versions accept, state across class changes, and the snapshots of transactions."""

import asyncio
import collections
import contextvars
import dataclasses
import datetime
import uuid
from collections.abc import Iterable
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, PositiveInt, create_model
from structlog.testing import capture_logs
from typing_extensions import TypedDict

from dbgrains import Cluster, Grain, GrainError, State, transaction
from dbgrains.errors import StorageCorruptError
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.plain import as_stored
from dbgrains.serialization.web import json_reader
from dbgrains.state.encoding.codec import StateCodec
from tests.support import sample_values as zoo
from tests.support.serialization import reset_warnings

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
    price: Decimal = Field(Decimal(0), gt=0)
    sizes: tuple[int, ...] = Field((), min_length=1)
    tags: list[str] = []

    @pydantic.field_validator("phone")
    @classmethod
    def strip(cls, phone):
        return phone.strip()


class StrictContact(Contact, extra="forbid"):
    pass


def state(annotation):
    return StateCodec("state", annotation)


@pytest.mark.parametrize(("annotation", "value"), [(Box[PositiveInt], Box(0)), (Stock, {"count": 0})])
def test_constraint_that_old_data_may_break_is_enforced_for_new_data(annotation, value):
    stored = msgspec.msgpack.encode(value)

    assert state(annotation).decode(stored) == as_stored(AnnotationCodec(annotation).decode, stored) == value
    with pytest.raises(ValueError, match="greater than 0"):
        AnnotationCodec(annotation).encode(value)
    with pytest.raises(TypeError, match="greater than 0"):
        state(annotation).encode(value)
    with pytest.raises(ValueError, match="greater than 0"):
        json_reader(annotation)(msgspec.json.encode(value))


@pytest.mark.parametrize(
    ("annotation", "value", "part"),
    [
        (Loose, Loose(data=(1, 2)), "value.data is of type tuple"),
        (Loose, Loose(data={"on": [datetime.date(2026, 1, 2)]}), r"value.data\['on'\]\[0\] is of type date"),
        (Loose, Loose(due=datetime.date(2026, 1, 2)), "value.due is of type date"),
        (collections.deque, collections.deque([(1, 2)]), "value is of type tuple"),
    ],
)
def test_untyped_part_that_would_load_as_another_type_is_refused(annotation, value, part):
    with pytest.raises(TypeError, match=part):
        state(annotation).encode(value)


def test_generic_constraints_are_enforced():
    with pytest.raises(ValueError, match=r"greater than 0 - at `\$.count`"):
        AnnotationCodec(Box[PositiveInt]).encode(Box(1, count=0))


def test_filled_default_persists_on_next_save():
    def line(default):
        return list[dataclasses.make_dataclass("Line", [("sku", str), ("count", int, default)])]

    loaded = state(line(1)).decode(msgspec.msgpack.encode([{"sku": "tea"}]))

    assert state(line(2)).decode(state(line(1)).encode(loaded))[0].count == 1


def test_new_dataclass_field_gets_default():
    @pydantic.dataclasses.dataclass
    class Profile:
        tags: list[str] = Field(default_factory=list)

    assert state(Profile).decode(msgspec.msgpack.encode({})).tags == []


@pytest.mark.parametrize("cls", [Contact, StrictContact])
def test_invalid_and_mutated_defaults_round_trip(cls):
    contact, codec, call = cls(), state(cls), AnnotationCodec(cls)
    contact.tags.append("new")

    copies = [codec.decode(encode(contact)) for encode in (codec.encode, codec.encode_unchecked)]

    assert [dict(one) for one in (*copies, call.decode(call.pack(contact)))] == [dict(contact)] * 3


class Profile(Grain, transactional=False):
    contact = State(Contact, default_factory=Contact)

    async def rename(self, nick: str, phone: str | None) -> None:
        self.contact.value.nick = nick
        await self.contact.save()

        async def leave_unsaved() -> None:
            self.contact.value.phone = phone

        await asyncio.create_task(leave_unsaved(), context=contextvars.Context())  # only a background task may do so

    @transaction
    async def fail(self) -> None:
        self.contact.value.nick = "failed"
        raise GrainError("no")

    async def nick(self) -> str:
        return self.contact.value.nick


@pytest.mark.parametrize("unsaved_phone", ["1", None], ids=["valid", "validator raises AttributeError"])
async def test_invalid_defaults_roll_back(unsaved_phone):
    async with Cluster("profiles", kinds=[Profile]) as cluster:
        profile = cluster.grain(Profile, "a")
        await profile.rename("ada", unsaved_phone)

        with pytest.raises(GrainError, match="no"):
            await profile.fail()

        assert await profile.nick() == "ada"


class AliasedAccount(BaseModel, extra="forbid"):
    cents: int = Field(0, validation_alias=pydantic.AliasChoices("cents", "balance"))


class MigratedAccount(BaseModel, extra="forbid"):
    cents: int = Field(0, le=1000)

    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"cents" if key == "balance" else key: value for key, value in data.items()}


@pytest.mark.parametrize("cls", [AliasedAccount, MigratedAccount])
def test_strict_model_drops_only_unread_keys(cls):
    assert state(cls).decode(msgspec.msgpack.encode({"balance": 500, "removed": 1})).cents == 500


@pytest.mark.parametrize("others", [{}, {"removed": 1}])
def test_invalid_migrated_value_is_not_defaulted(others):
    with pytest.raises(StorageCorruptError, match="less than or equal to 1000"):
        state(MigratedAccount).decode(msgspec.msgpack.encode({"balance": 5000} | others))


TOKYO_NOON = datetime.datetime.fromisoformat("2026-01-02T12:00:00+09:00")


class EventDict(TypedDict):
    at: datetime.datetime


@pydantic.with_config(pydantic.ConfigDict(extra="allow"))
class OpenEventDict(TypedDict):
    at: datetime.datetime


@pytest.mark.parametrize(("annotation", "extra"), [(OpenEventDict, "ignore"), (EventDict, "allow")])
def test_typed_dict_keeps_allowed_extras(annotation, extra):
    cls = create_model("Log", __config__={"extra": extra}, event=(annotation, ...))
    event = {"at": TOKYO_NOON, "note": 1}

    assert state(cls).decode(state(cls).encode(cls(event=event))).event == event


@dataclasses.dataclass
class Event:
    at: datetime.datetime


class EventTuple(NamedTuple):
    at: datetime.datetime


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Event, {"at": TOKYO_NOON}),
        (Event, dataclasses.make_dataclass("Other", [("at", datetime.datetime)])(TOKYO_NOON)),
        (Event, create_model("Other", at=(datetime.datetime, ...))(at=TOKYO_NOON)),
        (EventTuple, (TOKYO_NOON,)),
    ],
)
@pytest.mark.parametrize("options", [{"is_stored": True}, {"adds_web_form": True}])
def test_substitute_class_keeps_offset(annotation, value, options):
    codec = AnnotationCodec(annotation, **options)

    assert codec.decode(codec.pack(value)).at.isoformat() == TOKYO_NOON.isoformat()


def test_iterable_annotation_is_allowed():
    codec = state(Iterable[Event])

    assert codec.decode(codec.encode([Event(TOKYO_NOON)])) == [Event(TOKYO_NOON)]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (uuid.UUID | str, uuid.UUID(int=1)),
        (Decimal | str, Decimal(1)),
        (datetime.datetime | str, TOKYO_NOON),
        (datetime.date | str, TOKYO_NOON.date()),
        (Path | str, Path("a")),
        (datetime.datetime | datetime.date, TOKYO_NOON.date()),
    ],
)
def test_union_in_message_keeps_member(annotation, value):
    message, serializers = create_model("Message", item=(annotation, ...))(item=value), Serializers()
    serializers.register(type(message))

    wire, payload = serializers.encode(message)

    assert (
        serializers.decoder(wire)(payload) == serializers.decoder(wire)(message.model_dump_json().encode()) == message
    )


def test_strict_union_survives_downgrade():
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
def test_snapshot_changes_only_on_mutation(value, field, new):
    codec = state(type(value))
    reset_warnings()

    with capture_logs() as logs:
        before, again = codec.encode_unchecked(value), codec.encode_unchecked(value)
        restored = codec.decode(before) == value
        after = codec.encode_unchecked(zoo.changed(value, **{field: new}))

    assert before == again != after
    assert restored
    assert logs == []
