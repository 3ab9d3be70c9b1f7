"""A model that gains aliases reads what was written by field name."""

from dataclasses import dataclass
from typing import Annotated, Literal

import pytest
from pydantic import (
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    RootModel,
    create_model,
    field_validator,
    model_validator,
)
from pydantic.alias_generators import to_camel

from dbgrains.errors import StorageCorruptError
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.state.encoding.codec import StateCodec
from dbgrains.state.encoding.renamed_fields import renamed_fields
from tests.support.parameters import thorough_after_first
from tests.unit.serialization import aliased_models


@pytest.mark.gate
@pytest.mark.parametrize("examples", thorough_after_first([25, 2000]))
def test_model_that_gains_aliases_loads_its_stored_values(examples, seed):
    for example in map(aliased_models.example_of, range(seed, seed + examples)):
        after_load, after_save = aliased_models.loaded(example)

        assert after_load == after_save == aliased_models.expected(example), example


def customer(**config):
    def model(name, **fields):
        return create_model(name, __config__=ConfigDict(**config), **fields)

    card = model("Card", paid_by=(Literal["card"], ...), in_cents=(int, 0))
    cash = model("Cash", paid_by=(Literal["cash"], ...), in_cents=(int, 0))
    return model(
        "Customer",
        store_credit=(int, 0),
        all_payments=(list[Annotated[card | cash, Field(discriminator="paid_by")]], []),
        by_shop=(RootModel[dict[str, tuple[int, card]]] | None, None),
    )


DATA = {
    "store_credit": 500,
    "all_payments": [{"paid_by": "cash", "in_cents": 7}],
    "by_shop": {"in_cents": (1, {"paid_by": "card", "in_cents": 8})},
}


def state(annotation):
    return StateCodec("state", annotation)


@pytest.mark.parametrize(
    ("codec", "extra"), [(state, "ignore"), (state, "forbid"), (state, "allow"), (AnnotationCodec, "ignore")]
)
def test_names_are_read_at_any_depth(codec, extra):
    old, new = customer(extra=extra), customer(extra=extra, alias_generator=to_camel)

    assert codec(new).decode(codec(old).encode(old(**DATA))).model_dump() == DATA


@pytest.mark.parametrize("alias", ["cents", AliasChoices("a", "b"), AliasPath("money", 0)])
def test_a_save_keeps_unknown_fields_but_no_stale_name(alias):
    codec = state(create_model("Account", credit=(int, Field(0, validation_alias=alias))))
    stored = state(dict).encode({"credit": 5, "newer": 1})

    saved = codec.with_unknown_fields(codec.encode(codec.decode(stored)), stored)

    assert codec.decode(saved).credit == 5
    assert state(dict).decode(saved).keys() & {"credit", "newer"} == {"newer"}


def with_choices(*keys):
    return create_model("Credit", cents=(int, Field(0, validation_alias=AliasChoices(*keys))))


def in_camel_case(**config):
    config = ConfigDict(alias_generator=lambda name: f"in{name.title()}", **config)
    return create_model("Credit", __config__=config, cents=(int, 0))


@pytest.mark.parametrize(
    "releases",
    [
        [with_choices("amount", "cents"), with_choices("cents", "amount")] * 2,
        [in_camel_case(), in_camel_case(populate_by_name=True), in_camel_case(populate_by_name=True)],
    ],
)
def test_releases_that_write_different_keys_see_each_others_saves(releases):
    stored = state(dict).encode({"ada": {"newer": 1}})

    for count, model in enumerate(releases):
        codec = state(dict[str, model])
        value = codec.decode(stored)
        assert value["ada"].cents == count
        value["ada"].cents += 1
        stored = codec.with_unknown_fields(codec.encode(value), stored)

    assert state(dict).decode(stored)["ada"]["newer"] == 1


def test_a_field_does_not_take_the_alias_of_another():
    model = create_model("Pair", a=(int, Field(0, alias="b")), b=(int, Field(0, alias="c")))

    assert state(model).decode(state(dict).encode({"b": 1})).model_dump() == {"a": 1, "b": 0}


