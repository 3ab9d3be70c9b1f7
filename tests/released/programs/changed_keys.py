"""Models have changed a stored key on purpose: they convert the old value, or ignore it."""

import asyncio
import sys

import structlog
from pydantic import BaseModel, Field, create_model, model_validator

from dbgrains import Cluster, DbgrainsError, Grain, State
from dbgrains.state.memory import MemoryStateStore


class Line(BaseModel):
    price: int = Field(alias="priceCents")


class Order(BaseModel):
    lines: list[Line]

    @model_validator(mode="before")
    @classmethod
    def from_dollars(cls, data):
        for line in data["lines"]:
            if "price" in line:
                line["priceCents"] = line.pop("price") * 100
        return data


class Settings(BaseModel):
    timeout: int = Field(0, alias="timeoutMs")

    def __init__(self, **data):
        super().__init__(**({"timeoutMs": data["timeout"] * 1000} if "timeout" in data else data))


class Customer(BaseModel):
    name: str
    address: list[str] | None = Field(None, alias="address_v2")


async def deploy(store, annotation, changes=None):
    class Box(Grain, transactional=True):
        item = State(annotation)

        async def visit(self) -> str:
            if changes is not None:
                old = self.item.value
                self.item.value = annotation(**changes) if old is None else old.model_copy(update=changes)
            return repr(self.item.value)

    cluster = Cluster("shop", kinds=[Box])
    cluster.states = store
    async with cluster:
        try:
            return await cluster.grain(Box, "a", timeout=30).visit()
        except DbgrainsError as error:
            return type(error).__name__


async def main():
    old_order = create_model("Order", lines=(list[dict[str, int]], ...))
    await deploy(store := MemoryStateStore(), old_order, {"lines": [{"price": 20}]})
    print(await deploy(store, Order))

    await deploy(store := MemoryStateStore(), create_model("Settings", timeout=(int, 0)), {"timeout": 30})
    print(await deploy(store, Settings))

    old_customer = create_model("Customer", name=(str, ...), address=(str, ...))
    await deploy(store := MemoryStateStore(), old_customer, {"name": "Ada", "address": "1 High Street"})
    print(await deploy(store, Customer, {"name": "Ada L."}))
    print(await deploy(store, old_customer))


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
asyncio.run(main())
