"""A value round-trips in any nesting of types, or the problem is reported to its sender."""

import random
from typing import Annotated, Literal, TypeAliasType

import pytest
from pydantic import AfterValidator, AwareDatetime, BaseModel, PlainSerializer
from structlog.testing import capture_logs

from dbgrains import DbgrainsError
from tests.support.serialization import reset_warnings
from tests.unit.serialization.nested_types import LAYERS, LEAVES, NEW_LAYERS, as_message, as_result, built, seen


def outcome(way, *names):
    if (made := built(*names)) is None or (way is as_message and made[0] is not type(made[1])):
        return "no such type"
    reset_warnings()
    with capture_logs() as logs:
        try:
            came = way(*made)
        except TypeError, ValueError, DbgrainsError:
            return "refused"
    if seen(came, offsets=way is as_result) == seen(made[1], offsets=way is as_result):
        return "warned for nothing" if logs else "same"
    return "warned" if logs else "changed"


@pytest.mark.slow
@pytest.mark.parametrize("way", [as_result, as_message])
def test_random_types_never_change_silently(seed, way):
    draw, count = random.Random(seed), 300
    layers = [*LAYERS, *NEW_LAYERS]
    shapes = [(draw.choice(list(LEAVES)), *draw.choices(layers, k=draw.randint(1, 3))) for _ in range(count)]

    outcomes = {shape: outcome(way, *shape) for shape in shapes}

    assert {shape: one for shape, one in outcomes.items() if one in ("changed", "warned for nothing")} == {}
    assert list(outcomes.values()).count("same") > count * (0.6 if way is as_result else 0.1)


@pytest.mark.parametrize(
    "shape",
    [
        "date inherited_dataclass model",
        "own_text inherited_dataclass model",
        "payment new_type model",
        "payment own_list",
        "positive ordered",
        "own_text key page_in_generic_dataclass",
        "json value page_in_generic_dataclass",
        "reordered deque",
        "reordered beside_enum_of_floats model",
        "moment deque typed_dict",
        "text private_attrs deque",
        "json generic_struct inherited_dataclass generic_model",
        "aware_moment set inherited_dataclass model",
        "own_text alias list inherited_dataclass model",
        "json tuple inherited_dataclass inherited_model",
    ],
)
def test_opaque_positions_round_trip(shape):
    assert outcome(as_result, *shape.split()) == "same"


@pytest.mark.parametrize("way", [as_result, as_message])
@pytest.mark.parametrize("extra", ["forbid", "allow"])
def test_alias_keeps_unset_fields(way, extra):
    class Patch(BaseModel, extra=extra):
        kind: Literal["patch"] = "patch"
        name: str | None = None
        email: str | None = None

    class Update(BaseModel):
        patches: TypeAliasType("Patches", list[Patch])

    with capture_logs() as logs:
        came = way(Update, Update(patches=[Patch(name="Ann")]))

    assert came.patches[0].model_dump(exclude_unset=True, exclude={"kind"}) == {"name": "Ann"}
    assert logs == []


@pytest.mark.parametrize("way", [as_result, as_message])
@pytest.mark.parametrize("extra", ["forbid", "allow"])
def test_keeping_fields_unset_mutates_nothing(way, extra):
    class Cancel(BaseModel, extra=extra):
        order: int

    class Ship(BaseModel, extra=extra):
        order: int
        is_express: bool = False
        is_gift: bool = False

    class Paid(Ship):
        cents: Annotated[int, AfterValidator(lambda euros: euros * 100), PlainSerializer(lambda cents: cents // 100)]

    class Batch(BaseModel):
        command: TypeAliasType("Command", Cancel | Ship)
        paid: TypeAliasType("Payments", list[Paid | AwareDatetime]) = []
        patches: TypeAliasType("Patches", list[Ship]) = []

    sent = Batch(command=Ship(order=1), paid=[Paid(order=1, cents=3)], patches=[Ship(order=2)])
    came = way(Batch, sent)

    assert came.model_dump() == sent.model_dump()
    assert came.patches[0].model_fields_set == {"order"}
    assert type(way(Batch, Batch(command=Ship(order=1))).command) is Ship
