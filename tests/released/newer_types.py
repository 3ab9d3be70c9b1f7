"""Values with the types of Python 3.15 that 0.11.0 could already store. It runs on that release and on the checkout.

It prints the schema and the stored bytes of each value. With such bytes as arguments, it also checks that they load.
"""

import datetime
import sys
import warnings
from decimal import Decimal
from typing import ReadOnly, TypedDict

import pydantic

from dbgrains.serialization.defaults import WITHOUT_VALUES
from dbgrains.serialization.description import Describer
from dbgrains.state.encoding.codec import StateCodec

warnings.filterwarnings("ignore", ".*ReadOnly")  # pydantic does not enforce it

DAY = datetime.date(2027, 1, 2)


class Address(TypedDict, closed=True):
    street: str
    city: str


class Scores(TypedDict, extra_items=int):
    game: str


class Ticket(TypedDict):
    number: ReadOnly[int]


class Plan(pydantic.BaseModel):
    prices: frozendict[int, Decimal]
    days: frozendict[str, list[datetime.date]]


class Profile(pydantic.BaseModel):
    since: datetime.date | pydantic.MISSING = pydantic.MISSING
    ticket: Ticket
    scores: Scores


VALUES = [
    (Address, {"city": "Wien", "street": "Ring"}),
    (Scores, {"game": "go"}),
    (Plan, Plan(prices={1: Decimal("1.50")}, days={"a": [DAY]})),
    (Profile, Profile(since=DAY, ticket={"number": 1}, scores={"game": "go", "ada": 3})),
]

if __name__ == "__main__":
    for (annotation, value), stored in zip(VALUES, sys.argv[1:], strict=False):
        assert StateCodec("state", annotation).decode(bytes.fromhex(stored)) == value
    for annotation, value in VALUES:
        describer = Describer(WITHOUT_VALUES)
        describer.type_of(annotation)
        sys.stdout.write(f"{StateCodec('state', annotation).encode(value).hex()} {describer.classes}\n")
