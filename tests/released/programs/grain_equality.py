"""A grain and a new run of its workflow compare `self` with references."""

import asyncio

from dbgrains import Cluster, Grain, workflow


class User(Grain):
    async def others(self) -> list[str]:
        return self._others()

    @workflow
    async def others_in_a_run(self) -> list[str]:
        return self._others()

    def _others(self) -> list[str]:
        return [name for name in ("ada", "bob") if self.context.grain(User, name) != self]


async def main() -> None:
    async with Cluster("chat", kinds=[User]) as cluster:
        ada = cluster.grain(User, "ada")
        print(await ada.others(), await ada.others_in_a_run())


asyncio.run(main())
