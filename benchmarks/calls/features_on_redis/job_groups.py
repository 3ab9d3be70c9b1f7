"""Jobs with the options for fairness and limits."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Any, Final

from benchmarks.harness.pairs import Pair
from dbgrains import Cluster, Grain

SIZES: Final = (100, 1_000)

_sent: Final[asyncio.Queue[None]] = asyncio.Queue()


class Mailer(Grain):
    """The receiver of the jobs."""

    async def send(self) -> None:
        _sent.put_nowait(None)


async def _run_jobs(cluster: Cluster, count: int, options: Callable[[int], dict[str, Any]]) -> None:
    async def store(number: int) -> None:
        await cluster.outbox.options(**options(number)).call(cluster.grain(Mailer, str(number)).send)

    await asyncio.gather(*map(store, range(count)))
    for _ in range(count):
        await _sent.get()


async def pairs(redis_url: str) -> AsyncGenerator[Pair]:
    scenarios: dict[str, Callable[[int], dict[str, Any]]] = {
        "urgent jobs": lambda _: {"urgent": True},
        "jobs in groups of ten": lambda number: {"group": str(number // 10)},
        "jobs in one group with a concurrency of 10": lambda _: {"group": "all", "concurrency": 10},
        "jobs in groups of ten with a rate": lambda number: {"group": f"paced {number // 10}", "per_second": 10_000},
    }
    async with Cluster("groups", kinds=[Mailer], redis=redis_url) as cluster:
        for title, options in scenarios.items():
            for count in SIZES:
                run = partial(_run_jobs, cluster, count)
                yield Pair(f"{count:,} {title}", partial(run, options), partial(run, lambda _: {}))
