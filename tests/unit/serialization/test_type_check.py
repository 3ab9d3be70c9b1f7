"""The type check passes only values for which the trial decode would store the same bytes, without a change."""

import datetime as dt
import enum
import random
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from functools import reduce
from typing import Annotated, Any, Literal, NotRequired, ReadOnly, Required, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, PlainSerializer, create_model

from dbgrains import Cluster, Grain, State
from dbgrains.serialization import type_check as module
from dbgrains.serialization.changes import changes
from dbgrains.state.encoding import codec as codec_module
from dbgrains.state.encoding.codec import StateCodec
from dbgrains.state.encoding.type_check_probe import is_type_check_sound

Size = enum.Enum("Size", {"SMALL": "s", "LARGE": "l"})
Huge = enum.Enum("Huge", {"ONE": 2**70})
Rank = enum.IntEnum("Rank", "LOW HIGH")
Rights = enum.IntFlag("Rights", "READ WRITE")


class Labelled(str, enum.Enum):  # noqa: UP042
    RED = "r", "Red"

    def __new__(cls, value, label):
        member = str.__new__(cls, label)
        member._value_ = value
        return member


class Text(str):
    pass


NOON = dt.datetime(2026, 1, 2, 12, 0, 0, 7)
ZONES = [None, dt.UTC, *(dt.timezone(dt.timedelta(seconds=n)) for n in (0, -3600, 19800, 30)), ZoneInfo("Europe/Rome")]
TIMES = [time.replace(tzinfo=zone) for time in (NOON, dt.datetime.min, dt.datetime.max) for zone in ZONES]
TIMES += [pydantic.TypeAdapter(dt.datetime).validate_python(f"2026-01-02T03:04:05{zone}") for zone in ("Z", "+09:00")]
INTS = [1, 5, 0, -1, 2**63, 2**70]
FLOATS = [1.5, 0.0, -0.0, 1e300, float("nan"), float("inf")]
STRINGS = ["A", "", "a", " A ", "too long", "\u00e9", "\ud800", "__pydantic_defaults__"]
DECIMALS = [Decimal(text) for text in ("1.50", "-0", "1E+3", "0.001", "NaN", "Infinity")]

SCALARS = [
    (int, INTS), (float, FLOATS), (str, STRINGS), (bool, [True, False]), (bytes, [b"a", b"\xff"]), (Decimal, DECIMALS),
    (dt.datetime, TIMES), (dt.date, [NOON.date(), dt.date.min]), (UUID, [UUID(int=7)]), (Size, list(Size)),
    (Rank, list(Rank)), (Rights, [Rights.READ, Rights(3)]), (Literal["A", "a"], STRINGS), (Literal[1, 5], INTS),
    (Literal[True, 0], [True, 0]), (Any, [1, NOON]), (int | str, [1, "1"]), (pydantic.AwareDatetime, TIMES),
    (pydantic.UUID4, [UUID(int=7)]), (pydantic.FiniteFloat, FLOATS), (pydantic.StrictInt, INTS),
    (Annotated[int, Field(gt=0, multiple_of=5)], INTS), (Annotated[Decimal, Field(decimal_places=2)], DECIMALS),
    (Annotated[str, pydantic.StringConstraints(strip_whitespace=True, max_length=3)], STRINGS),
    (Annotated[str, Field(pattern="^A")], STRINGS), (Annotated[bytes, Field(max_length=0)], [b"", b"a"]),
    (Annotated[str, AfterValidator(str.upper)], STRINGS), (Annotated[int, AfterValidator(abs)], INTS),
    (Annotated[int, BeforeValidator(lambda n: n + 1)], INTS), (Annotated[int, PlainSerializer(lambda n: -n)], INTS),
    (Labelled, list(Labelled)), (Huge, list(Huge)), (pydantic.Json[int], INTS), (pydantic.Base64Str, STRINGS),
]  # fmt: skip
STRAYS = [*(values[0] for _, values in SCALARS), None, Text("A"), (1,), {1}, [None], {"a": 1}, object()]

CONFIGS = [
    {"extra": "forbid"}, {"extra": "allow"}, {"frozen": True}, {"strict": True}, {"use_enum_values": True},
    {"str_to_upper": True}, {"str_max_length": 2}, {"allow_inf_nan": False}, {"populate_by_name": True},
    {"alias_generator": str.upper}, {"validate_default": True},
    {"alias_generator": str.upper, "validate_by_alias": False, "validate_by_name": True},
]  # fmt: skip


