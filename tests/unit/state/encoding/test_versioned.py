"""Upgrades of stored values, size limits and map keys."""

from __future__ import annotations

import datetime
import enum
import uuid
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Annotated, Any, NewType

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains import ConfigError, State
from dbgrains.errors import StorageCorruptError, StorageUnavailableError
from dbgrains.logs.log_summary import LogSummary
from dbgrains.state.encoding import versioned as codecs
from dbgrains.state.encoding.keys import KeyCodec
from dbgrains.state.encoding.versioned import TypeHistory, VersionedCodec


@dataclass
class Name1:
    name: str


@dataclass
class Name2:
    first: str
    last: str


@dataclass
class Name3:
    first: str
    last: str
    title: str = ""


def split(old: Name1) -> Name2:
    first, _, last = old.name.partition(" ")
    return Name2(first, last)


def entitle(old: dict[str, str]) -> dict[str, str]:
    return {**old, "title": "Dr."}


def codec(annotation: Any, state: str = "state", **history: Any) -> VersionedCodec:
    return VersionedCodec(state, annotation, TypeHistory(history.get("version"), history.get("upgrade")))


def test_version_1_is_stored_without_a_version():
    assert codec(Name1).encode(Name1("Ada Lovelace")) == msgspec.msgpack.encode({"name": "Ada Lovelace"})


def test_upgrades_are_chained():
    first = codec(Name1).encode(Name1("Ada Lovelace"))
    steps = {1: split, 2: lambda old: Name3(old.first, old.last, "Dr.")}

    assert codec(Name2, upgrade=split).decode(first) == Name2("Ada", "Lovelace")
    assert codec(Name3, upgrade=steps).decode(first) == Name3("Ada", "Lovelace", "Dr.")


def test_upgrade_may_take_dicts():
    second = codec(Name2, version=2).encode(Name2("Ada", "Lovelace"))

    assert codec(Name3, upgrade={2: entitle}).decode(second) == Name3("Ada", "Lovelace", "Dr.")


def entitle_object(old: Name2) -> Name3:
    return Name3(old.first, old.last, "Dr.")


def split_to_dict(old: dict[str, str]) -> dict[str, str]:
    first, _, last = old["name"].partition(" ")
    return {"first": first, "last": last}


@pytest.mark.parametrize("first", [split, split_to_dict])
@pytest.mark.parametrize("second", [entitle, entitle_object, lambda old: {**old, "title": "Dr."}])
def test_upgrade_input_is_converted(first: Any, second: Any):
    upgrade = codec(Name3, upgrade={1: first, 2: second})

    for stored in (
        codec(Name1).encode(Name1("Ada Lovelace")),
        codec(Name2, version=2).encode(Name2("Ada", "Lovelace")),
    ):
        assert upgrade.decode(stored) == Name3("Ada", "Lovelace", "Dr.")


def test_upgrade_falls_back_to_previous_result():
    def entitle_what_comes(old: dict[str, str]) -> Name3:
        return Name3(old.first, old.last, "Dr.")  # type: ignore[attr-defined]

    upgrade = codec(Name3, upgrade={1: split, 2: entitle_what_comes})

    assert upgrade.decode(codec(Name1).encode(Name1("Ada Lovelace"))) == Name3("Ada", "Lovelace", "Dr.")


def test_upgrade_allows_unknown_return_type():
    def upgrade(old: Name1) -> Nowhere:  # noqa: F821  as a name that only type checkers import
        return split(old)

    assert codec(Name2, upgrade=upgrade).decode(codec(Name1).encode(Name1("Ada Lovelace"))) == Name2("Ada", "Lovelace")


def test_unknown_upgrade_type_is_named():
    def upgrade(old: Nowhere) -> Name2:  # noqa: F821
        return Name2("", "")

    assert TypeHistory(None, {1: split, 2: upgrade}).unknown_types() == ["Nowhere"]


def test_defaulted_field_needs_no_upgrade():
    second = codec(Name2, version=2).encode(Name2("Ada", "Lovelace"))

    assert codec(Name3, version=3).decode(second) == Name3("Ada", "Lovelace")


def test_newer_value_defers_to_other_members():
    third = codec(Name3, version=3).encode(Name3("Ada", "Lovelace"))

    with pytest.raises(
        StorageUnavailableError, match="version 3 of its type is stored, and this member knows versions up to 2"
    ):
        codec(Name2, version=2).decode(third)


