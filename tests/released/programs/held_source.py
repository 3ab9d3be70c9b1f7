"""A method keeps the objects of two values across a block that assigns or only reads them, and then saves both."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from dbgrains import Cluster, Grain, State, transaction


@dataclass(frozen=True)
class Price:
    cents: int


FREE = Price(0)


@dataclass
class Offer:
    price: Price = FREE
    notes: list[str] = field(default_factory=list)


class Shop(Grain):
    draft = State(Offer, default_factory=Offer)
    published = State(Offer, default_factory=Offer)

    async def compare_and_note(self) -> None:
        draft, published = self.draft.value, self.published.value
        async with transaction(self):
            print(self.draft.value == self.published.value)
        draft.notes.append("compared")
        published.notes.append("compared")
        await self.draft.save()
        await self.published.save()

    async def publish_and_note(self) -> None:
        draft = self.draft.value
        async with transaction(self):
            self.published.value.notes = draft.notes
        draft.price = Price(draft.price.cents + 1)
        await self.draft.save()

    async def edit_after_blocks(self, *, fails: bool) -> None:
        self.published.value.notes = self.draft.value.notes
        await self.published.save()
        draft, published = self.draft.value, self.published.value
        async with transaction(self):
            print(self.draft.value.notes == self.published.value.notes)
        with suppress(ValueError):
            async with transaction(self):
                self.published.value.notes = self.draft.value.notes
                if fails:
                    raise ValueError
        draft.price = published.price = Price(draft.price.cents + 1)
        await self.draft.save()
        await self.published.save()

    async def show_and_leave(self) -> None:
        print(self.draft.value, self.published.value)
        self.context.deactivate()


async def main() -> None:
    async with Cluster("shop", kinds=[Shop]) as cluster:
        shop = cluster.grain(Shop, "main")
        await shop.compare_and_note()
        await shop.publish_and_note()
        await shop.edit_after_blocks(fails=False)
        await shop.edit_after_blocks(fails=True)
        await shop.show_and_leave()
        await shop.show_and_leave()


asyncio.run(main())
