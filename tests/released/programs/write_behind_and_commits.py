"""A transaction that only reads a value, or changes it after a concurrent `save_later`, still commits."""

from dbgrains import Cluster
from dbgrains.testing import virtual_clock
from tests.released.programs._video import Video, view_during


async def main():
    async with Cluster("tv", kinds=[Video]) as cluster:
        video = cluster.grain(Video, "cats")
        await video.view()
        await view_during(video, video.pay())
        await view_during(video, video.boost(1, 0))
        await video.leave()
        print(await video.leave())


virtual_clock.run(main())