def random_type(rng, depth):
    """An annotation, and a function that makes values for it. These are not validated, and many are invalid."""
    shape = rng.choice(["scalar"] * 4 + ["list", "dict", "optional", "model", "union"] * (depth > 0))
    if shape == "model":
        return random_model(rng, depth - 1)
    if shape == "scalar":
        annotation, values = rng.choice(SCALARS[:10] if rng.random() < 0.5 else SCALARS)
        return annotation, lambda: rng.choice(STRAYS if rng.random() < 0.05 else values)
    inner, make = random_type(rng, depth - 1)
    if shape == "optional":
        return inner | None, lambda: rng.choice([None, make()])
    if shape == "union":
        other, make_other = random_type(rng, depth - 1)
        return inner | other, lambda: rng.choice([make, make_other])()
    limit = Field(**rng.choice([{}, {}, {"min_length": 1}, {"max_length": 1}]))
    if shape == "list":
        return Annotated[list[inner], limit], lambda: [make() for _ in range(rng.randrange(3))]
    key, keys = rng.choice([(str, STRINGS), (int, INTS), (pydantic.PositiveInt, INTS)])
    return Annotated[dict[key, inner], limit], lambda: {rng.choice([*keys, True]): make()}


def random_model(rng, depth):
    fields, makers, validators = {}, {}, {}
    for name in rng.sample("abc", rng.randint(1, 3)):
        annotation, makers[name] = random_type(rng, depth)
        options = rng.choice([{}] * 9 + [{"default": None}, {"alias": "b"}, {"alias": "x"}, {"exclude": True}])
        fields[name] = annotation, Field(**options)
    if rng.random() < 0.1:
        validators["rule"] = pydantic.model_validator(mode="after")(lambda model: model.model_copy(update={"a": 1}))
    config = rng.choice([{}] * len(CONFIGS) + CONFIGS)
    cls = create_model("Model", __config__=config, __validators__=validators, **fields)
    subclass = create_model("Sub", __base__=cls, more=(int, 1))

    def make():
        value = (subclass if rng.random() < 0.05 else cls).model_construct()
        vars(value).update({name: make() for name, make in makers.items() if rng.random() < 0.97})
        value.model_fields_set.update(name for name in makers if rng.random() < 0.8)
        return value

    return cls, make


@pytest.mark.gate
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("first_seed", range(0, 240, 60))
def test_check_agrees_with_the_trial(first_seed):
    passed = 0
    for seed in range(first_seed, first_seed + 60):
        cls, make = random_model(rng := random.Random(seed), depth=2)
        annotation, wrap = rng.choice([(cls, lambda one: one), (dict[str, list[cls | None]], lambda one: {"k": [one]})])
        codec = StateCodec("state", annotation)
        for value in (wrap(make()) for _ in range(40)):
            payload = loaded = None
            with suppress(Exception):
                payload, loaded = codec.encode_and_load(value)
            if loaded is value:
                passed += 1
                expected, copy = codec.encode_and_copy(value)
                assert (payload, list(changes(codec.node, value, copy))) == (expected, []), f"seed {seed}"

    assert 200 < passed < 1500


OBJECTS = [{}, {"a": [1, {2: None}]}, {1: "a"}, {Text("a"): 1}, {"a": (1,)}, {"a": [NOON]}, {(1,): 2}]
UNTYPED = [(Any, [1, NOON, *OBJECTS]), (dict[str, Any], OBJECTS), (dict, OBJECTS)]


def random_dataclass(rng, depth):
    types = {name: random_field(rng, depth) for name in rng.sample(["a", "b", "_c"], rng.randint(1, 3))}
    fields = [(name, one[0]) for name, one in types.items()]
    if rng.random() < 0.3:
        return random_typed_dict(rng, types)
    if rng.random() < 0.3:
        cls = msgspec.defstruct("Record", fields, array_like=rng.random() < 0.3)
        subclass = msgspec.defstruct("Sub", [("more", int, 1)], bases=(cls,))
    else:
        cls = make_dataclass("Record", fields, slots=rng.random() < 0.3)
        subclass = make_dataclass("Sub", [("more", int, 1)], bases=(cls,))
    return cls, lambda: (subclass if rng.random() < 0.05 else cls)(*(make() for _, make in types.values()))


def random_typed_dict(rng, types):
    items = {name: rng.choice([Required, NotRequired, ReadOnly])[annotation] for name, (annotation, _) in types.items()}
    options = rng.choice([{}, {"closed": True}, {"extra_items": int}])

    def make():
        value = {name: types[name][1]() for name in rng.sample(list(types), len(types)) if rng.random() < 0.95}
        return value | {"more": "a"} if rng.random() < 0.05 else value

    return TypedDict("Record", items, **options), make


