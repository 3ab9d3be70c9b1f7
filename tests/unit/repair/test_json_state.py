"""The JSON of stored values: what it shows, and that it converts back to the same value."""

import enum
import json
from collections import deque
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import IPv4Address
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import DescriptorProto
from hypothesis import assume, given
from hypothesis import strategies as st
from pydantic import (
    AliasChoices,
    AwareDatetime,
    Base64Bytes,
    BaseModel,
    ConfigDict,
    Field,
    RootModel,
    SecretStr,
    create_model,
    field_validator,
    model_validator,
)
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from dbgrains import State, StateMap
from dbgrains.interfaces.state_store import StoredValues
from dbgrains.repair.json_state.contents import ValueContent
from dbgrains.repair.json_state.mistakes import InvalidJsonError
from dbgrains.repair.json_state.states import states_of
from dbgrains.repair.json_state.to_json import MASK
from dbgrains.repair.json_state.values import NO_VALUE
from tests.support.migration import grain_with


class Color(enum.StrEnum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Point(NamedTuple):
    x: int
    data: bytes


@dataclass(frozen=True)
class Cell:
    row: int


class Options(TypedDict, total=False):
    size: int


class Cat(msgspec.Struct, tag=True, rename="camel"):
    whisker_count: int


class Dog(msgspec.Struct, tag=True):
    bone: bytes


class Card(BaseModel):
    kind: Literal["card"] = "card"
    name: str
    number: SecretStr


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"
    name: str
    number: str


class Wallet(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)
    owner_name: str = ""
    pin: str = Field("", repr=False)
    cards: list[Card | Cash] = []
    token: UUID = Field(default_factory=uuid4)


def state_of(annotation):
    return states_of(grain_with(value=State(annotation, default_factory=lambda: None)), None)["value"]


def stored(state, value):
    return state.converter.read(state.declared.codec.encode(value))


def through_text(value):
    return json.loads(msgspec.json.encode(value), parse_float=Decimal)


def shown(state, found, *, masks=True):
    return through_text(found.masked if masks else found.unmasked)


def replacement(state, given, before):
    """None if `given` changes nothing."""
    after = ValueContent(state.name, state.converter, before).after_put(given).value
    return None if after is before else after


def put(state, given, before=NO_VALUE):
    """The value after a put; `before` itself if nothing changes."""
    found = replacement(state, given, before) or before
    return None if found.payload is None else state.declared.codec.decode(found.payload)


def test_dict_with_objects_as_keys_is_put_as_pairs():
    assert put(state_of(dict[Cell, str]), {"$map": [[{"row": 1}, "a"]]}) == {Cell(1): "a"}


ZONES = st.sampled_from([UTC, timezone(timedelta(hours=9))])
TIMES = st.datetimes(datetime(1900, 1, 1), datetime(2200, 1, 1), timezones=ZONES)
TEXTS = st.text() | st.sampled_from(["NaN", "$bytes", "$map", "aGk=", "1", "2026-01-02T00:00:00Z"])
KEYS = [
    (str, TEXTS),
    (int, st.integers(-(2**63), 2**63 - 1)),
    (bytes, st.binary()),
    (UUID, st.uuids()),
    (date, st.dates()),
    (datetime, TIMES),
    (Color, st.sampled_from(Color)),
    (Level, st.sampled_from(Level)),
]
HASHABLE = [*KEYS, (bool, st.booleans()), (tuple[int, str], st.tuples(st.integers(0, 9), TEXTS))]
UNTYPED = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | TEXTS | st.binary(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS | st.integers(0, 9), inner, max_size=3),
    max_leaves=5,
)
LEAVES = [
    *HASHABLE,
    (int, st.integers(-(2**80), 2**80)),
    (float, st.floats(allow_nan=False)),
    (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    (time, st.times()),
    (timedelta, st.timedeltas(timedelta(days=-999), timedelta(days=999))),
    (IPv4Address, st.ip_addresses(v=4)),
    (Point, st.builds(Point, st.integers(0, 9), st.binary())),
    (Options, st.fixed_dictionaries({}, optional={"size": st.integers(0, 9)})),
    (Card, st.builds(Card, name=TEXTS, number=st.text(max_size=9))),
    (Any, UNTYPED),
]


@st.composite
def types_and_values(draw, depth=3):
    """An annotation, and a strategy for its values."""
    form = draw(st.sampled_from(["leaf", "list", "set", "dict", "optional", "dataclass", "model"])) if depth else "leaf"
    if form == "leaf":
        return draw(st.sampled_from(LEAVES))
    key, keys = draw(st.sampled_from(HASHABLE))
    if form == "set":
        return set[key], st.sets(keys, max_size=3)
    inner, values = draw(types_and_values(depth - 1))
    if form == "list":
        return list[inner], st.lists(values, max_size=3)
    if form == "dict":
        return dict[key, inner], st.dictionaries(keys, values, max_size=3)
    if form == "optional":
        return inner if inner is Any else inner | None, st.none() | values
    if form == "dataclass":
        cls = make_dataclass("Row", [("one_field", inner), ("label", key)])
        return cls, st.builds(cls, values, keys)
    config = ConfigDict(alias_generator=draw(st.sampled_from([None, to_camel])))
    cls = create_model("Row", __config__=config, one_field=(inner, ...), label=(key, ...))
    return cls, st.builds(cls.model_construct, one_field=values, label=keys)


@pytest.mark.gate
@given(st.data())
def test_json_of_any_value_converts_back(data):
    annotation, values = data.draw(types_and_values())
    state = state_of(annotation)
    one, other = (stored(state, data.draw(values)) for _ in range(2))
    value = state.declared.codec.decode(one.payload)

    assert not one.error
    assert replacement(state, shown(state, one), one) is None
    assert replacement(state, shown(state, one, masks=False), one) is None
    assert put(state, shown(state, one, masks=False)) == value
    try:
        replaced = put(state, shown(state, one, masks=False), other)
    except InvalidJsonError as error:
        assume("rounded" not in str(error))
        raise
    assert replaced == value


@given(st.data())
def test_key_of_any_map_converts_back(data):
    annotation, keys = data.draw(st.sampled_from([*KEYS, (str, st.just("$bytes:aGk="))]))
    state = states_of(grain_with(entries=StateMap(annotation, int)), None)["entries"]
    key = state.declared.key_codec.encode(data.draw(keys))

    assert list(state.content_of(StoredValues(1, {})).after_put({state.keys.name_of(key): 1}).entries) == [key]


NOON = datetime(2026, 12, 24, 12, tzinfo=UTC)

REPEATED = datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (bytes, b"hi", "aGk="),
        (create_model("Body", data=(str | bytes, ...)), {"data": b"hi"}, {"data": {"$bytes": "aGk="}}),
        (datetime | None, NOON, "2026-12-24T12:00:00+00:00"),
        (create_model("Due", at=(AwareDatetime, ...)), {"at": NOON}, {"at": "2026-12-24T12:00:00+00:00"}),
        (create_model("File", data=(Base64Bytes, ...)), {"data": b"aGk="}, {"data": "aGk="}),
        (dict[str, Any], {"at": NOON}, {"at": {"$datetime": "2026-12-24T12:00:00+00:00"}}),
        (datetime, REPEATED, "2027-10-31T02:30:00+01:00[Europe/Berlin]"),
        (dict[str, Any], {"at": REPEATED}, {"at": {"$datetime": "2027-10-31T02:30:00+01:00[Europe/Berlin]"}}),
        (dict[str, str], {"$bytes": "x"}, {"$map": [["$bytes", "x"]]}),
        (dict[int, float], {7: float("-inf")}, {"7": "-Infinity"}),
        (dict[Cell, int], {Cell(1): 2}, {"$msgpack": "gYGjcm93AQI="}),
        (str, "\ud83d", {"$msgpack": "xwMC7aC9"}),
        (set[int], {10, 9, -1}, [-1, 9, 10]),
        (deque[Decimal], deque([Decimal("19.90")]), ["19.90"]),
        (list[Cat | Dog], [Cat(3), Dog(b"hi")], [{"type": "Cat", "whisker_count": 3}, {"type": "Dog", "bone": "aGk="}]),
        (RootModel[list[bytes]], [b"hi"], ["aGk="]),
        (DescriptorProto, DescriptorProto(reserved_name=["id"]), {"reserved_name": ["id"]}),
    ],
)
def test_value_has_plain_json_where_its_type_allows(annotation, value, expected):
    state = state_of(annotation)
    value = annotation.model_validate(value) if hasattr(annotation, "model_validate") else value

    assert shown(state, stored(state, value)) == expected
    assert put(state, expected) == value