def test_a_union_member_without_aliases_keeps_its_data():
    cat, dog = create_model("Cat", age=(int, Field(alias="years"))), create_model("Dog", age=(int, ...))
    home = create_model("Home", pet=(cat | dog, ...))

    assert state(home).decode(state(home).encode(home(pet=dog(age=3)))).pet == dog(age=3)


def test_a_validator_of_raw_input_sees_the_stored_keys():
    class Account(BaseModel):
        credit: int = Field(0, alias="cents")
        debt: int = Field(0, alias="owed")

        @model_validator(mode="before")
        @classmethod
        def convert(cls, data):
            return {"cents": data["credit"] * 100} if "credit" in data else data

    stored = state(dict).encode({"credit": 5, "debt": 1})

    loaded = state(Account).decode(stored)

    assert loaded.credit == 500
    assert "debt" in renamed_fields(stored, loaded).stored


class Line(BaseModel):
    price: int = Field(0, alias="priceCents")
    sku_code: str = Field("", alias="skuCode")


@dataclass
class PlainLine:
    price: Annotated[int, Field(alias="priceCents")] = 0
    sku_code: Annotated[str, Field(alias="skuCode")] = ""


def in_cents(line):
    if "price" in line:
        line["priceCents"] = line.pop("price") * 100
    return line


def reversed_in_cents(lines):
    return [in_cents(line) for line in reversed(lines)]


class ConvertingOrder(BaseModel):
    lines: list[Line]

    @model_validator(mode="before")
    @classmethod
    def convert(cls, data):
        return {"lines": reversed_in_cents(data["lines"])}


class ConstructedOrder(BaseModel):
    lines: list[Line]

    def __init__(self, lines):
        super().__init__(lines=reversed_in_cents(lines))


class FieldOrder(BaseModel):
    lines: list[Line]
    convert = field_validator("lines", mode="before")(reversed_in_cents)


def annotated_order(line):
    return create_model("Order", lines=(Annotated[list[line], BeforeValidator(reversed_in_cents)], ...))


def loaded(annotation, data):
    return state(annotation).decode(state(dict).encode(data))


@pytest.mark.gate
@pytest.mark.parametrize("sku_key", ["skuCode", "sku_code"])
@pytest.mark.parametrize(
    "order", [ConvertingOrder, ConstructedOrder, FieldOrder, annotated_order(Line), annotated_order(PlainLine)]
)
def test_converted_key_is_not_read_by_name(order, sku_key):
    lines = [{"price": 20, sku_key: "tea"}, {"priceCents": 5}, {}] * 500

    read = loaded(order, {"lines": lines}).lines

    assert [(line.price, line.sku_code) for line in read] == [(0, ""), (5, ""), (2000, "tea")] * 500


def test_converted_key_survives_retry_for_required_field():
    shop = create_model("Shop", last_order=(ConvertingOrder, Field(alias="lastOrder")))

    assert loaded(shop, {"last_order": {"lines": [{"price": 20}]}}).last_order.lines[0].price == 2000


@pytest.mark.parametrize("phones", [["n/a"], ["555-0101", "n/a", "555-0102"]])
def test_invalid_value_raises_although_its_alias_is_another_word(phones):
    contact = create_model("Contact", phone=(str | None, Field(None, alias="telephone", min_length=5)))
    book = create_model("Book", contacts=(list[contact], []))

    with pytest.raises(StorageCorruptError, match=rf"contacts.{phones.index('n/a')}.telephone"):
        loaded(book, {"contacts": [{"phone": phone} for phone in phones]})


def test_validator_drops_an_old_value_of_another_type():
    class Customer(BaseModel):
        address: list[str] = Field([], alias="address_v2")

        @model_validator(mode="before")
        @classmethod
        def drop_old_address(cls, data):
            return {key: value for key, value in data.items() if key != "address"}

    assert loaded(Customer, {"address": "1 High Street"}).address == []


def camel_case(name, **fields):
    return create_model(name, __config__=ConfigDict(alias_generator=to_camel), **fields)


@pytest.mark.parametrize("notes", [{"gift_note": "too long"}, {"all_lines": [{"gift_note": "too long"}]}])
def test_invalid_value_raises_if_alias_only_respells_its_name(notes):
    note = (str, Field("", max_length=5))
    line = camel_case("Line", gift_note=note)
    cart = camel_case("Cart", bonus_points=(int, 0), gift_note=note, all_lines=(list[line], []))

    with pytest.raises(StorageCorruptError, match="giftNote"):
        loaded(cart, {"bonus_points": 500, **notes})


