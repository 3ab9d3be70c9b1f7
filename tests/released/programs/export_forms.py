"""A report reads the JSON of an export, with the types that JSON lacks."""

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal

from pydantic import BaseModel, Field, SecretStr

from dbgrains import Grain, State, StateList, StateMap
from tests.released.programs._export import cluster_with, readable_after_fill

DUE = datetime(2027, 3, 1, tzinfo=UTC)


class Branch(Grain):
    async def audit(self) -> None: ...


class Loan(BaseModel):
    due: datetime = Field(DUE, alias="dueAt")
    term: timedelta = timedelta(seconds=90)
    amount: Decimal = Decimal("19.90")
    token: SecretStr = SecretStr("secret")


@dataclass
class Card:
    number: int = 2**60
    limit: float = float("inf")
    chip: bytes = b"\x01a"
    pin: str = field(default="1234", repr=False)


def first_card():
    return Card(number=1)


class Account(Grain, transactional=True):
    branch = State(Branch)
    closed_at = State(datetime)
    spare_card = State(Card, default_factory=first_card)
    loans = StateMap(datetime, Loan)
    cards = StateList(Card, maxlen=10)

    async def fill(self) -> None:
        self.branch.value = self.context.cluster.grain(Branch, "north")
        await self.loans.put(DUE, Loan())
        await self.cards.append(Card())


def cluster():
    return cluster_with(Account)


if __name__ == "__main__":
    print(asyncio.run(readable_after_fill(Account, "export_forms")))