def wallet(*numbers):
    cards = [Card(name=f"card {number}", number=f"secret {number}") for number in numbers]
    state = state_of(Wallet)
    found = stored(state, Wallet(ownerName="Ada", pin="0815", cards=[*cards, Cash(name="coins", number="12")]))
    return state, found, shown(state, found)


def numbers_in(value):
    return [(card.name, card.number.get_secret_value()) for card in value.cards if isinstance(card, Card)]


def test_secrets_are_masked_and_survive_an_edit():
    state, before, line = wallet(1, 2)
    assert [line["pin"], *(card["number"] for card in line["cards"])] == [MASK, MASK, MASK, "12"]

    line["owner_name"], line["cards"][1]["name"] = "Ada L.", "new name"
    token = line.pop("token")
    after = put(state, line, before)

    assert (after.owner_name, after.pin, str(after.token)) == ("Ada L.", "0815", token)
    assert numbers_in(after) == [("card 1", "secret 1"), ("new name", "secret 2")]
    assert after.model_fields_set == {"owner_name", "pin", "cards"}


def test_items_keep_their_secrets_if_others_come_and_go():
    state, before, line = wallet(1, 2, 3)
    line["cards"][0:2] = [{"kind": "card", "name": "card 4", "number": "secret 4"}]

    assert numbers_in(put(state, line, before)) == [("card 4", "secret 4"), ("card 3", "secret 3")]


