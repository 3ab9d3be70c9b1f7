"""Edits of an argument's type, for the contract check. Earlier releases import this module too."""

import enum
from dataclasses import field, make_dataclass
from datetime import datetime
from ipaddress import IPv4Address
from pathlib import PurePosixPath
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from pydantic import AliasChoices, ConfigDict, Field, PositiveInt, create_model

from dbgrains import Grain


class TypeEdit(NamedTuple):
    old: Any
    new: Any
    data: object
    """The input for a value of one of the two types. If the edit is harmful, a call with that value shows it."""
    difference: str = ""


def kind_with(annotation: object) -> Any:
    async def put(self: Any, item: Any) -> str:
        return repr(item)

    put.__annotations__["item"] = annotation
    return type("Cart", (Grain,), {"put": put})


def _model(name: str = "Item", module: str = "shop", config: ConfigDict | None = None, **fields: Any) -> Any:
    return create_model(name, __module__=module, __config__=config, **fields)


def _payment(name: str = "Card", module: str = "shop", **added: Any) -> Any:
    card = _model(name, module, kind=(Literal["card"], "card"), number=(str, ...), **added)
    return Annotated[card | _model("Cash", kind=(Literal["cash"], "cash")), Field(discriminator="kind")]


def _record(*fields: Any) -> Any:
    return make_dataclass("Item", fields)


def _row(*added: Any, **options: Any) -> Any:
    return msgspec.defstruct("Row", [("id", int), *added], **options)


def _renamed(attribute: str, **options: Any) -> Any:
    """A step of the manual's rename for a model with `populate_by_name`."""
    aliased: dict[str, Any] = {attribute: (int, Field(validation_alias=AliasChoices("amount", "cents"), **options))}
    return _model(config=ConfigDict(populate_by_name=True), **aliased)


class Point(NamedTuple):
    x: int
    y: int


class Swapped(NamedTuple):
    y: int
    x: int


class Point3(NamedTuple):
    x: int
    y: int
    z: int = 0


_CARD = {"kind": "card", "number": "4"}
_SKU = ("sku", str)
_NOTE = ("note", str, "")
_FORBID = ConfigDict(extra="forbid")

EDITS = {
    "required field": TypeEdit(
        _record(_SKU), _record(_SKU, ("size", int)), {"sku": "a"}, "at .size is required there, and missing here"
    ),
    "required field in a union": TypeEdit(
        _payment(), _payment(cvc=(str, ...)), _CARD, "at .cvc is required there, and missing here"
    ),
    "required field in a model's union": TypeEdit(
        _model(payment=(_payment(), ...)),
        _model(payment=(_payment(cvc=(str, ...)), ...)),
        {"payment": _CARD},
        "at .payment.cvc is required there, and missing here",
    ),
    "renumbered enum": TypeEdit(
        enum.IntEnum("Status", ["OPEN", "PAID"]),
        enum.IntEnum("Status", ["PAID", "OPEN"]),
        1,
        "sends OPEN as 1 here, which is another member there",
    ),
    "new enum member": TypeEdit(
        enum.IntEnum("Status", ["OPEN"]), enum.IntEnum("Status", ["OPEN", "PAID"]), 2, "may be 2 there only"
    ),
    "reordered named tuple": TypeEdit(Point, Swapped, [1, 2], "has the fields x, y here, and another order there"),
    "longer named tuple": TypeEdit(Point, Point3, [1, 2, 3], "has 3 items there, and must have fewer here"),
    "tuple to longer named tuple": TypeEdit(
        tuple[int, int], Point3, [1, 2, 3], "has 3 items there, and must have fewer here"
    ),
    "constraint of a model's dataclass": TypeEdit(
        _model(line=(_record(("size", int, 1)), ...)),
        _model(line=(_record(("size", int, Field(1, gt=0))), ...)),
        {"line": {"size": 0}},
        "at .line.size is integer here and integer (gt 0) there",
    ),
    "renamed optional field": TypeEdit(
        _record(("amount", int, field(default=0))),
        _record(("cents", int, field(default=0))),
        {"amount": 5},
        "at .amount seems to be renamed to 'cents' there, so its value is dropped",
    ),
    "rename without its first step": TypeEdit(
        _model(amount=(int, 0)),
        _renamed("cents", default=0),
        {"cents": 5},
        "at .cents seems to be renamed to 'amount' here, so its value is dropped",
    ),
    "changed type": TypeEdit(
        _record(_SKU), _record(("sku", int)), {"sku": "a"}, "at .sku is string here and integer there"
    ),
    "int to float": TypeEdit(int, float, 1.5, "is integer here and number there"),
    "optional item": TypeEdit(list[str], list[str | None], [None], "at [...] is string here and string or null there"),
    "list to set": TypeEdit(list[int], set[int], [1, 1], "is array of integer here and set of integer there"),
    "constraint outside a model": TypeEdit(int, PositiveInt, 0, "is integer here and integer (gt 0) there"),
    "required time zone": TypeEdit(
        datetime,
        Annotated[datetime, msgspec.Meta(tz=True)],
        "2027-01-01T00:00:00",
        "is datetime here and datetime (tz True) there",
    ),
    "another class of strings": TypeEdit(
        PurePosixPath, IPv4Address, "/a", "is PurePosixPath here and IPv4Address there"
    ),
    "array encoding": TypeEdit(
        _row(), _row(array_like=True), {"id": 1}, "is an array on one side, and an object on the other"
    ),
    "optional field in a strict model": TypeEdit(
        _model(config=_FORBID),
        _model(config=_FORBID, note=(str, "")),
        {"note": "a"},
        "at .note is sent there, and rejected as unknown here",
    ),
    "optional field in a strict array": TypeEdit(
        _row(array_like=True, forbid_unknown_fields=True),
        _row(_NOTE, array_like=True, forbid_unknown_fields=True),
        [1, "a"],
        "has 2 items there, and must have fewer here",
    ),
    "optional field": TypeEdit(_row(), _row(_NOTE), {"id": 1}),
    "optional field in an array": TypeEdit(_row(array_like=True), _row(_NOTE, array_like=True), [1]),
    "renamed class": TypeEdit(_model(sku=(str, ...)), _model("Line", sku=(str, ...)), {"sku": "a"}),
    "renamed class in a union": TypeEdit(_payment(), _payment("CardPayment"), _CARD),
    "moved class in a union": TypeEdit(_payment(), _payment(module="billing"), _CARD),
    "second step of a rename": TypeEdit(_renamed("amount"), _renamed("cents"), {"amount": 5}),
}
