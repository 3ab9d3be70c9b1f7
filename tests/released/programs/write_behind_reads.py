"""A read does not wait while the saves of other grains are behind."""

import asyncio

from tests.released.programs._page import Page, run


async def read(cluster):
    quiet = cluster.grain(Page, "quiet", timeout=0.05)
    await quiet.view(60)
    await asyncio.gather(*(cluster.grain(Page, str(number)).view(0) for number in range(1500)))
    seen = []
    for _ in range(20):
        await asyncio.sleep(0.1)
        seen.append(await quiet.peek())
    print(sum(seen))


run(read, Page, lambda: asyncio.sleep(0.5))