@pytest.mark.parametrize(
    "edit",
    [
        lambda cards: cards[::-1],
        lambda cards: [*cards, cards[0]],
        lambda cards: [card | {"name": "?"} for card in cards],
        lambda cards: [cards[1] | {"name": "?"}],
    ],
    ids=["reordered", "copied", "all edited", "edited and moved"],
)
def test_mask_without_a_single_secret_is_rejected(edit):
    state, before, line = wallet(1, 2)

    with pytest.raises(InvalidJsonError, match=r"value\.cards\[\d\]\.number: this mask matches no single"):
        put(state, line | {"cards": edit(line["cards"])}, before)


def test_mask_in_a_new_grain_is_rejected():
    state, _, line = wallet(1)

    with pytest.raises(InvalidJsonError) as raised:
        put(state, line)

    assert [path for path, _ in raised.value.mistakes] == ["value.pin", "value.cards[0].number"]


def test_removing_one_of_several_masks_is_rejected():
    state = state_of(list[SecretStr])

    with pytest.raises(InvalidJsonError, match="no single stored secret"):
        put(state, [MASK], stored(state, [SecretStr("a"), SecretStr("b")]))


class OldLogin(BaseModel):
    email: str
    password: SecretStr
    recovery: str


class Login(BaseModel):
    email: str
    password: SecretStr
    hint: str = ""

    @field_validator("email")
    @classmethod
    def has_at(cls, email):
        if "@" not in email:
            raise ValueError(f"{email} has no at sign")
        return email


def test_invalid_value_is_shown_as_stored_and_can_be_repaired():
    old, state = state_of(OldLogin), state_of(Login)
    before = state.converter.read(stored(old, OldLogin(email="nobody", password="hunter2", recovery="words")).payload)

    assert shown(state, before) == {"email": "nobody", "password": MASK, "recovery": MASK}
    assert "email Value error, *** has no at sign" in before.error
    assert replacement(state, shown(state, before), before) is None
    with pytest.raises(InvalidJsonError, match=r"value\.hint: this mask"):
        put(state, {"email": "a@b", "password": MASK, "hint": MASK}, before)
    after = replacement(state, {"email": "a@b", "password": MASK}, before)

    assert old.declared.codec.decode(after.payload) == OldLogin(email="a@b", password="hunter2", recovery="words")


def test_value_of_another_type_is_masked_if_the_declared_one_has_secrets():
    payload = stored(state_of(list[str]), ["hunter2"]).payload

    assert [shown(state, state.converter.read(payload)) for state in (state_of(Login), state_of(int))] == [
        MASK,
        ["hunter2"],
    ]


@dataclass
class Line:
    sku: str
    price: Decimal = Decimal(0)
    count: Annotated[int, msgspec.Meta(gt=0)] = 1
    id: int = field(default=0)


@pytest.mark.parametrize(
    ("given", "mistakes"),
    [
        (
            [{"sku": "a", "prize": 1}, {"sku": "b", "cout": 1}],
            r"\[0\]\.prize: .*did you mean 'price'.*\[1\]\.cout: .*did you mean 'count'",
        ),
        ([{"sku": 7}], r"value\[0\]\.sku: Expected `str`, got `int`"),
        ([{"sku": "a", "count": 0}], r"value\[0\]\.count: Expected `int` >= 1"),
        ([{"sku": "b"}, {"sku": "a", "id": 1234567890123456800}], r"value: a tool seems to have rounded"),
    ],
)
def test_mistake_names_its_field(given, mistakes):
    state = state_of(list[Line])

    with pytest.raises(InvalidJsonError, match=mistakes):
        put(state, given, stored(state, [Line("a", id=1234567890123456789)]))


def test_each_mistake_of_a_model_has_its_own_path():
    with pytest.raises(InvalidJsonError) as raised:
        put(state_of(list[Login]), [{"email": "nobody", "password": "hunter2", "hint": 7}])

    assert [path for path, _ in raised.value.mistakes] == ["value[0].email", "value[0].hint"]


def test_mask_does_not_become_text_in_another_class_of_a_union():
    state, before, line = wallet(1)
    line["cards"][0]["kind"] = "cash"

    with pytest.raises(InvalidJsonError, match="no single stored secret"):
        put(state, line, before)
    assert put(state_of(list[str]), [MASK]) == [MASK]


