"""TypedDicts, sentinels and class variables."""

import datetime as dt
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NotRequired, ReadOnly, TypedDict
from typing import ClassVar as Shared
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import MISSING

from dbgrains import Cluster, Grain, GrainError, State, StateIndex
from dbgrains.errors import ConfigError, StorageCorruptError
from dbgrains.serialization.web import describable, json_reader
from dbgrains.state.encoding.codec import StateCodec
from tests.unit.serialization.nested_types import as_result

if TYPE_CHECKING:
    from logging import Logger

MORNING = dt.datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))


class Scores(TypedDict, extra_items=pydantic.PositiveInt):
    game: str


class Address(TypedDict, closed=True):
    street: str
    city: Annotated[ReadOnly[NotRequired[str]], msgspec.Meta(min_length=2)]


class Home(Address):
    pass


def stored(annotation, value):
    codec = StateCodec("state", annotation)
    return codec.decode(codec.encode(value))


@pytest.mark.parametrize(("score", "problem"), [("high", "Expected `int`"), (0, "greater than 0")])
def test_an_invalid_extra_item_is_refused(score, problem):
    value = {"game": "go", "ada": score}

    with pytest.raises(ValueError, match=problem):
        as_result(Scores, value)
    with pytest.raises(TypeError, match=problem):
        stored(Scores, value)


def test_a_stored_extra_item_of_another_type_counts_as_a_removed_field():
    payload = msgspec.msgpack.encode({"game": "go", "note": "old", "ada": 3})

    assert StateCodec("state", Scores).decode(payload) == {"game": "go", "ada": 3}


@pytest.mark.parametrize(
    ("item_type", "item", "problem"),
    [
        (Literal["gold", "silver"], "bronze", "Invalid enum value"),
        (Address, {"city": "Wien"}, "missing required field `street`"),
        (list[int], ["one"], "Expected `int`"),
        (Annotated[int, msgspec.Meta(le=5)], 9, "<= 5"),
    ],
)
def test_an_invalid_stored_extra_item_is_not_hidden(item_type, item, problem):
    class Results(TypedDict, extra_items=item_type):
        game: str

    with pytest.raises(StorageCorruptError, match=problem):
        StateCodec("state", Results).decode(msgspec.msgpack.encode({"game": "go", "ada": item}))


def test_an_untyped_extra_item_must_load_as_its_type():
    class Bag(TypedDict, extra_items=Any):
        pass

    assert stored(Bag, {"a": [1]}) == {"a": [1]}
    with pytest.raises(TypeError, match=r"value\['a'\] is of type date"):
        stored(Bag, {"a": MORNING.date()})


def test_extra_items_that_pydantic_would_drop_are_refused():
    class Open[T](TypedDict, extra_items=T):
        pass

    class Counts(Open[int]):
        pass

    class Report(pydantic.BaseModel):
        direct: Open[int] = {}
        inherited: Counts = {}

    assert stored(Report, Report(direct={"a": 1})).direct == {"a": 1}
    with pytest.raises(TypeError, match="would lose its item 'a'"):
        stored(Report, Report.model_construct(inherited={"a": 1}))


@pytest.mark.parametrize("cls", [Address, Home])
def test_a_closed_dict_refuses_other_items_but_loads_with_them(cls):
    value = {"street": "Ring", "floor": 2}

    with pytest.raises(ValueError, match="is closed, and would lose its item 'floor'"):
        as_result(cls, value)
    with pytest.raises(ValueError, match="unknown field `floor`"):
        json_reader(cls)(msgspec.json.encode(value))
    assert StateCodec("state", cls).decode(msgspec.msgpack.encode(value)) == {"street": "Ring"}


def test_a_closed_dict_keeps_the_order_of_its_items():
    value = {"city": "Wien", "street": "Ring"}

    assert StateCodec("state", Address).encode(value) == msgspec.msgpack.encode(value)
    assert list(stored(Address, value)) == ["city", "street"]


@pytest.mark.parametrize(
    ("value", "problem"), [({"city": "Wien"}, "required field `street`"), ({"street": "a", "city": "W"}, "length >= 2")]
)
def test_read_only_does_not_hide_other_qualifiers(value, problem):
    with pytest.raises(ValueError, match=problem):
        as_result(Address, value)