def test_name_is_read_although_after_validator_would_set_field():
    class Page(BaseModel):
        url_slug: str = Field("", alias="urlSlug")

        @model_validator(mode="after")
        def fill(self):
            self.url_slug = self.url_slug or "untitled"
            return self

    assert loaded(Page, {"url_slug": "home"}).url_slug == "home"


def test_field_computed_from_converted_one_keeps_its_stored_value():
    class Item(Line):
        total_cents: int = Field(0, alias="totalCents")

        def __init__(self, **data):
            super().__init__(**in_cents(data))
            self.total_cents = self.total_cents or self.price

    item = loaded(Item, {"price": 20, "total_cents": 1800})

    assert (item.price, item.total_cents) == (2000, 1800)


def test_conversion_keeps_the_nested_names_that_it_consumes():
    class Cart(BaseModel):
        line: Line | None = Field(None, alias="line_v2")

        def __init__(self, **data):
            if old := data.pop("line", None):
                data["line_v2"] = {"skuCode": f"{old.get('sku_code')} for {old.get('price')}"}
            super().__init__(**data)

    assert loaded(Cart, {"line": {"sku_code": "tea", "price": 20}}).line == Line(skuCode="tea for 20")


def test_own_validator_keeps_key_by_which_it_recognizes_old_data():
    class Account(BaseModel):
        in_dollars: bool = Field(False, alias="inDollars")
        credit: int = 0

        @model_validator(mode="before")
        @classmethod
        def convert(cls, data):
            return {"credit": data["credit"] * 100} if data.get("in_dollars") else data

    assert loaded(Account, {"in_dollars": True, "credit": 5}).credit == 500


@pytest.mark.parametrize("is_json", [False, True])
def test_message_keeps_converted_and_named_values(is_json):
    old = create_model("Order", lines=(list[dict[str, int | str]], ...))
    payload = AnnotationCodec(old, is_json=is_json).encode(old(lines=[{"price": 20, "sku_code": "tea"}]))

    (line,) = AnnotationCodec(FieldOrder, is_json=is_json).decode(payload).lines

    assert (line.price, line.sku_code) == (2000, "tea")


@pytest.mark.parametrize("is_json", [False, True])
def test_argument_of_model_with_own_validator_keeps_converted_and_named_values(is_json):
    class Item(Line):
        @model_validator(mode="before")
        @classmethod
        def convert(cls, data):
            return in_cents(data)

    payload = AnnotationCodec(dict, is_json=is_json).encode({"price": 20, "sku_code": "tea"})

    item = AnnotationCodec(Item, is_json=is_json).decode(payload)

    assert (item.price, item.sku_code) == (2000, "tea")


def test_names_select_union_member():
    card = create_model("Card", last_digits=(str, Field(alias="lastDigits")))
    cash = create_model("Cash", cents=(int, 0))

    assert (
        loaded(create_model("Bill", paid=(card | cash, ...)), {"paid": {"last_digits": "42"}}).paid.last_digits == "42"
    )


def test_names_are_read_although_stored_default_is_invalid():
    model = create_model(
        "Profile", __config__=ConfigDict(alias_generator=to_camel), full_name=(str, ""), top_score=(int, None)
    )

    profile = loaded(model, {"full_name": "Ada", "top_score": None, "__pydantic_fields_not_set__": ["top_score"]})

    assert (profile.full_name, profile.top_score) == ("Ada", None)


def test_error_is_about_the_value_under_the_name():
    with pytest.raises(StorageCorruptError, match="valid integer"):
        loaded(create_model("Account", credit=(int, Field(alias="cents"))), {"credit": "much"})


@pytest.mark.parametrize("codec", [state, AnnotationCodec])
def test_current_data_is_not_walked(codec, monkeypatch):
    model = customer(alias_generator=to_camel)
    value = model(allPayments=[{"paidBy": "cash"}] * 200, byShop={"north": (1, {"paidBy": "card"})})
    monkeypatch.setattr("dbgrains.serialization.model_reader.read_with_fallback", None)

    assert codec(model).decode(codec(model).encode(value)) == value
