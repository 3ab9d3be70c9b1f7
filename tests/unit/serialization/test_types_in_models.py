"""Model fields that pydantic cannot read in their plain form round-trip at any depth."""

import dataclasses
import datetime
import enum
import re
from collections import OrderedDict, deque
from collections.abc import Sequence
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeAliasType, TypeVar
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import (
    AwareDatetime,
    Base64Bytes,
    Base64Str,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    Json,
    PlainSerializer,
    RootModel,
    SecretStr,
    create_model,
    field_serializer,
    field_validator,
)
from typing_extensions import TypedDict

from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.plain import as_shown
from tests.support.serialization import model_as_json, model_from_json

T = TypeVar("T")

AT = "2026-01-02T03:04:00+09:00"

TWICE_ENCODED = "WVdKalpBPT0="
"""Its content is base64 again, so a second decoding gives another value and no error."""


class Size(enum.Enum):
    SMALL = (1, 2)


class Point(msgspec.Struct):
    label: bytes


class Update(BaseModel):
    name: str = ""
    count: int = 0


class Login(BaseModel):
    word: SecretStr
    note: str = Field(default="", exclude=True)


@dataclasses.dataclass
class Box(Generic[T]):
    content: T


ENCODED = {
    "Base64Bytes": (Base64Bytes, TWICE_ENCODED),
    "Base64Str": (Base64Str, TWICE_ENCODED),
    "optional": (Base64Bytes | None, None),
    "list": (list[Base64Bytes] | None, [TWICE_ENCODED]),
    "keys": (dict[Base64Str, int], {TWICE_ENCODED: 1}),
    "Json": (Json[Any], '"[1]"'),
    "Json with a secret": (Json[Login], '{"word": "open", "note": "n"}'),
}

NEIGHBOURS = {
    "int": (int, 1),
    "bytes": (bytes, b"abcd"),
    "moment": (AwareDatetime, AT),
    "secret": (SecretStr, "open"),
    "excluded field": (Login, {"word": "open", "note": "n"}),
    "enum of tuples": (Size, Size.SMALL),
    "Struct": (Point, Point(b"abcd")),
}


def model_with(annotation, value, **settings):
    config = ConfigDict(arbitrary_types_allowed=True, **settings)
    return create_model("Message", part=(annotation, ...), __config__=config)(part=value)


def assert_arrives(model):
    for codec in AnnotationCodec(type(model)), AnnotationCodec(type(model), is_stored=True, writes_defaults=True):
        assert codec.decode(codec.pack(model)) == model
    assert model_from_json(type(model), model_as_json(model)) == model


@pytest.mark.slow
@pytest.mark.parametrize("neighbour", NEIGHBOURS)
@pytest.mark.parametrize("encoded", ENCODED)
def test_encoded_field_and_sibling_round_trip(encoded, neighbour):
    (kind, text), (other_kind, other) = ENCODED[encoded], NEIGHBOURS[neighbour]
    attachment = dataclasses.make_dataclass("Attachment", [("content", kind), ("other", other_kind)])

    assert_arrives(model_with(attachment, {"content": text, "other": other}))


@pytest.mark.parametrize(("kind", "value"), [(Base64Bytes, TWICE_ENCODED), (Size, Size.SMALL)], ids=["encoded", "enum"])
def test_encoded_value_works_in_any_container(kind, value):
    class Row(NamedTuple):
        content: kind

    class Entry(TypedDict):
        content: kind

    item, plain = dataclasses.make_dataclass("Item", [("content", kind)]), {"content": value}

    for annotation, given in [
        (Row, [value]),
        (Entry, plain),
        (Box[kind], plain),
        (tuple[int, item], (1, plain)),
        (tuple[item, ...], [plain, plain]),
        (Sequence[item], [plain]),
        (deque[item], [plain]),
        (OrderedDict[str, item], {"a": plain}),
        (item | int, plain),
        (item | int, 1),
    ]:
        assert_arrives(model_with(annotation, given))
    assert_arrives(RootModel[list[item]]([plain]))


