"""Compatibility of a kind's contract between two processes."""

import enum
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any, Literal, Self
from unittest.mock import patch

import msgspec
import pytest
from google.protobuf.struct_pb2 import Struct
from google.protobuf.wrappers_pb2 import Int64Value, StringValue

from dbgrains import Cluster, Grain, SerializationError, oneway, readonly
from dbgrains.core.grains import contract_reader
from dbgrains.core.grains.codec import shape_of
from dbgrains.core.grains.protobuf import message_shape
from dbgrains.model.contract import ContractShape, differences, mismatch
from dbgrains.workflows.runs.run_grain import run_class
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.contract_edits import EDITS, kind_with


def shape(*methods: Any) -> ContractShape:
    """The contract of a class with these methods."""
    cls = type("Cart", (Grain,), {method.__name__: method for method in methods})
    return cls.contract().shape  # type: ignore[attr-defined,no-any-return]


def old() -> ContractShape:
    async def add(self: Any, sku: str, count: int = 1) -> int:
        return 1

    async def clear(self: Any) -> None: ...

    return shape(add, clear)


def test_equal_contracts_share_fingerprint():
    assert old().fingerprint == old().fingerprint
    assert len(old().fingerprint) == 32
    assert differences(old(), old()) == ()


class Shelf(Grain):
    async def echo(self, number: int, *, is_wrong: bool = False) -> list[int]:
        return ["many"] if is_wrong else [number]

    async def itself(self) -> Self:
        return self


def test_inherited_methods_are_not_compiled_again():
    assert run_class("cart.first").contract().fingerprint

    with (
        patch.object(contract_reader, "TypedArguments") as compile_arguments,
        patch.object(contract_reader, "shape_of") as compute_shape,
    ):
        assert run_class("cart.second").contract().fingerprint != run_class("cart.first").contract().fingerprint

    assert (compile_arguments.call_count, compute_shape.call_count) == (0, 0)


async def test_inherited_method_has_its_own_kind_and_self():
    class Rack(Shelf): ...

    async with Cluster("shop", kinds=[Shelf, Rack]) as cluster:
        for cls, kind in ((Shelf, "shelf"), (Rack, "rack")):
            grain = cluster.grain(cls, "a")
            assert await grain.echo(1) == [1]
            assert (await grain.itself()).cluster_identity.kind == kind
            with pytest.raises(SerializationError, match=rf"^{kind}\.echo: argument 'number'"):
                await grain.echo("one")
            with pytest.raises(SerializationError, match=rf"^{kind}\.echo: its result"):
                await grain.echo(1, is_wrong=True)


def test_subclass_may_decorate_inherited_method():
    class Base(Grain):
        async def size(self) -> int:
            return 1

    class Child(Base):
        size = readonly(Base.size)

    assert Child.contract().methods["size"].repeatable


def test_contract_round_trips():
    assert ContractShape.from_plain(old().plain()).fingerprint == old().fingerprint


def test_additions_are_compatible_but_detected():
    async def add(self: Any, sku: str, count: int = 1, note: str = "") -> int:
        return 1

    async def drop(self: Any, sku: str) -> None: ...

    new = shape(add, drop)

    assert new.fingerprint != old().fingerprint
    assert differences(old(), new) == ()
    assert differences(new, old()) == ()


async def _other_type(self: Any, sku: int, count: int = 1) -> int:
    return 1


async def _other_name(self: Any, name: str, count: int = 1) -> int:
    return 1


async def _other_result(self: Any, sku: str, count: int = 1) -> str:
    return ""


async def _one_more(self: Any, sku: str, count: int, note: str) -> int:
    return 1


async def _stream(self: Any, sku: str, count: int = 1) -> AsyncIterator[int]:
    yield 1


@oneway
async def _oneway(self: Any, sku: str, count: int = 1) -> None: ...


@pytest.mark.parametrize(
    ("method", "text"),
    [
        (_other_type, "cart.add: argument 'sku' is string here and integer there"),
        (_other_name, "cart.add: argument 1 is 'sku' here and 'name' there"),
        (_other_result, "cart.add: the result is integer here and string there"),
        (_one_more, "cart.add: argument 'note' is required, and known there only"),
        (_stream, "cart.add: is a stream there only"),
        (_oneway, "cart.add: is one-way there only"),
    ],
    ids=lambda case: case if isinstance(case, str) else "",
)
def test_incompatibility_is_described(method: Any, text: str):
    method.__name__ = "add"

    assert text in differences(old(), shape(method))


def test_optional_fields_may_be_added_or_removed():
    @dataclass
    class Item:
        sku: str
        count: int = 1

    first = Item

    @dataclass
    class Item:  # type: ignore[no-redef]
        sku: str
        note: str = ""

    second = Item

    @dataclass
    class Item:  # type: ignore[no-redef]
        sku: str
        weight: float

    def contract(item: Any) -> ContractShape:
        async def put(self: Any, item: Any) -> None: ...

        put.__annotations__["item"] = item
        return shape(put)

    assert differences(contract(first), contract(second)) == ()
    assert differences(contract(first), contract(Item)) == (
        "cart.put: argument 'item' at .weight is required there, and missing here",
    )


@dataclass
class Item:
    sku: str
    parts: list[Item] = field(default_factory=list)
    colour: Literal["red", "blue"] | None = None


@dataclass
class Line:
    sku: str
    parts: list[Line] = field(default_factory=list)
    colour: Literal["red", "blue"] | None = None


@dataclass
class Other:
    sku: str
    parts: list[Part] = field(default_factory=list)


@dataclass
class Part:
    sku: int


@dataclass
class Painted:
    sku: str
    colour: Literal["red"] | None = None


