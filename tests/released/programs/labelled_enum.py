"""The members of an `int` enum have a label, and their `__new__` sets only `_value_`."""

import asyncio
import enum
import sys
from dataclasses import dataclass

import structlog
from pydantic import BaseModel

from dbgrains import Cluster, Grain, State


class Status(int, enum.Enum):
    OPEN = 0, "Open"
    PAID = 1, "Paid"

    def __new__(cls, value, label):
        member = int.__new__(cls)
        member._value_, member.label = value, label
        return member


@dataclass
class Line:
    status: Status | None


class Bill(BaseModel):
    status: Status


class Order(Grain, transactional=True):
    status = State(Status)
    line = State(Line)
    bill = State(Bill)

    async def pay(self) -> None:
        self.status.value, self.line.value = Status.PAID, Line(Status.PAID)
        self.bill.value = Bill(status=Status.PAID)
        self.context.deactivate()

    async def labels(self) -> list[str]:
        return [self.status.value.label, self.line.value.status.label, self.bill.value.status.label]


async def main():
    async with Cluster("shop", kinds=[Order]) as cluster:
        await cluster.grain(Order, "7").pay()
        print(*await cluster.grain(Order, "7").labels())


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
asyncio.run(main())
