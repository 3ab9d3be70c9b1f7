"""The checks skip what an annotation closes, and nothing else."""

import datetime as dt
from dataclasses import dataclass, field
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.open_positions import open_parts
from dbgrains.state.encoding.codec import StateCodec
from dbgrains.state.encoding.versioned import TypeHistory, VersionedCodec

MORNING = dt.datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))


class Tagged(dict):
    def __init__(self):
        super().__init__(a=1)
        self.owner = "ada"


@dataclass
class Row:
    totals: dict[str, int] = field(default_factory=dict)
    note: Any = None


@dataclass
class LongRow(Row):
    more: Any = None


class Page(msgspec.Struct):
    numbers: list[int]
    rows: tuple[Row | None, ...] = ()


def test_only_untyped_parts_and_unexpected_classes_are_open():
    note, tagged = {"a": [1]}, Tagged()
    page = Page(list(range(100)), (Row({"a": 1}, note), None))
    tree = StateCodec("state", Page).node

    assert open_parts(tree, page) == [note]
    assert open_parts(tree, Page([], (Row(tagged),))) == [tagged]
    assert open_parts(StateCodec("state", dict[str, int]).node, {"a": 1}) == []


@pytest.mark.parametrize(
    "row",
    [Row(note=[pydantic.SecretStr("s3")]), LongRow(more=pydantic.SecretStr("s3")), {"note": pydantic.SecretStr("s3")}],
)
def test_a_secret_beside_closed_parts_is_found(row):
    with pytest.raises(ValueError, match="would arrive as clear text"):
        AnnotationCodec(tuple[list[int], Page]).pack(([1], Page([1], (Row(), row))))


def test_a_zone_beside_closed_parts_is_kept():
    codec = StateCodec("state", Page)

    loaded = codec.decode(codec.encode(Page([1], (Row(note={"at": MORNING}),))))

    assert loaded.rows[0].note["at"].tzinfo == MORNING.tzinfo


@pytest.mark.parametrize(("annotation", "value"), [(dict[str, int], Tagged()), (Page, Page([], (Row(Tagged()),)))])
def test_a_stored_dict_with_an_attribute_is_refused(annotation, value):
    with pytest.raises(TypeError, match="would lose its attribute 'owner'"):
        StateCodec("state", annotation).encode(value)


@pytest.mark.parametrize("version", [1, 2])
def test_a_save_walks_untyped_data_once(version, monkeypatch):
    codec = VersionedCodec("state", Page, TypeHistory(version, None))
    page = Page([1], (Row({"a": 1}, {"tags": ["a"]}),))
    monkeypatch.delattr("dbgrains.serialization.codec.objects_in")

    snapshot = codec.snapshot(page)
    monkeypatch.delattr("dbgrains.serialization.type_check.is_json")
    payload, loaded = codec.encode_and_load(page, packed=snapshot)

    assert (type(payload), loaded is page, codec.decode(payload)) == (bytes, True, page)


@pytest.mark.parametrize("note", [(1, 2), {"on": MORNING.date()}, [bytearray(b"a")]])
def test_a_snapshot_does_not_let_untyped_data_change_its_type(note):
    codec, page = StateCodec("state", Page), Page([1], (Row(note=note),))

    with pytest.raises(TypeError, match="would load as another type"):
        codec.encode_and_load(page, packed=codec.encode_unchecked(page))
