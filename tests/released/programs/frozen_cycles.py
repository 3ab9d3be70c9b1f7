"""Under `dbgrains.run`, a frozen cycle that includes no grain is freed when memory grows."""

import asyncio
import gc
import weakref

import dbgrains
from dbgrains.core.cluster.garbage_collection import freezer

freezer.COLLECT_INTERVAL_S = freezer.FREEZE_AFTER_S = 0.0  # saves seconds of CPU time


class Node:
    def __init__(self):
        self.itself = self


async def main(cluster):
    node = Node()
    reference = weakref.ref(node)
    async with asyncio.timeout(40):
        while any(found is reference() for found in gc.get_objects()):  # until it is frozen
            await asyncio.sleep(0.05)
        del node
        buffer = b"x" * 350_000_000
        while reference() is not None:
            await asyncio.sleep(0.05)
    print("freed after a growth of", len(buffer))


dbgrains.run(dbgrains.Cluster("shop"), until=main)
