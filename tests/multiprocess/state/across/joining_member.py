"""A member that hosts one kind of account, on this release or on the previous one. A kind thus selects a member."""

import asyncio
import json
import sys

from dbgrains import Cluster, Grain, State, readonly, run, transaction
from dbgrains.testing.member_process import announce, parent_gone


class Account(Grain, transactional=True):
    cents = State(int, default=100)

    async def add(self, cents: int) -> int:
        self.cents.value += cents
        return self.cents.value

    @readonly
    async def read(self, _: int = 0) -> int:
        return self.cents.value

    @readonly
    async def history(self, _: int) -> list[int]:
        return [self.cents.value]

    async def relay(self, steps: list[tuple[str, str, str, int]]) -> list[int | list[int]]:
        """A step has a kind, an identity, a method and its argument."""
        found = [(self.context.grain(KINDS[kind], name), method, cents) for kind, name, method, cents in steps]
        return [await getattr(account, method)(cents) for account, method, cents in found]

    @transaction(across=True)
    async def run(self, steps: list[tuple[str, str, str, int]]) -> list[int | list[int]]:
        return await self.relay(steps)

    @transaction(across=True)
    async def run_in(self, other: "New", steps: list[tuple[str, str, str, int]]) -> list[int | list[int]]:
        return await other.relay(steps)

    @transaction(across=True)
    async def run_in_old(self, other: "Old", steps: list[tuple[str, str, str, int]]) -> list[int | list[int]]:
        return await other.relay(steps)

    @transaction(across=True)
    async def meet(self, first: str, second: str) -> None:
        """Moves a cent between two old accounts, but only once another call holds the second."""
        await self.context.grain(Old, first).add(-1)
        HELD.setdefault(first, asyncio.Event()).set()
        await HELD.setdefault(second, asyncio.Event()).wait()
        await self.context.grain(Old, second).add(1)


class Old(Account): ...


class New(Account): ...


class Newer(Account): ...


class Third(Account): ...


KINDS = {"old": Old, "new": New, "newer": Newer, "third": Third}
HELD: dict[str, asyncio.Event] = {}


async def serve(cluster: Cluster) -> None:
    announce(member_id=cluster.system.id)
    await parent_gone()


if __name__ == "__main__":
    database, kind = sys.argv[1:]
    sys.exit(run(Cluster("joining", kinds=[KINDS[kind]], **json.loads(database)), until=serve))
