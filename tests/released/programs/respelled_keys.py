"""A model gains camelCase aliases, and a limit that a stored value exceeds. The next deployment removes the limit."""

import asyncio
import sys

import structlog
from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

from dbgrains import ActivationFailedError, Cluster, Grain, State
from dbgrains.state.memory import MemoryStateStore


async def deploy(store, points, alias_generator=None, max_length=None):
    class Profile(BaseModel):
        model_config = ConfigDict(alias_generator=alias_generator)
        bonus_points: int = 0
        gift_note: str = Field("", max_length=max_length)

    class Customer(Grain, transactional=True):
        profile = State(Profile)

        async def add(self, points: int) -> int:
            if self.profile.value is None:
                self.profile.value = Profile(gift_note="Happy birthday")
            self.profile.value.bonus_points += points
            return self.profile.value.bonus_points

    cluster = Cluster("shop", kinds=[Customer])
    cluster.states = store
    async with cluster:
        try:
            return await cluster.grain(Customer, "ada", timeout=30).add(points)
        except ActivationFailedError:
            return "does not load"


async def main():
    store = MemoryStateStore()
    print(await deploy(store, 500))
    print(await deploy(store, 10, to_camel, max_length=5))
    print(await deploy(store, 10, to_camel))


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
asyncio.run(main())
