"""A draft and a blanked password are reported, but still not stored."""

import asyncio
from dataclasses import dataclass

from dbgrains import Cluster, Grain, State, StateMap, transaction


@dataclass
class User:
    password: str


class Site(Grain):
    text = State(str, default="published")
    users = StateMap(str, User)

    async def edit(self) -> None:
        self.text.value = "draft"
        await self.users.put("ada", User("hash"))

    @transaction
    async def show(self) -> User:
        user = await self.users.get("ada")
        user.password = ""
        return user

    async def discard(self) -> tuple[str, User]:
        self.context.deactivate()
        return self.text.value, await self.users.get("ada")


async def main():
    async with Cluster("wiki", kinds=[Site]) as cluster:
        site = cluster.grain(Site, "main")
        await site.edit()
        print(await site.show(), await site.discard(), await site.discard())


asyncio.run(main())
