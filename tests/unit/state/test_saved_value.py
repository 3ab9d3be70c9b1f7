"""An assignment that omits `.value` raises."""

from dataclasses import dataclass
from typing import Annotated, Generic, TypeVar
from unittest import mock

import msgspec
import pydantic
import pytest

from dbgrains import Cluster, Grain, GrainError, State, transaction

T = TypeVar("T")


@dataclass
class Profile(Generic[T]):
    name: T
    age: int = 0
    value: int = 0
    save: bool = True


class Struct(msgspec.Struct):
    name: str
    age: int = 0


class Model(pydantic.BaseModel):
    name: str
    age: int = 0


async def call_with_field(annotation, use):
    class Person(Grain, transactional=False):
        profile = State(annotation)

        @transaction
        async def edit(self) -> None:
            use(self.profile)

    async with Cluster("site", kinds=[Person]) as cluster:
        await cluster.grain(Person, "ada").edit()


@pytest.mark.parametrize("name", ["age", "name"])
@pytest.mark.parametrize("annotation", [Profile[str], Struct | None, Annotated[Model, "note"]])
async def test_assignment_names_value(annotation, name):
    with pytest.raises(GrainError, match=rf"AttributeError.*`self\.profile\.value\.{name}`"):
        await call_with_field(annotation, lambda field: setattr(field, name, 3))


async def test_other_attributes_work():
    def use(field):
        field.value, field.note = Profile("Ada"), "own"
        assert (field.value.name, field.note, hasattr(field, "age")) == ("Ada", "own", False)
        with mock.patch.object(field, "save") as save:
            assert field.save is save

    await call_with_field(Profile[str], use)
