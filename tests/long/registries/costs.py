"""The CPU time of a registry and of its members, by cluster size."""

import asyncio
import time
from collections.abc import Iterator, Sequence
from typing import Final

import psutil

from dbgrains.config import ClusterConfig
from dbgrains.testing.conformance.cluster_provider import ProviderScene
from dbgrains.testing.waiting import until
from tests.conformance.support.provider_factories import RealServerFactory
from tests.long.registries.servers import RealRegistry

COUNTS: Final = (3, 10, 30, 60)

MEASURED_S: Final = 12.0


def costs(name: str, registry: RealRegistry) -> Iterator[tuple[int, float, float]]:
    """Numbers of members, with what the server and one member use, in percent of a core, at the default lease.

    The members are providers without a cluster, all in this process.
    """
    for count in COUNTS:
        yield count, *asyncio.run(_measure(name, registry.pids, count))


async def _measure(name: str, pids: Sequence[int], count: int) -> tuple[float, float]:
    scene = ProviderScene(RealServerFactory(name))
    members = [scene.services(f"m{number}", kinds=("cart", "order", "user")) for number in range(count)]
    for number, member in enumerate(members):
        member.config = ClusterConfig()
        member.random.seed(number)
        await scene.start(member)
    await until(lambda: all(len(member.topology) == count and member.view.number for member in members), 60)

    began, server_s, own_s = time.monotonic(), _used_s(pids), time.process_time()
    await asyncio.sleep(MEASURED_S)
    took_s = time.monotonic() - began
    found = (_used_s(pids) - server_s) / took_s * 100, (time.process_time() - own_s) / took_s / count * 100

    for member in members:
        await scene.leave(member)
    return found


def _used_s(pids: Sequence[int]) -> float:
    return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids)
