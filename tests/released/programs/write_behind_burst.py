"""Calls succeed while a slow database works off a burst of pending saves."""

import asyncio

from tests.released.programs._page import Page, run


async def view(cluster):
    pages = [cluster.grain(Page, str(number)) for number in range(800)]
    for _ in range(2):
        print(sum(await asyncio.gather(*(page.view(0) for page in pages))))
        await asyncio.sleep(0.7)


run(view, Page, lambda: asyncio.sleep(0.5))
