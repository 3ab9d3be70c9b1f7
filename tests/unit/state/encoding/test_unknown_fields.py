"""Fields that only a newer version of a class has stay stored when an older version saves the value."""

from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal, TypeAliasType

import msgspec
import pydantic
import pytest

from dbgrains.state.encoding.codec import StateCodec


@dataclass(frozen=True)
class OldLine:
    sku: str
    count: int = 1


@dataclass(frozen=True)
class Line:
    sku: str
    count: int = 1
    gift: bool = False


@dataclass(frozen=True)
class OldOrder:
    first: OldLine
    lines: list[OldLine] = field(default_factory=list)
    by_shop: dict[str, OldLine] = field(default_factory=dict)


@dataclass(frozen=True)
class Order:
    first: Line
    lines: list[Line] = field(default_factory=list)
    by_shop: dict[str, Line] = field(default_factory=dict)
    voucher: str = ""


class OldModel(pydantic.BaseModel):
    name: str
    times: int = 0


class Model(pydantic.BaseModel):
    name: str
    voucher: str = ""
    times: int = 0


class OldPoint(msgspec.Struct, array_like=True):
    x: int


class Point(msgspec.Struct, array_like=True):
    x: int
    y: int = 0


class OldCat(msgspec.Struct, tag="cat"):
    name: str


class Cat(msgspec.Struct, tag="cat"):
    name: str
    lives: int = 9


class Dog(msgspec.Struct, tag="dog"):
    name: str
    lives: int = 1


class OldDog(msgspec.Struct, tag="dog"):
    name: str


def after_a_visit(old: Any, new: Any, stored: Any, change: Any) -> Any:
    """What the new version reads after the old one has changed the value."""
    older, newer = StateCodec("state", old), StateCodec("state", new)
    payload = newer.encode(stored)
    written = older.encode(change(older.decode(payload)))
    return newer.decode(older.with_unknown_fields(written, payload) or written)


def test_preserved_at_any_depth():
    stored = Order(Line("tea", 1, True), by_shop={"a": Line("jam", 1, True), "b": Line("nut", 1, True)}, voucher="XMAS")

    seen = after_a_visit(
        OldOrder, Order, stored,
        lambda order: replace(order, first=replace(order.first, count=2), by_shop={"b": OldLine("nut", 3)}),
    )  # fmt: skip

    assert seen == Order(Line("tea", 2, True), by_shop={"b": Line("nut", 3, True)}, voucher="XMAS")


def test_follow_their_list_item():
    stored = [Line("tea", 1, True), Line("jam", 1, False), Line("nut", 1, True), Line("tea", 1, False)]

    seen = after_a_visit(
        list[OldLine], list[Line], stored, lambda lines: [OldLine("new"), lines[2], lines[0], OldLine("jam", 5)]
    )

    assert seen == [Line("new"), Line("nut", 1, True), Line("tea", 1, True), Line("jam", 5)]


@pytest.mark.parametrize("times", [0, 7])
def test_preserved_in_partly_set_model(times: int):
    stored = Model(name="ada", voucher="XMAS") if times == 0 else Model(name="ada", voucher="XMAS", times=times)

    seen = after_a_visit(OldModel, Model, stored, lambda model: model.model_copy(update={"name": "bob"}))

    assert (seen.name, seen.voucher, seen.times) == ("bob", "XMAS", times)
    (item,) = after_a_visit(list[OldModel], list[Model], [stored], lambda models: models)
    assert item.voucher == "XMAS"


def test_preserved_in_array_struct():
    assert after_a_visit(OldPoint, Point, Point(1, 2), lambda _: OldPoint(5)) == Point(5, 2)


def test_preserved_when_a_literal_that_is_no_tag_changes():
    status = (Literal["open", "paid"], "open")
    old = pydantic.create_model("Bill", status=status)
    new = pydantic.create_model("Bill", status=status, note=(str, ""))

    assert after_a_visit(old, new, new(note="mine"), lambda _: old(status="paid")) == new(status="paid", note="mine")


@pytest.mark.parametrize("old", [OldCat | OldDog, TypeAliasType("Pet", OldCat | OldDog)])
def test_not_copied_to_other_class(old):
    new = Cat | Dog

    assert after_a_visit(old, new, Cat("Tom", 7), lambda _: OldCat("Kit")) == Cat("Kit", 7)
    assert after_a_visit(old, new, Cat("Tom", 7), lambda _: OldDog("Rex")) == Dog("Rex", 1)


