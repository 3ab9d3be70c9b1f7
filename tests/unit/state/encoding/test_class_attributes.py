"""An attribute without an annotation in a stored dataclass."""

import logging
import re
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import pydantic
import pytest

from dbgrains import ConfigError, Grain, State, StateList, StateMap


@dataclass
class Card:
    worth: int = 0
    is_spent = False


@dataclass
class Voucher(Card):
    code: str = ""


class Wallet(pydantic.BaseModel):
    cards: list[Card]


@dataclass(frozen=True)
class Basket:
    items = []  # noqa: RUF012 - the mistake under test


@dataclass
class Coupon:
    uses = pydantic.Field(default=0)


@pytest.mark.parametrize(
    ("declare", "found"),
    [
        (lambda: State(Card), r"Card\.is_spent"),
        (lambda: State(Wallet), r"Card\.is_spent"),
        (lambda: StateMap(str, Voucher), r"Voucher\.is_spent"),
        (lambda: StateList(Card | None, maxlen=3), r"Card\.is_spent"),
        (lambda: State(Basket), r"Basket\.items"),
        (lambda: State(Coupon), r"Coupon\.uses"),
    ],
)
def test_it_is_refused_where_the_state_is_declared(declare, found):
    with pytest.raises(ConfigError, match=rf"Shop\.stock: {found} has no annotation"):

        class Shop(Grain, transactional=True):
            stock = declare()


class Printable:
    separator = ", "


@dataclass
class Payment(Printable):
    cents: int = 0
    kind: ClassVar[str] = "payment"
    LIMIT = 100
    _cache = None
    logger = logging.getLogger("payments")
    reference_format = re.compile(r"\d+")
    type Cents = int

    class Options:
        pass

    @cached_property
    def euros(self):
        return self.cents / 100


@dataclass
class Refund(Payment):
    kind = "refund"


@dataclass(frozen=True)
class Price:
    cents: int = 0
    currency = "EUR"


@pytest.mark.parametrize("cls", [Payment, Refund, Price])
def test_constants_descriptors_and_private_attributes_are_accepted(cls):
    class Shop(Grain, transactional=True):
        stock = State(cls)

        async def sell(self, card: Card) -> None: ...

    assert list(Shop.contract().methods) == ["sell"]
