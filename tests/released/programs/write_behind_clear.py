"""A task goes on counting with `save_later` after a method has reset its value."""

import asyncio

from tests.released.programs._page import Page, run


class Followed(Page):
    async def reset_while_counting(self, clears: bool) -> int:
        async def count():
            for _ in range(10):
                await self.view(60)
                await asyncio.sleep(0.1)

        task = asyncio.create_task(count())
        await (self.views.clear() if clears else self.views.save(100))
        await task
        return self.views.value


async def reset(cluster):
    for clears in (False, True):
        print(await cluster.grain(Followed, "home").reset_while_counting(clears))


run(reset, Followed, lambda: asyncio.sleep(0.25))
