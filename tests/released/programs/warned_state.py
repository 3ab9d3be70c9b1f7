"""Code that the checks warn about keeps its results, and later calls decode no more than before."""

from contextlib import suppress
from dataclasses import dataclass

from dbgrains import Cluster, Grain, GrainError, State
from dbgrains.testing import virtual_clock

CREATED = []


@dataclass
class Card:
    worth: int

    def __post_init__(self):
        self.unspent = self.worth
        CREATED.append(None)


class Voucher(Card):
    pass


class Wallet(Grain, transactional=True):
    cards = State(list[Card], default=[])

    async def on_started(self) -> None:
        await self.outbox.call_later(60, self.spend)

    async def issue(self) -> None:
        self.cards.value = [Card(50)] * 1000 + [Voucher(5)]

    async def spend(self) -> tuple[int, str]:
        self.cards.value[0].unspent -= 1
        return self.cards.value[1].unspent, type(self.cards.value[-1]).__name__

    async def give(self, other: "Wallet") -> None:
        await other.issue()
        raise GrainError("no")


async def main():
    async with Cluster("shop", kinds=[Wallet]) as cluster:
        ada, bob = cluster.grain(Wallet, "ada"), cluster.grain(Wallet, "bob")
        await ada.issue()
        with suppress(GrainError):
            await ada.give(bob)
        await cluster.pass_time(61)
        for _ in range(20):
            await bob.spend()
        CREATED.clear()
        print(await bob.spend(), len(CREATED))


virtual_clock.run(main())
