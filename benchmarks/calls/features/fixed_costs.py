"""Work whose cost does not come from a large value: starts, subscriptions, shared limits and commands."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncGenerator, Callable
from datetime import timedelta
from functools import partial
from itertools import count
from typing import Any, Final

from benchmarks.harness.pairs import Pair
from dbgrains import Cluster, Grain, Topics, workflow

KINDS: Final = 10
SUBSCRIBERS: Final = 3_000
STEPS: Final = 100

_names: Final = map("name-{}".format, count())


class Reader(Grain):
    """A subscriber, and the target of the command."""

    async def ping(self) -> None:
        return

    async def on_receive(self, message: str) -> None:
        return


async def download(page: int) -> int:
    return page


class Crawler(Grain):
    """Runs ten steps at a time."""

    @workflow
    async def crawl(self, is_shared: bool) -> None:
        semaphore = asyncio.Semaphore(10)

        async def visit(page: int) -> None:
            async with workflow.limit("site", concurrency=10) if is_shared else semaphore:
                await workflow.step("download", download, page)

        await asyncio.gather(*map(visit, range(STEPS)))


async def _start_and_stop(decorate: Callable[[Any], Any]) -> None:
    def declare() -> type[Grain]:
        class Worker(Grain, kind=next(_names)):
            @decorate
            async def run(self, number: int) -> int:
                return number

        return Worker

    async with Cluster("start", kinds=[declare() for _ in range(KINDS)]):
        pass


async def _python(*arguments: str) -> None:
    await asyncio.to_thread(subprocess.run, [sys.executable, *arguments], check=True, capture_output=True)


async def pairs(redis_url: str) -> AsyncGenerator[Pair]:
    with_workflows, with_methods = partial(_start_and_stop, workflow), partial(_start_and_stop, lambda method: method)
    yield Pair(f"declare, start and stop {KINDS} kinds with workflows", with_workflows, with_methods, 3)

    topics = Topics(keep={"persistent": timedelta(hours=1)})
    async with Cluster("fixed", kinds=[Reader, Crawler], redis=redis_url, extensions=[topics]) as cluster:

        async def persistent() -> None:
            await cluster.subscribe("persistent", cluster.grain(Reader, next(_names)))

        async def in_memory() -> None:
            await cluster.subscribe("in-memory", cluster.grain(Reader, next(_names)), guarantee="at_most_once")

        for _ in range(SUBSCRIBERS // 100):
            await asyncio.gather(*(subscribe() for subscribe in (persistent, in_memory) * 100))
        yield Pair(f"subscribe to a persistent topic with {SUBSCRIBERS:,} subscribers", persistent, in_memory, 2)

        async def crawl(is_shared: bool) -> None:
            run = await cluster.grain(Crawler, next(_names)).crawl.start(is_shared)
            await run.result()

        yield Pair(f"{STEPS} steps under `workflow.limit`", partial(crawl, True), partial(crawl, False), 5)

        call = "-m", "dbgrains", "call", "reader/one", "ping", "--cluster", "fixed", "--redis", redis_url
        script = "-c", "import redis, sys; redis.Redis.from_url(sys.argv[1]).get('a')", redis_url
        yield Pair("`dbgrains call`", partial(_python, *call), partial(_python, *script), 2)