def test_only_matching_union_member_is_encoded():
    class File(TypedDict):
        kind: Literal["file"]
        content: Base64Str

    class Text(TypedDict):
        kind: Literal["text"]
        content: str

    parts = [{"kind": "file", "content": TWICE_ENCODED}, {"kind": "text", "content": TWICE_ENCODED}]

    assert_arrives(model_with(list[Annotated[File | Text, Field(discriminator="kind")]], parts))


def test_aliased_dataclass_keeps_secret_and_untyped():
    fields = [("api_key", SecretStr), ("more_data", dict[Any, Any])]
    given = {"API_KEY": "open", "MORE_DATA": {1: b"\xff"}}
    model = create_model(
        "Settings",
        part=(dataclasses.make_dataclass("Access", fields), ...),
        __config__=ConfigDict(alias_generator=str.upper),
    )(PART=given)
    codec = AnnotationCodec(type(model), is_stored=True, writes_defaults=True)

    assert codec.decode(codec.pack(model)) == model


def test_string_is_not_coerced_to_enum():
    holiday = enum.Enum("Holiday", {"NEW_YEAR": datetime.date(2026, 1, 1)})

    assert_arrives(model_with(holiday | str, "2026-01-01"))


def test_model_in_dataclass_keeps_fields_set():
    state = model_with(Box[Login], {"content": {"word": "open"}})
    codec = AnnotationCodec(type(state), is_stored=True, writes_defaults=True)

    assert codec.decode(codec.pack(state)).part.content.model_fields_set == {"word"}


@pytest.mark.parametrize("kind", [Base64Bytes, Base64Str], ids=["Base64Bytes", "Base64Str"])
def test_old_pydantic_encoding_loads_bytes(kind):
    scan = dataclasses.make_dataclass("Scan", [("at", AwareDatetime), ("content", kind), ("raw", bytes)])
    model = model_with(scan, {"at": AT, "content": TWICE_ENCODED, "raw": b"abcd"})
    written = {"part": {"at": AT, "content": TWICE_ENCODED, "raw": "abcd"}}

    assert (
        AnnotationCodec(type(model), is_stored=True, writes_defaults=True).decode(msgspec.msgpack.encode(written))
        == model
    )
    assert model_from_json(type(model), msgspec.json.encode(written)) == model


def test_pydantic_only_field_keeps_aliased_values():
    @dataclasses.dataclass
    class Search:
        pattern: re.Pattern
        page_size: Annotated[int, Field(alias="pageSize")] = 10

    class Options(TypedDict, total=False):
        page_size: int

    assert_arrives(model_with(Search, {"pattern": "a+", "pageSize": 50}))
    assert_arrives(
        model_with(Json[Options], '{"PAGE_SIZE": 50}', alias_generator=lambda n: n.upper() if "_" in n else n)
    )


@dataclasses.dataclass(frozen=True)
class Paging:
    page_size: Annotated[int, Field(alias="pageSize")] = 10


@dataclasses.dataclass(frozen=True)
class Logo:
    content: Base64Str


@pytest.mark.parametrize("default", [Paging(50), Logo("YWJjZA=="), Point(b"abcd")], ids=["alias", "encoded", "Struct"])
def test_unreadable_default_round_trips(default):
    config = ConfigDict(arbitrary_types_allowed=True)

    assert_arrives(create_model("Message", part=(type(default), default), __config__=config)())


def test_untyped_json_secret_is_hidden_from_web():
    @dataclasses.dataclass
    class Event:
        details: Json[dict[str, Any]]

    model = model_with(Event, Event({"login": Login(word="open", note="n")}))
    codec = AnnotationCodec(type(model), adds_web_form=True)
    payload = codec.pack(model)

    assert codec.decode(payload).part.details == {"login": {"word": "open", "note": "n"}}
    assert as_shown(codec.decode, payload).part.details == {"login": {"word": "**********"}}


def test_typed_dict_model_encodes_as_declared_class():
    class User(BaseModel, extra="allow"):
        level: int = 0

    class Admin(User):
        level: int = 9
        word: SecretStr

    class Entry(TypedDict):
        user: User

    codec = AnnotationCodec(Entry, adds_web_form=True)

    assert codec.decode(codec.pack({"user": Admin(word="open")}))["user"].model_dump() == {"level": 9}