@dataclass
class OldLine:
    sku: str
    color: str


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        (lambda lines: [line | {"sku": "x"} for line in lines], ["x0", "x1", "x2"]),
        (lambda lines: [lines[0] | {"sku": "x"}, *lines[1:], {"sku": "new"}], ["x0", "b1", "b2", "new"]),
        (lambda lines: lines[1:], ["b1", "b2"]),
    ],
    ids=["all edited", "edited and appended", "removed beside equal ones"],
)
def test_list_items_keep_a_removed_field(edit, expected):
    state = state_of(list[Line])
    old = [OldLine(sku, str(number)) for number, sku in enumerate("abb")]
    before = state.converter.read(stored(state_of(list[OldLine]), old).payload)

    after = replacement(state, edit(shown(state, before)), before)

    assert [one["sku"] + one.get("color", "") for one in shown(state, after, masks=False)] == expected


class Renamed(BaseModel):
    price: str = Field(validation_alias=AliasChoices("price", "color"))
    sku: str


class Converted(BaseModel):
    price: str
    sku: str

    @model_validator(mode="before")
    @classmethod
    def convert(cls, data):
        return data | {"price": data["color"]} if "color" in data else data


@pytest.mark.parametrize("cls", [Renamed, Converted])
def test_former_name_of_a_field_does_not_undo_an_edit(cls):
    state = state_of(cls)
    before = state.converter.read(stored(state_of(OldLine), OldLine("a", "5")).payload)

    assert shown(state, before) == {"price": "5", "sku": "a"}
    assert put(state, {"price": "7", "sku": "a"}, before).price == "7"


@dataclass
class Money:
    amount: int
    currency: str


def to_cents(old: Money) -> Money:
    return Money(old.amount * {"EUR": 100}[old.currency], old.currency)


def test_value_whose_upgrade_fails_is_repaired_in_either_version():
    state = states_of(grain_with(value=State(Money, upgrade=to_cents)), None)["value"]
    before = state.converter.read(stored(state_of(Money), Money(25, "eur")).payload)

    assert shown(state, before) == {"$version": 1, "$value": {"amount": 25, "currency": "eur"}}
    assert before.error.startswith("its upgrade from version 1 fails with KeyError")
    assert replacement(state, shown(state, before), before) is None
    assert put(state, {"$version": 1, "$value": {"amount": 25, "currency": "EUR"}}, before) == Money(2500, "EUR")
    assert put(state, {"amount": 2500, "currency": "EUR"}, before) == Money(2500, "EUR")


def test_numbers_from_other_tools_keep_their_value():
    given = json.loads('{"sku": "a", "price": 0.10000000000000000001, "count": 5.0}', parse_float=Decimal)

    assert put(state_of(Line), given) == Line("a", Decimal("0.10000000000000000001"), 5)


def test_true_is_not_equal_to_one():
    state = state_of(dict[str, Any])

    assert put(state, {"a": True}, stored(state, {"a": 1}))["a"] is True


def test_message_keeps_its_unknown_fields():
    state, unknown = state_of(DescriptorProto), b"\xf8\x07\x05"
    before = stored(state, DescriptorProto.FromString(DescriptorProto(name="a").SerializeToString() + unknown))

    assert put(state, {"name": "b"}, before).SerializeToString() == b"\n\x01b" + unknown
    with pytest.raises(InvalidJsonError, match="nme"):
        put(state, {"nme": "b"}, before)


def test_message_with_invalid_base64_is_refused():
    with pytest.raises(InvalidJsonError, match="base64"):
        put(state_of(descriptor_pb2.UninterpretedOption), {"string_value": "data:image/png;base64,aGk="})


def test_message_with_an_extension_and_without_a_module_is_repaired():
    file = descriptor_pb2.FileDescriptorProto(name="stop.proto", package="transit", syntax="proto2")
    message = file.message_type.add(name="Stop")
    message.field.add(name="delay", number=1, type=5, label=1)
    message.extension_range.add(start=100, end=200)
    file.extension.add(name="next", number=100, type=11, type_name=".transit.Stop", label=1, extendee=".transit.Stop")
    descriptor = descriptor_pool.DescriptorPool().AddSerializedFile(file.SerializeToString())
    cls, extension = (
        message_factory.GetMessageClass(descriptor.message_types_by_name["Stop"]),
        descriptor.extensions_by_name["next"],
    )
    state, value = state_of(cls), cls(delay=1)
    value.Extensions[extension].delay = 2
    before = stored(state, value)

    after = put(state, shown(state, before) | {"delay": 3}, before)

    assert (after.delay, after.Extensions[extension].delay) == (3, 2)
