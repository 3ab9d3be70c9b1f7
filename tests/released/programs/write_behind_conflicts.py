"""Neither a concurrent commit nor an invalid change loses acknowledged views."""

from contextlib import suppress

from dbgrains import Cluster, GrainError
from dbgrains.testing import virtual_clock
from tests.released.programs._video import Video, view_during


async def main():
    async with Cluster("tv", kinds=[Video]) as cluster:
        video = cluster.grain(Video, "cats")
        await video.view()
        await view_during(video, video.boost(0, 1))
        with suppress(GrainError):
            await video.view(is_half=True)
        await video.leave()
        print(await video.leave())


virtual_clock.run(main())