@pytest.mark.parametrize(
    ("theirs", "text"),
    [
        (Line, ""),
        (Line | None, "is Item here and Line or null there"),
        (Other, "at .parts[...].sku is string here and integer there"),
        (Painted, "at .colour may be 'blue' here only"),
        (int, "is Item here and integer there"),
    ],
    ids=str,
)
def test_classes_are_compared_structurally(theirs: Any, text: str):
    assert mismatch(shape_of(Item), shape_of(theirs)) == text
    assert bool(mismatch(shape_of(theirs), shape_of(Item))) == bool(text)


def test_enum_may_replace_literal_in_list():
    colours, strings = shape_of(list[enum.StrEnum("Colour", ["red"])]), shape_of(list[Literal["red"]])

    assert mismatch(colours, strings) == mismatch(strings, colours) == ""


def test_messages_compare_by_field_number_and_type():
    number, text = message_shape(Int64Value), message_shape(StringValue)

    assert mismatch(number, message_shape(Int64Value)) == ""
    assert mismatch(number, text) == "at .1 is int64 here and string there"
    assert mismatch(message_shape(Struct), message_shape(Struct)) == ""
    assert mismatch("google.protobuf.Empty", "google.protobuf.Any") != ""


def test_array_like_struct_may_gain_optional_fields():
    def row(*added, **options):
        return shape_of(msgspec.defstruct("Row", [("id", int), *added], array_like=True, **options))

    optional = ("note", str, "")

    assert mismatch(row(), row(optional)) == mismatch(row(optional), row()) == ""
    assert mismatch(row(), row(("note", str)))
    assert mismatch(row(forbid_unknown_fields=True), row(optional, forbid_unknown_fields=True))
    assert mismatch(shape_of(tuple[int]), shape_of(tuple[int, str]))


@pytest.mark.thorough
def test_runs_are_compatible_with_previous_release(tmp_path):
    program = (
        "import json; from dbgrains.workflows.runs.run_grain import run_class;"
        "print(json.dumps(run_class('order.fulfil').contract().shape.plain()))"
    )
    printed = subprocess.check_output([sys.executable, "-c", program], env=environment_of(unpack(PREVIOUS, tmp_path)))

    assert differences(run_class("order.fulfil").contract().shape, ContractShape.from_plain(json.loads(printed))) == ()


def sent(contract: ContractShape) -> ContractShape:
    return ContractShape.from_plain(json.loads(json.dumps(contract.plain())))


@pytest.mark.parametrize("edit", EDITS.values(), ids=list(EDITS))
def test_edit_of_a_type_is_judged(edit):
    before, after = kind_with(edit.old).contract().shape, kind_with(edit.new).contract().shape
    expected = (f"cart.put: argument 'item' {edit.difference}",) if edit.difference else ()

    assert differences(before, after) == differences(before, sent(after)) == expected
    assert len(differences(after, before)) == len(expected)


def test_equal_fingerprints_may_have_differences():
    edit = EDITS["renumbered enum"]
    before, after = kind_with(edit.old).contract(), kind_with(edit.new).contract()

    assert before.fingerprint == after.fingerprint == after.shape.fingerprint
    assert differences(before.shape, after.shape)


def test_fingerprint_describes_no_types(monkeypatch):
    monkeypatch.delattr("dbgrains.core.grains.contract.CallDescriber")

    assert kind_with(Item).contract().fingerprint


def test_contract_has_no_default_values():
    login = msgspec.defstruct("Login", [("password", str, "hunter2")])

    types = kind_with(login).contract().shape.plain()["types"]

    assert types["classes"]["Login"]["fields"] == [{"name": "password", "type": "str", "default": {}}]


def test_unknown_types_are_compared_by_their_schemas():
    later = kind_with(str).contract().shape.plain()
    later["types"]["methods"]["put"]["parameters"] = [{"is": "of a later release"}]

    found = differences(kind_with(int).contract().shape, ContractShape.from_plain(later))

    assert found == ("cart.put: argument 'item' is integer here and string there",)


@pytest.mark.parametrize("name", ["renumbered enum", "renamed optional field", "required field in a model's union"])
def test_second_class_of_a_kind_is_rejected_only_for_its_schemas(name):
    first, second = kind_with(EDITS[name].old).contract(), kind_with(EDITS[name].new).contract()

    assert second.known_from({"cart.put": first.methods["put"]})


_COMPARE_IN_RELEASE = """
import json, sys
from dbgrains.model.contract import ContractShape, differences
from tests.support.contract_edits import EDITS, kind_with

results = {}
for name, plain in json.load(sys.stdin).items():
    old, new = (kind_with(annotation).contract().shape for annotation in EDITS[name][:2])
    assert ContractShape.from_plain(plain) == new, name
    results[name] = old.plain(), old.fingerprint, bool(differences(old, new))
print(json.dumps(results))
"""


@pytest.mark.thorough
def test_contracts_are_exchanged_with_the_previous_release(tmp_path):
    new = {name: kind_with(edit.new).contract().shape for name, edit in EDITS.items()}
    plains = json.dumps({name: contract.plain() for name, contract in new.items()})

    printed = subprocess.check_output(
        [sys.executable, "-c", _COMPARE_IN_RELEASE],
        input=plains.encode(),
        env=environment_of(unpack(PREVIOUS, tmp_path)),
    )

    for name, (plain, fingerprint, is_reported) in json.loads(printed).items():
        assert kind_with(EDITS[name].old).contract().fingerprint == fingerprint, name
        assert bool(differences(ContractShape.from_plain(plain), new[name])) == is_reported, name


def test_mismatch_names_a_constraint():
    limited, plain = '{"type": "string", "maxLength": 10}', '{"type": "string"}'

    assert mismatch(limited, plain) == "is string (maxLength 10) here and string there"