def test_lossy_field_serializer_is_skipped():
    @dataclasses.dataclass
    class Line:
        cents: Annotated[int, BeforeValidator(lambda euros: round(euros * 100)), PlainSerializer(lambda n: n / 100)]
        card: Annotated[str, BeforeValidator(str.strip), PlainSerializer(lambda _: "****")]
        tags: list[str]

        @field_validator("tags", mode="before")
        @classmethod
        def split(cls, text):
            return text.split(",")

        @field_serializer("tags")
        def join(self, tags):
            return ",".join(tags)

    assert_arrives(model_with(list[Line], [{"cents": 1.5, "card": "4711", "tags": "a,b"}]))


def test_json_subclass_secret_is_hidden_from_web():
    class Account(BaseModel, extra="allow"):
        name: str

    class WithKey(Account):
        key: SecretStr

    result = model_with(Box[Json[Account]], {"content": '{"name": "ann"}'})
    result.part.content = WithKey(name="ann", key="open")
    codec = AnnotationCodec(type(result), adds_web_form=True)

    assert as_shown(codec.decode, codec.pack(result)).part.content.model_dump() == {"name": "ann"}


def test_merely_equal_serializer_is_skipped():
    in_utc = PlainSerializer(lambda at: at.astimezone(datetime.UTC).isoformat())

    @dataclasses.dataclass
    class Card:
        name: Annotated[str, BeforeValidator(str.strip)]
        number: Annotated[str, PlainSerializer(lambda _: "****")] = dataclasses.field(compare=False)

    @dataclasses.dataclass
    class Payment:
        at: Annotated[datetime.datetime, BeforeValidator(lambda at: at), in_utc]
        card: Card

    sent = model_with(Payment, {"at": AT, "card": {"name": "ann", "number": "4711"}})
    codec = AnnotationCodec(type(sent))

    for read in codec.decode(codec.pack(sent)), model_from_json(type(sent), model_as_json(sent)):
        assert (read.part.at.isoformat(), read.part.card.number) == (AT, "4711")


def test_mistyped_aliased_default_round_trips():
    sent = create_model("Message", part=(Paging, Paging(page_size=None)))()

    assert AnnotationCodec(type(sent)).decode(AnnotationCodec(type(sent)).pack(sent)) == sent
    assert model_from_json(type(sent), model_as_json(sent)) == sent


@pytest.mark.parametrize(("kind", "text"), [(ZoneInfo, "UTC"), (re.Pattern, "a+")], ids=["ZoneInfo", "Pattern"])
def test_dataclass_secret_with_pydantic_only_type(kind, text):
    settings = dataclasses.make_dataclass("Settings", [("other", kind), ("word", SecretStr)])

    assert_arrives(model_with(settings, {"other": text, "word": "open"}))


Cents = TypeAliasType("Cents", Annotated[int, BeforeValidator(lambda n: n * 100), PlainSerializer(lambda n: n // 100)])


def test_alias_serializer_applies_in_typed_dict():
    class Price(TypedDict):
        net: Cents
        tax: Cents

    assert_arrives(model_with(Price, {"net": 5, "tax": 1}))


def test_inner_serializer_spares_sibling_model():
    line = dataclasses.make_dataclass("Line", [("price", Cents.__value__), ("change", Update)])
    sent = model_with(Box[line], {"content": {"price": 5, "change": {"count": 2}}})
    codec = AnnotationCodec(type(sent))

    read = codec.decode(codec.pack(sent)).part.content
    assert (read.price, read.change.model_fields_set) == (500, {"count"})


def test_alias_serializer_applies_in_model():
    assert_arrives(model_with(list[Cents], [5]))


@pytest.mark.parametrize(
    ("annotation", "given"),
    [(TypeAliasType("Updates", list[Update]), [{"count": 1}]), (Json[list[Update]], '[{"count": 1}]')],
    ids=["alias", "Json"],
)
def test_model_in_alias_or_json_keeps_fields_set(annotation, given):
    result = model_with(annotation, given)
    codec = AnnotationCodec(type(result))

    assert codec.decode(codec.pack(result)).part[0].model_fields_set == {"count"}


def test_secret_with_pydantic_only_type():
    assert_arrives(model_with(tuple[re.Pattern, SecretStr], ("a+", "open")))