def test_a_read_only_item_is_in_the_json_schema():
    schema = msgspec.json.schema(describable(Address))["$defs"]["Address"]

    assert (schema["properties"]["city"], schema["required"]) == ({"type": "string", "minLength": 2}, ["street"])


class Preferences(pydantic.BaseModel):
    theme: str | MISSING = MISSING
    since: dt.datetime | MISSING = MISSING
    size: int | MISSING = 10


@pydantic.dataclasses.dataclass
class Filter:
    limit: pydantic.PositiveInt | MISSING = pydantic.Field(default=MISSING)


@pytest.mark.parametrize("way", [as_result, stored])
def test_a_field_that_is_set_to_its_sentinel_is_missing(way):
    came = way(Preferences, Preferences(theme=MISSING, since=MORNING))

    assert (came.theme, came.since.tzinfo) == (MISSING, MORNING.tzinfo)
    assert way(list[Filter], [Filter(), Filter(3)]) == [Filter(), Filter(3)]


def test_a_sentinel_that_would_load_as_another_default_is_refused():
    with pytest.raises(TypeError, match="supported only as the default of its field"):
        stored(Preferences, Preferences(size=MISSING))


def test_a_sentinel_in_a_parameter_is_refused_by_name():
    with pytest.raises(ConfigError, match="MISSING is supported only as the default of a field"):

        class Settings(Grain):
            async def update(self, size: int | MISSING = MISSING) -> None: ...


async def test_a_missing_field_is_indexed_like_none():
    class User(Grain, transactional=True):
        preferences = State(Preferences, default_factory=Preferences)
        by_theme = StateIndex(preferences, "theme")

        async def choose(self, preferences: Preferences) -> None:
            self.preferences.value = preferences

    async with Cluster("site", kinds=[User]) as cluster:
        await cluster.grain(User, "ada").choose(Preferences(theme="dark"))
        await cluster.grain(User, "bob").choose(Preferences(size=3))

        assert [one.cluster_identity.identity async for one in cluster.find(User, User.by_theme.where(theme=None))] == [
            "bob"
        ]


@dataclass(frozen=True)
class Line:
    tags: list[str]
    log: Shared[Logger | None] = None


class Row(msgspec.Struct):
    tags: list[str]
    log: ClassVar[Logger | None] = None


@pytest.mark.parametrize("cls", [Line, Row])
async def test_a_class_variable_may_name_an_import_for_type_checkers(cls):
    class Shelf(Grain, transactional=True):
        item = State(cls)

        async def swap(self, item: cls) -> cls | None:
            before, self.item.value = self.item.value, item
            self.context.deactivate()
            return before

    large = cls(["tag"] * 100_000)
    async with Cluster("shop", kinds=[Shelf]) as cluster:
        await cluster.grain(Shelf, "a").swap(large)

        assert await cluster.grain(Shelf, "a").swap(cls([])) == large


def test_a_grain_may_have_a_class_variable_under_another_name():
    class Shelf(Grain):
        __annotations__ = {"logs": "Shared[list[Logger]]"}  # as with `from __future__ import annotations`
        logs = []  # noqa: RUF012

    assert Shelf.logs == []


async def test_a_class_variable_for_type_checkers_does_not_drop_the_attributes_of_an_error():
    class Rejected(GrainError, keep_class=True):
        log: ClassVar[Logger | None] = None
        line: Line

    class Desk(Grain):
        async def order(self) -> None:
            error = Rejected("no")
            error.line = Line(["a"])
            raise error

    async with Cluster("shop", kinds=[Desk]) as cluster:
        with pytest.raises(Rejected) as raised:
            await cluster.grain(Desk, "a").order()

    assert raised.value.line == Line(["a"])


def test_typed_dict_may_have_keys_that_are_no_identifiers():
    headers = TypedDict("headers", {"content-type": ReadOnly[str]})
    codec = StateCodec("state", headers)

    assert codec.decode(codec.encode({"content-type": "text/plain"})) == {"content-type": "text/plain"}
