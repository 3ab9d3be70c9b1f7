"""A dataclass field that is renamed with `stored_as`, compared with its class from before the rename."""

import dataclasses
import types
from collections import OrderedDict, deque
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import httpx
import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, BaseModel, Field
from structlog.testing import capture_logs

from dbgrains import Cluster, ConfigError, Grain, SerializationError, State, workflow
from dbgrains.asgi import gateway
from dbgrains.core.grains.codec import Parameter, TypedArguments, shape_of
from dbgrains.core.messaging.digest import digest_of
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.messages import message_codec
from dbgrains.serialization.stand_ins import with_stand_ins
from dbgrains.state.encoding.codec import StateCodec
from dbgrains.state.encoding.renamed_fields import renamed_fields

T = TypeVar("T")


def stored_as(name, **options):
    return field(metadata={"stored_as": name}, **options)


def receipt_class(*, is_renamed, annotation=int, bases=(), **options):
    """The new name sorts after the other field's, and the old one before it."""
    money = ("cents", annotation, stored_as("amount")) if is_renamed else ("amount", annotation)
    return make_dataclass("Receipt", [("buyer", str), money], bases=bases, **options)


def alone(**options):
    def build(is_renamed):
        cls = receipt_class(is_renamed=is_renamed, **options)
        return cls, cls(buyer="ada", **{"cents" if is_renamed else "amount": 500})

    return build


def within(wrap):
    return lambda is_renamed: wrap(*alone(frozen=True, order=True)(is_renamed))


def in_dataclass(cls, receipt):
    order = make_dataclass("Order", [("z", cls), ("a", int)])
    return order, order(receipt, 1)


def in_dataclass_with_time(cls, receipt):
    order = make_dataclass("Order", [("z", cls), ("at", datetime)])
    return order, order(receipt, datetime(2030, 1, 1, tzinfo=UTC))


def beside_object_keys(cls, receipt):
    point = make_dataclass("Point", [("x", int)], frozen=True)
    order = make_dataclass("Order", [("receipt", cls), ("grid", dict[tuple[point, int], list[int]])])
    return order, order(receipt, {(point(1), 2): [3], (point(4), 5): []})


def in_tagged_union(cls, receipt):
    paid, void = msgspec.defstruct("Paid", [("receipt", cls)], tag=True), msgspec.defstruct("Void", [], tag=True)
    return paid | void, paid(receipt)


def in_named_tuple(cls, receipt):
    class Pair(NamedTuple):
        receipt: cls
        count: int

    return Pair, Pair(receipt, 1)


def inherited(cls, _):
    refund = make_dataclass("Refund", [("reason", str)], bases=(cls,), frozen=True)
    return refund, refund("ada", 500, "late")


def redeclared(cls, _):
    name = dataclasses.fields(cls)[1].name
    refund = make_dataclass("Refund", [(name, int, 7)], bases=(cls,), frozen=True, slots=True)
    return refund, refund("ada", 500)


def generic(is_renamed):
    cls = receipt_class(is_renamed=is_renamed, annotation=T, bases=(Generic[T],))
    return cls[int], cls("ada", 500)


def of_pydantic(is_renamed):
    cls = pydantic.dataclasses.dataclass(receipt_class(is_renamed=is_renamed))
    return cls, cls("ada", 500)


def swapped(is_renamed):
    fields = [("b", int, stored_as("a")), ("a", str, stored_as("b"))] if is_renamed else [("a", int), ("b", str)]
    cls = make_dataclass("Pair", fields)
    return cls, cls(1, "x")


CASES = {
    "plain": alone(),
    "slots": alone(slots=True),
    "frozen": alone(frozen=True),
    "kw_only": alone(kw_only=True),
    "generic": generic,
    "pydantic": of_pydantic,
    "swapped": swapped,
    "inherited": within(inherited),
    "redeclared": within(redeclared),
    "union": within(lambda cls, one: (list[cls | str | None], [one, "x", None])),
    "tagged union": within(in_tagged_union),
    "dict value": within(lambda cls, one: (dict[str, cls], {"b": one, "a": one})),
    "dict key": within(lambda cls, one: (dict[cls, int], {one: 1})),
    "beside object keys": within(beside_object_keys),
    "set": within(lambda cls, one: (frozenset[cls], frozenset([one]))),
    "deque": within(lambda cls, one: (deque[cls], deque([one]))),
    "named tuple": within(in_named_tuple),
    "dataclass": within(in_dataclass),
    "dataclass with a time": within(in_dataclass_with_time),
}