def test_failed_upgrade_names_versions():
    with pytest.raises(StorageCorruptError, match="of version 1 could not be upgraded to version 2: ZeroDivisionError"):
        codec(int, upgrade=lambda old: old // 0).decode(codec(int).encode(1))


def test_bytes_are_versioned():
    assert codec(bytes, upgrade=lambda old: old + b"!").decode(b"\x00") == b"\x00!"
    assert codec(bytes, version=2).decode(codec(bytes, version=2).encode(b"")) == b""
    stored = codec(bytes, version=2).encode(b"a copy of what another grain has stored")
    assert codec(bytes).decode(codec(bytes).encode(stored)) == stored


@pytest.mark.gate
def test_large_value_warns_and_larger_is_rejected(monkeypatch: pytest.MonkeyPatch):
    warned: list[Any] = []
    log = SimpleNamespace(warning=lambda event, **fields: warned.append((fields["state"], fields["bytes"])))
    monkeypatch.setattr(codecs, "_warnings", LogSummary(log))
    text = codec(str, "Page.text")

    for size in (1_000_000, 1_000_001, 2_000_000):
        text.encode("x" * (size - 5))
    codec(str, "Page.text").encode("x" * 2_000_000)
    codec(str, "Page.notes").encode("x" * 2_999_995)
    with pytest.raises(ValueError, match="33,000,005 bytes, expected at most 32,000,000"):
        text.encode("x" * 33_000_000)

    assert warned == [("Page.text", 1_000_001), ("Page.notes", 3_000_000)]
    assert text.encode("x" * 33_000_000, bytes_max=40_000_000), "it was as large before there was a limit"


KEYS = {
    str: st.text(max_size=50),
    bytes: st.binary(max_size=50),
    int: st.integers(-(2**63), 2**63 - 1),
    uuid.UUID: st.uuids(),
    datetime.date: st.dates(),
    datetime.datetime: st.datetimes(timezones=st.just(datetime.UTC)),
}


@pytest.mark.slow
@pytest.mark.parametrize("cls", list(KEYS))
def test_keys_round_trip_in_order(cls: type[Any]):
    keys = KeyCodec("map", cls)

    @given(st.lists(KEYS[cls], max_size=8))
    def check(given_keys: list[Any]) -> None:
        assert [keys.decode(keys.encode(key)) for key in given_keys] == given_keys
        assert sorted(given_keys) == sorted(given_keys, key=keys.encode)

    check()


class StoppedDatetime(datetime.datetime):
    """Like the times of libraries that stop the clock in tests."""


def test_time_subclass_is_stored_as_time():
    moment = datetime.datetime(2026, 1, 31, 12, 30, tzinfo=datetime.timezone(datetime.timedelta(hours=2)))
    stopped = StoppedDatetime(2026, 1, 31, 12, 30, tzinfo=moment.tzinfo)
    times = codec(list[datetime.datetime])

    assert times.encode([stopped]) == times.encode([moment])
    assert type(times.decode(times.encode([stopped]))[0]) is datetime.datetime


def test_key_may_be_subclass():
    moment = datetime.datetime(2026, 1, 31, tzinfo=datetime.UTC)
    stopped = StoppedDatetime(2026, 1, 31, tzinfo=datetime.UTC)

    assert KeyCodec("map", datetime.datetime).encode(stopped) == KeyCodec("map", datetime.datetime).encode(moment)


class Sku(str):
    __slots__ = ()


class Size(enum.StrEnum):
    SMALL = "s"


class Shelf(enum.IntEnum):
    TOP = -1


@pytest.mark.parametrize(
    ("annotation", "key", "plain"),
    [
        (NewType("UserId", str), "ada", "ada"),
        (Annotated[uuid.UUID, "of a user"], uuid.UUID(int=1), uuid.UUID(int=1)),
        (Sku, Sku("tea"), "tea"),
        (Size, Size.SMALL, "s"),
        (Shelf, Shelf.TOP, -1),
    ],
    ids=str,
)
def test_key_type_may_be_alias(annotation: Any, key: Any, plain: Any):
    keys = KeyCodec("map", annotation)

    data = keys.encode(key)

    assert data == KeyCodec("map", type(plain)).encode(plain)
    assert keys.decode(data) == key
    assert type(keys.decode(data)) is type(key)


@pytest.mark.parametrize(
    ("cls", "key", "error"),
    [
        (int, True, TypeError),
        (int, "1", TypeError),
        (int, 2**63, ValueError),
        (str, "x" * 1025, ValueError),
        (str, "\ud800", ValueError),
        (datetime.date, datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC), TypeError),
        (datetime.datetime, datetime.datetime(2026, 1, 1), ValueError),
    ],
)
def test_unsupported_keys_are_rejected(cls: type[Any], key: Any, error: type[Exception]):
    with pytest.raises(error, match="map: "):
        KeyCodec("map", cls).encode(key)


def test_key_may_have_1024_bytes():
    keys = KeyCodec("map", str)
    longest = "é" * 512

    assert keys.decode(keys.encode(longest)) == longest
    with pytest.raises(ValueError, match=r"\.\.\. has 1,025 bytes; expected at most 1,024"):
        keys.encode(longest + "x")


def test_async_upgrade_is_rejected():
    async def upgrade(old: Name1) -> Name2:
        return split(old)

    with pytest.raises(ConfigError, match="for version 1; expected a plain function"):
        State(Name2, upgrade=upgrade)


def test_upgrade_needs_no_signature():
    assert codec(int, upgrade=int).decode(codec(str).encode("17")) == 17


def test_unknown_upgrade_type_gets_plain_data():
    def upgrade(old: Nowhere) -> dict[str, str]:  # noqa: F821
        return split_to_dict(old)

    assert codec(Name2, upgrade=upgrade).decode(codec(Name1).encode(Name1("Ada Lovelace"))) == Name2("Ada", "Lovelace")


def test_failed_later_upgrade_reports_first_error():
    """The fallback to the unconverted value fails too, with a TypeError."""
    upgrade = codec(Name3, upgrade={1: split, 2: lambda old: old["title"]})

    with pytest.raises(StorageCorruptError, match="could not be upgraded to version 3: KeyError"):
        upgrade.decode(codec(Name1).encode(Name1("Ada Lovelace")))
