"""Any value converts to JSON. Large values are truncated, and the omission is marked."""

import dataclasses
import enum
import uuid
from collections import deque
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Any

import attrs
import msgspec
import pydantic
import pytest

from dbgrains.management.member.json_form import HIDDEN, ITEMS_MAX, JsonForm


class Color(enum.Enum):
    RED = "red"


@dataclass
class Account:
    owner: str
    password: str = field(repr=False)
    history: tuple[int, ...] = ()


class Line(msgspec.Struct):
    sku: str
    price: Decimal


class Login(pydantic.BaseModel):
    name: str
    token: pydantic.SecretStr
    pin: str = pydantic.Field(repr=False)


class Silent:
    def __str__(self) -> str:
        raise RuntimeError


@pytest.mark.parametrize(
    ("value", "form"),
    [
        (None, None),
        (True, True),
        (2**53 - 1, 2**53 - 1),
        (2**53, "9007199254740992"),
        (0.5, 0.5),
        (float("nan"), "nan"),
        (float("-inf"), "-inf"),
        (b"\x00a", "b'\\x00a' (2 bytes)"),
        ("half \ud800", "half \\ud800"),
        (datetime(2026, 1, 2, tzinfo=UTC), "2026-01-02 00:00:00+00:00"),
        (uuid.UUID(int=1), "00000000-0000-0000-0000-000000000001"),
        (Color.RED, "red"),
        ({Color.RED: 1, 2: {"a"}, "2": deque([3])}, {"red": 1, "2": ["a"], "2 (3)": [3]}),
        (Account("ada", "secret", (1, 2)), {"owner": "ada", "password": "(not shown)", "history": [1, 2]}),
        (Line("tea", Decimal("2.50")), {"sku": "tea", "price": "2.50"}),
        (
            Login(name="ada", token=pydantic.SecretStr("secret"), pin="1234"),
            {"name": "ada", "token": "**********", "pin": "(not shown)"},
        ),
        (SimpleNamespace(cluster_identity="cart/ada"), "cart/ada"),
        (Silent(), "(Silent, whose str() raised RuntimeError)"),
    ],
)
def test_every_value_converts(value: Any, form: Any):
    shown = JsonForm(10_000)

    assert shown.of(value) == form
    assert not shown.is_shortened
    msgspec.json.encode(shown.of(value))


@pytest.mark.parametrize(
    "value",
    [
        "x" * 10_000_000,
        b"x" * 10_000_000,
        ["x" * 500] * 1_000_000,
        dict.fromkeys(range(100000), "x" * 500),
        [[[["x" * 100] * 100] * 100] * 100] * 100,
        10**4000,
    ],
    ids=["text", "bytes", "list", "dict", "tree", "number"],
)
def test_large_value_is_visibly_truncated(value: Any):
    shown = JsonForm(20_000)

    form = shown.of(value)

    assert len(msgspec.json.encode(form)) < 40_000
    assert shown.is_shortened
    assert "…" in str(form)


def test_cyclic_value_terminates():
    ring: list[Any] = []
    ring.append(ring)

    assert "…" in str(JsonForm(10_000).of(ring))


def test_omitted_items_are_counted():
    assert JsonForm(10_000).of(list(range(ITEMS_MAX + 1000)))[-1] == "… and 1,000 more"
    assert JsonForm(10_000).of({str(n): n for n in range(ITEMS_MAX + 1000)})["…"] == "… and 1,000 more"


class Login(pydantic.BaseModel):
    user: str = "ada"
    token: str = pydantic.Field("hunter2", exclude=True)


@attrs.define
class Card:
    number: str = attrs.field(default="4111", repr=False)


@dataclasses.dataclass
class Wallet:
    login: Login
    card: Card
    pin: Annotated[str, pydantic.Field(exclude=True)] = "0815"


def test_operators_see_no_field_that_state_get_masks():
    wallet = Wallet(Login(), Card())

    shown = JsonForm(1000, hides_secrets=True).of(wallet)

    assert shown == {"login": {"user": "ada", "token": HIDDEN}, "card": {"number": HIDDEN}, "pin": HIDDEN}
    assert JsonForm(None).of(wallet)["login"]["token"] == "hunter2", "an export keeps its form"
