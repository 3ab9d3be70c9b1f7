"""An idle grain whose pending save keeps failing can still be read."""

import asyncio

from dbgrains import StorageUnavailableError
from tests.released.programs._one_member import outcome_of
from tests.released.programs._page import Page, run


async def reject():
    raise StorageUnavailableError("the disk is full")


async def main(cluster):
    page = cluster.grain(Page, "home")
    await page.view(1)
    await asyncio.sleep(5)
    print(await outcome_of(page.count()))


run(main, Page.kind(idle_timeout_s=2), reject)
