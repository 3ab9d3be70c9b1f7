"""Models gain camelCase aliases. Their validators assign fields, or see the raw data, but convert no key."""

import asyncio
import sys
from uuid import uuid4

import structlog
from pydantic import BaseModel, ConfigDict, field_validator, model_validator
from pydantic.alias_generators import to_camel

from dbgrains import Cluster, Grain, State
from dbgrains.state.memory import MemoryStateStore


async def deploy(store, alias_generator):
    class Line(BaseModel):
        model_config = ConfigDict(alias_generator=alias_generator)
        unit_cents: int = 0
        line_id: str = ""

        @model_validator(mode="after")
        def tidy(self):
            self.unit_cents = max(0, self.unit_cents)
            self.line_id = self.line_id or str(uuid4())
            return self

    class Basket(BaseModel):
        lines: list[Line] = []

        @field_validator("lines", mode="before")
        @classmethod
        def none_is_empty(cls, lines):
            return lines or []

    class Profile(BaseModel):
        model_config = ConfigDict(alias_generator=alias_generator)
        bonus_points: int = 0

        @model_validator(mode="before")
        @classmethod
        def none_is_empty(cls, data):
            return data or {}

    class Cart(Grain, transactional=True):
        basket = State(Basket)
        profile = State(Profile)

        async def visit(self) -> tuple[int, bool, int]:
            if self.basket.value is None:
                self.basket.value = Basket(lines=[Line(unit_cents=500, line_id="tea")])
                self.profile.value = Profile(bonus_points=70)
            (line,) = self.basket.value.lines
            return line.unit_cents, line.line_id == "tea", self.profile.value.bonus_points

    cluster = Cluster("shop", kinds=[Cart])
    cluster.states = store
    async with cluster:
        return await cluster.grain(Cart, "ada", timeout=30).visit()


async def main():
    store = MemoryStateStore()
    print(await deploy(store, None))
    print(await deploy(store, to_camel))


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
asyncio.run(main())
