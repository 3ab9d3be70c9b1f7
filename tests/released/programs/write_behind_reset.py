"""A pending save that becomes due during a `save(value)` does not bring the old value back."""

import asyncio

from dbgrains import ClusterConfig, reentrant
from dbgrains.testing import MemorySite, cluster_of, virtual_clock
from tests.released.programs._video import Video


class Resettable(Video):
    @reentrant
    async def reset(self) -> None:
        self.views.save_later(within=0.1)
        await self.views.save(0)


async def delay_writes(verb):
    await asyncio.sleep(0.4 if verb == "write" else 0)


async def main():
    site = MemorySite()
    site.database.on_request = delay_writes
    async with cluster_of(1, kinds=[Resettable], site=site, config=ClusterConfig()) as fixture:
        video = fixture.members[0].grain(Resettable, "cats")
        await video.view()
        await video.reset()
        await video.leave()
        print(await video.leave())


virtual_clock.run(main())