def random_field(rng, depth):
    shape = rng.choice(["scalar"] * 3 + ["list", "dict", "optional", "dataclass"] * (depth > 0))
    if shape == "dataclass":
        return random_dataclass(rng, depth - 1)
    if shape == "scalar":
        annotation, values = rng.choice([*SCALARS[:14], (Labelled, list(Labelled)), *UNTYPED])
        return annotation, lambda: rng.choice(STRAYS if rng.random() < 0.05 else values)
    inner, make = random_field(rng, depth - 1)
    if shape == "optional":
        return inner | None, lambda: rng.choice([None, make()])
    if shape == "list":
        annotation, cls, other = rng.choice([(list[inner], list, tuple), (tuple[inner, ...], tuple, list)])
        return annotation, lambda: rng.choice([cls] * 9 + [other])(make() for _ in range(rng.randrange(3)))
    key, keys = rng.choice([(str, STRINGS), (int, INTS)])
    return dict[key, inner], lambda: {rng.choice([*keys, True]): make()}


@pytest.mark.gate
@pytest.mark.parametrize("first_seed", range(0, 240, 120))
def test_check_of_dataclasses_agrees_with_the_trial(first_seed):
    passed = 0
    for seed in range(first_seed, first_seed + 120):
        cls, make = random_dataclass(random.Random(seed), depth=2)
        codec = StateCodec("state", cls)
        for value in (make() for _ in range(20)):
            payload = loaded = None
            with suppress(TypeError):
                payload, loaded = codec.encode_and_load(value)
            if loaded is value:
                passed += 1
                expected, copy = codec.encode_and_copy(value)
                assert (payload, list(changes(codec.node, value, copy))) == (expected, []), f"seed {seed}"

    assert 600 < passed < 2200


@dataclass
class Item:
    name: str
    size: Size | None = None
    tags: list[str] = field(default_factory=list)


@dataclass
class Trimmed:
    name: str

    def __post_init__(self):
        self.name = self.name.strip()


def test_ordinary_dataclass_needs_no_trial():
    items = [Item("a", Size.SMALL, ["b"]), Item("c")]

    assert StateCodec("state", list[Item]).encode_and_load(items)[1] is items


def test_typed_dict_with_a_zoned_time_needs_no_trial():
    class Meeting(TypedDict, closed=True):
        at: ReadOnly[dt.datetime]
        room: NotRequired[str]

    codec = StateCodec("state", Meeting)
    meeting = {"at": dt.datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Rome"))}

    payload, loaded = codec.encode_and_load(meeting)

    assert loaded is meeting
    assert repr(codec.decode(payload)) == repr(meeting)


def test_dataclass_that_loads_differently_gets_the_trial():
    cached, padded = Item("a"), Trimmed("a")
    cached.total, padded.name = 3, " b "

    assert not hasattr(StateCodec("state", Item).encode_and_load(cached)[1], "total")
    assert StateCodec("state", Trimmed).encode_and_load(padded)[1].name == "b"


class Line(BaseModel):
    quantity: int = Field(1, gt=0)
    added: dt.datetime = NOON
    tags: list[str] = []


class Order(BaseModel):
    lines: list[Line] = []


class Cart(Grain, transactional=True):
    order = State(Order, default_factory=Order)
    archive = State(Order, default_factory=Order)

    async def add(self, quantity: int) -> list[int]:
        self.order.value.lines.append(Line())
        self.order.value.lines[-1].quantity = quantity
        return [len(self.order.value.lines), len(self.archive.value.lines)]

    async def keep(self) -> None:
        self.order.value.lines.append(Line())
        self.archive.value = Order.model_construct(lines=self.order.value.lines)


async def test_invalid_value_is_rolled_back_and_shared_one_is_copied():
    async with Cluster("carts", kinds=[Cart]) as cluster:
        cart = cluster.grain(Cart, "ada")
        await cart.keep()

        with pytest.raises(Exception, match="greater than 0"):
            await cart.add(0)

        assert await cart.add(2) == [2, 1]


def test_ordinary_model_needs_no_trial():
    order = Order(lines=[Line(tags=["a"])])

    assert StateCodec("state", Order).encode_and_load(order)[1] is order


def test_model_with_a_missing_field_needs_no_trial():
    class Patch(BaseModel):
        title: str | pydantic.MISSING = pydantic.MISSING

    codec, patches = StateCodec("state", list[Patch]), [Patch(), Patch(title="new")]

    payload, loaded = codec.encode_and_load(patches)

    assert loaded is patches
    assert codec.decode(payload) == patches
    patches[0].title = 5
    with pytest.raises(TypeError):
        codec.encode(patches)


class Words(BaseModel):
    kind: Literal["words"] = "words"
    content: str


class Picture(BaseModel):
    kind: Literal["picture"] = "picture"
    content: str


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (str | list[Words | Picture], [Picture(content="a"), Words(content="b")]),
        (Annotated[Words | Picture, Field(discriminator="kind")], Picture(content="a")),
        (create_model("Link", url=(str, ...)) | Words | None, Words(content="a")),
        (int | str, "1"),
    ],
)
def test_union_of_distinct_members_needs_no_trial(annotation, value):
    message = create_model("Message", part=(annotation, ...))(part=value)
    codec = StateCodec("state", type(message))

    payload, loaded = codec.encode_and_load(message)

    assert loaded is message
    assert codec.decode(payload) == message