def encodings(annotation, value):
    arguments = TypedArguments("pay", [Parameter("one", annotation, default=None, keyword_only=False)])
    payload = arguments.pack((value,))
    return {
        "state": StateCodec("state", annotation).encode(value),
        "call": payload,
        "digests of a call": arguments.normalized(payload),
        "digest of a message": digest_of([value]),
        "signal": AnnotationCodec(Any, is_stored=True).pack(with_stand_ins(value)),
        "shape": shape_of(annotation),
    }


@pytest.mark.parametrize("build", CASES.values(), ids=CASES)
def test_rename_changes_no_bytes(build):
    assert encodings(*build(True)) == encodings(*build(False))


class Untracked(msgspec.Struct, gc=False):
    content: Any


@pytest.mark.parametrize("depth", [1, 50])
@pytest.mark.parametrize(
    "wrap",
    [lambda one: {"at": datetime(2030, 1, 1, tzinfo=UTC), "rows": [one]}, lambda one: OrderedDict(a=one), Untracked],
    ids=["row", "subclass", "struct"],
)
def test_stored_name_is_found_in_untyped_data(wrap, depth):
    values = [CASES["plain"](is_renamed)[1] for is_renamed in (False, True)]
    for _ in range(depth):
        values = list(map(wrap, values))

    old, new = (msgspec.msgpack.encode(with_stand_ins(value)) for value in values)

    assert new == old


def test_search_for_stored_names_ends_in_a_cycle():
    parent = {"at": datetime(2030, 1, 1, tzinfo=UTC)}
    parent["children"] = [{"parent": parent} for _ in range(100)]

    assert with_stand_ins(parent) is parent


@pytest.mark.parametrize("build", CASES.values(), ids=CASES)
def test_old_value_loads_without_a_sign_of_a_rename(build):
    (old_type, old), (new_type, new) = build(False), build(True)
    payload = StateCodec("state", old_type).encode(old)

    loaded = StateCodec("state", new_type).decode(payload)

    assert loaded == new
    assert renamed_fields(payload, loaded) is None


@pytest.mark.parametrize(
    ("case", "is_json"), [("plain", False), ("plain", True), ("dataclass", True), ("beside object keys", False)]
)
def test_message_keeps_its_bytes(case, is_json):
    (old_type, old), (new_type, new) = CASES[case](False), CASES[case](True)
    payload = message_codec(old_type, is_json=is_json)[0](old)

    encode, decode = message_codec(new_type, is_json=is_json)

    assert (encode(new), decode(payload)) == (payload, new)


async def test_large_renamed_field_is_decoded_in_parts():
    cls = make_dataclass("Log", [("lines", list[str], stored_as("rows"))])
    codec, value = AnnotationCodec(cls), cls(["x" * 100] * 3000)

    assert await codec.decode_in_parts(codec.pack(value)) == value


@dataclass(frozen=True)
class Receipt:
    cents: int = stored_as("amount", default=0)


@dataclass
class Quote:
    cents: int


@dataclass
class Booking:
    cents: int = 0
    at: datetime | None = None


class Till(Grain):
    async def echo(self, receipt: Receipt) -> Receipt:
        return receipt

    async def book(self, booking: Booking) -> int:
        return booking.cents


async def test_local_call_shares_a_frozen_value():
    receipt = Receipt(500)
    async with Cluster("shop", kinds=[Till]) as cluster:
        assert await cluster.grain(Till, "a").echo(receipt) is receipt


@pytest.mark.parametrize("given", [{"cents": 500}, {"amount": 500}, Quote(500)], ids=repr)
async def test_substitute_keeps_its_value(given):
    async with Cluster("shop", kinds=[Till]) as cluster:
        assert await cluster.grain(Till, "a").echo(given) == Receipt(500)