def test_not_copied_to_other_model():
    def version(**fields: Any) -> tuple[Any, Any, Any]:
        by_card = pydantic.create_model("ByCard", way=(Literal["card"], "card"), sum=(int, 0), **fields)
        by_cash = pydantic.create_model("ByCash", way=(Literal["cash"], "cash"), sum=(int, 0), **fields)
        return by_card, by_cash, Annotated[by_card | by_cash, pydantic.Field(discriminator="way")]

    (_, old_cash, old), (card, cash, new) = version(), version(note=(str, ""))

    assert after_a_visit(old, new, card(sum=5, note="mine"), lambda _: old_cash(sum=7)).note == ""
    assert after_a_visit(old, new, cash(sum=5, note="mine"), lambda _: old_cash(sum=7)).note == "mine"


def test_removed_entries_stay_removed():
    assert after_a_visit(dict[str, int], dict[str, int], {"a": 1, "b": 2}, lambda _: {"b": 3}) == {"b": 3}
    assert after_a_visit(list[int], list[int], [1, 2], lambda _: [2]) == [2]
    assert after_a_visit(dict[str, OldLine], dict[str, Line], {"a": Line("tea", 1, True)}, lambda _: {}) == {}


def test_list_turned_set_drops_duplicates():
    assert after_a_visit(set[str], list[str], ["admin", "admin"], lambda _: {"viewer"}) == ["viewer"]


def test_set_near_array_struct_drops_duplicates():
    old, new = (msgspec.defstruct("User", [("roles", roles), ("at", Point)]) for roles in (list[str], set[str]))

    seen = after_a_visit(new, old, old(["admin", "admin"], Point(1)), lambda user: new({"viewer"}, user.at))

    assert seen.roles == ["viewer"]


def test_validator_changes_are_not_reverted():
    class Loose(pydantic.BaseModel):
        tags: list[str] = []
        roles: dict[str, int] = {}

    class Strict(pydantic.BaseModel):
        tags: Annotated[list[str], pydantic.AfterValidator(lambda tags: [tag for tag in tags if tag != "bad"])] = []
        roles: Annotated[dict[str, int], pydantic.AfterValidator(lambda d: {k.lower(): d[k] for k in d})] = {}

    assert after_a_visit(Strict, Loose, Loose(tags=["bad", "a"]), lambda _: Strict(tags=["b"])).tags == ["b"]
    assert after_a_visit(Strict, Loose, Loose(roles={"Admin": 1}), lambda _: Strict(roles={})).roles == {}


def test_preserved_with_unhashable_annotation():
    old = Annotated[OldLine, {"doc": "a line"}]

    assert after_a_visit(old, Line, Line("tea", 1, True), lambda line: replace(line, count=2)) == Line("tea", 2, True)


@pytest.mark.parametrize("stored", [{}, {OldLine("jam"): 1}], ids=["new key", "stored key"])
def test_preserved_next_to_object_keys(stored):
    counts, added = dict[OldLine, int], {OldLine("nut"): 2}

    line, seen = after_a_visit(
        tuple[OldLine, counts],
        tuple[Line, counts],
        (Line("tea", 3, True), stored),
        lambda old: (old[0], old[1] | added),
    )

    assert (line, seen) == (Line("tea", 3, True), stored | added)


@pytest.mark.parametrize(("old_key", "new_key"), [(OldLine, OldLine), (OldLine, Line), (Line, OldLine)])
def test_preserved_under_object_keys(old_key, new_key):
    stored = {(1, new_key(sku)): Line(sku, 1, sku != "nut") for sku in ("tea", "jam", "nut")}

    seen = after_a_visit(
        dict[tuple[int, old_key], OldLine], dict[tuple[int, new_key], Line], stored,
        lambda _: {(1, old_key(sku)): OldLine(sku, 2) for sku in ("nut", "jam")},
    )  # fmt: skip

    assert seen == {(1, new_key("nut")): Line("nut", 2), (1, new_key("jam")): Line("jam", 2, True)}


@pytest.mark.parametrize("key", [7, OldLine("jam")])
def test_preserved_in_list_item_whose_keys_are_no_strings(key):
    old, new = (list[dict[type(key), line]] for line in (OldLine, Line))

    seen = after_a_visit(old, new, [{key: Line("tea", 1, True)}], lambda items: [{}, *items])

    assert seen == [{}, {key: Line("tea", 1, True)}]