def test_union_that_converts_its_value_gets_the_trial():
    model = create_model("Message", part=(int | str, Field(union_mode="left_to_right")))

    assert StateCodec("state", model).encode_and_load(model.model_construct(part="1"))[1].part == 1


@pytest.mark.parametrize("annotation", [Any, list, list[dict], list[dict[str, Any]]])
def test_json_data_needs_no_trial(annotation):
    rows = [{"id": 2**70, "name": "\ud800", "tags": ["a", {1: None}], "price": 1.5}]
    codec = StateCodec("state", annotation)

    payload, loaded = codec.encode_and_load(rows)

    assert loaded is rows
    assert codec.decode(payload) == rows


@pytest.mark.parametrize("row", [{1: "a"}, ["a"], None, {"day": NOON.date()}, {"tags": [("a",)]}, {"size": Size.SMALL}])
def test_json_data_that_would_not_load_is_rejected(row):
    with pytest.raises(TypeError, match=r"must be list|would load as another type"):
        StateCodec("state", list[dict[str, Any]]).encode([{"id": 1}] * 20 + [row])


def test_deep_json_data_gets_the_trial():
    deep = reduce(lambda inner, _: [inner], range(50), [])

    assert StateCodec("state", list).encode_and_load(deep)[1] is not deep


def test_json_data_with_a_cycle_is_rejected():
    rows = []
    rows += [rows] * 10

    with pytest.raises(TypeError, match="cannot be encoded"):
        StateCodec("state", list).encode(rows)


def test_pydantic_that_hides_a_rule_fails_the_probe(monkeypatch):
    monkeypatch.setattr(module, "_INERT", module._INERT | {"gt"})
    monkeypatch.setattr(codec_module, "is_type_check_sound", is_type_check_sound.__wrapped__)
    line = create_model("Line", quantity=(pydantic.PositiveInt, 0))

    with pytest.raises(TypeError, match="greater than 0"):
        StateCodec("state", line).encode(line.model_construct(quantity=0))


class Plan(enum.Enum):
    FREE = "free", "Free of charge"
    PRO = "pro", "Professional"

    @property
    def value(self):
        return self._value_[0]


class Weight(enum.Enum):
    LIGHT = frozenset({1})

    @property
    def value(self):
        return self.name


@pytest.mark.parametrize(
    ("annotation", "value"), [(Plan, Plan.PRO), (Plan | None, Plan.PRO), (list[Plan], list(Plan) * 500)]
)
def test_enum_of_tuples_that_overrides_value_loads(annotation, value):
    codec = StateCodec("state", model := create_model("Terms", plan=(annotation, ...)))

    assert codec.decode(codec.encode(model(plan=value))).plan == value


def test_enum_that_was_stored_as_its_tuple_loads():
    stored = StateCodec("state", dict).encode({"plan": ["pro", "Professional"]})

    assert StateCodec("state", create_model("Terms", plan=(Plan, ...))).decode(stored).plan is Plan.PRO


def test_other_enum_that_overrides_value_is_rejected_if_it_would_not_load():
    model = create_model("Parcel", weight=(Weight, ...))

    with pytest.raises(TypeError, match="must be Parcel"):
        StateCodec("state", model).encode(model(weight=Weight.LIGHT))


class Status(int, enum.Enum):
    OPEN = 0, "Open"
    PAID = 1, "Paid"

    def __new__(cls, value, label):
        member = int.__new__(cls)  # each member is the int 0
        member._value_ = value
        return member


@pytest.mark.parametrize("member", [Status.PAID, Labelled.RED])
def test_enum_is_stored_as_its_value_and_not_as_the_content_of_its_mixin(member):
    cls = type(member)
    line, bill = make_dataclass("Line", [("status", cls | None)]), create_model("Bill", status=(cls, ...))

    def reloaded(annotation, value):
        codec = StateCodec("state", annotation)
        return codec.decode(codec.encode(value))

    assert reloaded(cls, member) is member
    assert reloaded(line, line(member)).status is member
    assert reloaded(bill, bill(status=member)).status is member