async def test_renamed_class_substitutes_by_its_attributes():
    async with Cluster("shop", kinds=[Till]) as cluster:
        assert await cluster.grain(Till, "a").book(Receipt(500)) == 500


async def test_wrong_type_is_rejected():
    async with Cluster("shop", kinds=[Till]) as cluster:
        with pytest.raises(SerializationError, match="Expected `int`"):
            await cluster.grain(Till, "a").echo(Receipt("500"))


async def test_signal_keeps_its_value():
    class Order(Grain):
        @workflow
        async def await_payment(self) -> Receipt:
            return await workflow.wait("paid", Receipt, timeout=60)

    async with Cluster("shop", kinds=[Order]) as cluster:
        run = await cluster.grain(Order, "a").await_payment.start()
        await run.signal("paid", Receipt(500))

        assert await run.result() == Receipt(500)


async def test_web_clients_see_the_new_name():
    async with Cluster("shop", kinds=[Till]) as cluster:
        transport = httpx.ASGITransport(gateway(cluster, kinds=[Till]))
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
            response = await client.post("/till/a/echo", json={"receipt": {"cents": 500}})
            document = await client.get("/openapi.json")

    assert response.json() == {"cents": 500}
    assert list(document.json()["components"]["schemas"]["Receipt"]["properties"]) == ["cents"]


def declare_state(cls):
    types.new_class("Shop", (Grain,), {"transactional": True}, lambda names: names.update(last=State(cls)))


def declare_method(cls):
    async def pay(self, receipt: cls) -> None: ...

    types.new_class("Shop", (Grain,), {}, lambda names: names.update(pay=pay, __module__=__name__))


def declare_message(cls):
    Serializers().register(cls)


declarations = pytest.mark.parametrize("declare", [declare_state, declare_method, declare_message])


@declarations
@pytest.mark.parametrize("name", ["", None, 3, b"amount", ["amount"]], ids=repr)
def test_stored_name_must_be_a_string(declare, name):
    cls = make_dataclass("Receipt", [("cents", int, stored_as(name))])

    with pytest.raises(ConfigError, match=r"Receipt\.cents: got stored_as=.*non-empty string"):
        declare(cls)


@declarations
@pytest.mark.parametrize("other", [("amount", int), ("total", int, stored_as("amount"))], ids=["attribute", "stored"])
def test_two_fields_cannot_share_a_stored_name(declare, other):
    cls = make_dataclass("Receipt", [("cents", int, stored_as("amount")), other])

    with pytest.raises(ConfigError, match=f"'cents' and '{other[0]}' are both stored as 'amount'"):
        declare(cls)


@declarations
def test_model_needs_an_alias(declare):
    order = pydantic.create_model("Order", receipts=(list[Receipt], ...))

    with pytest.raises(ConfigError, match=r"Receipt\.cents: .*AliasChoices\('amount', 'cents'\)"):
        declare(order)


def test_discriminated_union_needs_an_alias():
    card = make_dataclass("Card", [("kind", Literal["card"]), ("cents", int, stored_as("amount"))])
    cash = make_dataclass("Cash", [("kind", Literal["cash"])])

    with pytest.raises(ConfigError, match="AliasChoices"):
        declare_state(Annotated[card | cash, Field(discriminator="kind")])


def test_class_with_both_works_inside_and_outside_a_model():
    @dataclass
    class Aliased:
        cents: Annotated[int, Field(validation_alias=AliasChoices("amount", "cents"))] = stored_as("amount", default=0)

    class Order(BaseModel):
        receipt: Aliased

    codec, value = StateCodec("state", tuple[Aliased, Order]), (Aliased(1), Order(receipt=Aliased(2)))

    with capture_logs() as logs:
        payload = codec.encode(value)

    assert msgspec.msgpack.decode(payload) == [{"amount": 1}, {"receipt": {"amount": 2}}]
    assert (codec.decode(payload), logs) == (value, [])
