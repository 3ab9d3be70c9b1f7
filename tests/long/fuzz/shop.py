"""The application under the fuzzers: a grain with many types of arguments, and its gateway."""

from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Literal
from uuid import UUID

from fastapi import FastAPI
from pydantic import BaseModel, Field

from dbgrains import Cluster, Grain, State, transaction
from dbgrains.asgi import cluster_lifespan, gateway


class Size(Enum):
    SMALL = "small"
    LARGE = "large"


class Customer(BaseModel):
    name: str = Field(max_length=20)
    born: date | None = None
    points: int = 0


@dataclass
class Line:
    sku: str
    price: Decimal
    size: Size = Size.SMALL
    parts: list[Line] = field(default_factory=list)


@dataclass
class Order:
    id: UUID
    at: datetime
    customer: Customer
    lines: list[Line]
    ready_in: timedelta
    tags: set[str]
    weights: dict[int, float]
    label: tuple[bytes, Literal["png", "pdf"]]
    note: Any = None


class Cart(Grain, transactional=False):
    items = State(dict[str, int], default_factory=dict)

    @transaction
    async def add(self, sku: str, count: int = 1) -> dict[str, int]:
        self.items.value[sku] = count
        return self.items.value

    async def quote(self, line: Line, at: datetime | None = None) -> Line:
        return line

    async def register(self, customer: Customer) -> Customer:
        return customer

    async def place(self, order: Order) -> Order:
        return order

    async def annotate(self, note: Any) -> Any:
        return note


def create_app():
    app = FastAPI(lifespan=cluster_lifespan(lambda: Cluster("shop", kinds=[Cart])), openapi_url=None)
    app.router.default = gateway(kinds=[Cart])  # with `mount`, Starlette itself rejects a path that has a newline
    return app
