"""A model that gains aliases reads what was written by field name."""

from typing import Annotated, Literal

import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, ConfigDict, Field, RootModel, create_model, model_validator
from pydantic.alias_generators import to_camel

from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.state.encoding.codec import StateCodec
from dbgrains.state.encoding.renamed_fields import renamed_fields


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
