"""An assignment to a field of a state's type, and one to an attribute of the application's own."""

import asyncio
from dataclasses import dataclass

from dbgrains import Cluster, Grain, GrainError, State, transaction


@dataclass
class Profile:
    age: int = 0


class Person(Grain):
    profile = State(Profile, default=Profile())

    @transaction
    async def assign(self, name: str) -> None:
        setattr(self.profile, name, 3)


async def main() -> None:
    async with Cluster("site", kinds=[Person]) as cluster:
        for name in ("age", "cache"):
            try:
                await cluster.grain(Person, "ada").assign(name)
                print(name, "accepted")
            except GrainError as error:
                print(name, error.type_name)


asyncio.run(main())
