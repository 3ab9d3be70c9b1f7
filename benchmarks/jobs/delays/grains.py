"""The routes through dbgrains. `python -m benchmarks.jobs.delays.grains URL` is the member that receives."""

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta
from functools import partial
from typing import Final

import structlog
import uvloop

from benchmarks.jobs.delays.load import CALLERS, IDLE_GRAINS, TIMEOUT_S, Arrivals, Route
from dbgrains import BatchingProducer, Cluster, ClusterConfig, Context, Grain, State, Topics, readonly
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone

JOB: Final = "job"
MESSAGE: Final = "`outbox.publish`"
PERSISTENT: Final = "persistent topic"
STREAM: Final = "stream"
PRODUCER: Final = "batching producer"
FEEDS: Final = (JOB, MESSAGE, PERSISTENT, STREAM, PRODUCER)

_ARRIVALS: Final = Arrivals()


class Receiver(Grain):
    async def work(self, sent_at: float) -> None:
        _ARRIVALS.record(sent_at)

    async def collect(self, count: int) -> list[float]:
        return await _ARRIVALS.collect(count)


class Sender(Grain, transactional=True):
    changes = State(int, default=0)

    async def change(self, feed: str, sent_at: float) -> None:
        self.changes.value += 1
        if feed == JOB:
            await self.outbox.call(self.context.grain(Receiver, self.context.identity).work, sent_at)
        else:
            await self.outbox.publish(_topic(feed, self.context.identity), sent_at)


class DirectSender(Grain, transactional=False):
    """Saves first, and then tells its reader without the outbox."""

    changes = State(int, default=0)

    async def on_started(self) -> None:
        self._unread = asyncio.Queue[float]()
        self._producer: BatchingProducer = self.context.cluster.batching_producer(
            _topic(PRODUCER, self.context.identity)
        )

    async def change(self, feed: str, sent_at: float) -> None:
        await self.changes.save(self.changes.value + 1)
        if feed == STREAM:
            self._unread.put_nowait(sent_at)
        else:
            self._producer.produce(sent_at)

    @readonly
    async def watch(self) -> AsyncIterator[float]:
        while True:
            yield await self._unread.get()


def _topic(feed: str, identity: object) -> str:
    return f"{feed}/{identity}"


def _cluster(url: str, members: int, kinds: Iterable[type[Grain]]) -> Cluster:
    is_redis = url.startswith("redis")
    return Cluster(
        f"delays-{members}",
        kinds=list(kinds),
        redis=url if is_redis else None,
        postgres=None if is_redis else url,
        config=ClusterConfig(request_timeout_s=TIMEOUT_S),
        extensions=[Topics(keep={_topic(PERSISTENT, "*"): timedelta(hours=1)})],
    )


async def _subscribe(cluster: Cluster, feed: str, topics: int) -> None:
    async def on_message(context: Context) -> None:
        _ARRIVALS.record(context.message)

    for number in range(topics):
        await cluster.subscribe(_topic(feed, number), on_message)


@asynccontextmanager
async def start(url: str, members: int) -> AsyncIterator[dict[str, Route]]:
    """Run a cluster of one or two members, and yield its routes by feed."""
    kinds: list[type[Grain]] = [Sender, Receiver] if members == 1 else [Sender, DirectSender]
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(_cluster(url, members, kinds))
        if members == 1:
            await _subscribe(cluster, MESSAGE, CALLERS)
        else:
            await stack.enter_async_context(await MemberProcess.start(__name__, url, ready_timeout_s=TIMEOUT_S))

        async def send(feed: str, number: int, sent_at: float) -> None:
            if feed in (STREAM, PRODUCER):
                await cluster.grain(DirectSender, str(number)).change(feed, sent_at)
            else:
                await cluster.grain(Sender, str(number)).change(feed, sent_at)

        collect = cluster.grain(Receiver, "collector").collect
        yield {feed: Route(partial(send, feed), collect) for feed in ((JOB, MESSAGE) if members == 1 else FEEDS)}


async def _receive(url: str) -> None:
    async def read_stream(number: int) -> None:
        async for sent_at in cluster.grain(DirectSender, str(number)).watch():
            _ARRIVALS.record(sent_at)

    async def read_topic(number: int) -> None:
        async for message in cluster.messages(_topic(PERSISTENT, number), start="first"):
            _ARRIVALS.record(message.value)

    async with _cluster(url, 2, [Receiver]) as cluster, asyncio.TaskGroup() as tasks:
        await _subscribe(cluster, MESSAGE, CALLERS)
        await _subscribe(cluster, PRODUCER, IDLE_GRAINS)
        readers = [tasks.create_task(read(one)) for read in (read_stream, read_topic) for one in range(IDLE_GRAINS)]
        announce()
        await parent_gone()
        for reader in readers:
            reader.cancel()


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    uvloop.run(_receive(sys.argv[1]))
