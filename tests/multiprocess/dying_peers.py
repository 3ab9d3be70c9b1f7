"""Mixed load on a member whose peers die again and again: python -m tests.multiprocess.dying_peers [--minutes 60]

`make soak`. This process is a member, and so are two others, which are killed and replaced in turn. All three call
grains, stream, publish and subscribe, with arguments of very different sizes, and give up some of their calls. Before
and after that time this process rests, and must then hold as much memory and as many descriptors and tasks as before.
Exit code 1 when it holds more.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ctypes
import gc
import random
import sys
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable

import structlog

from dbgrains import (
    Cluster,
    ClusterConfig,
    DbgrainsError,
    DbIdentityLookup,
    Grain,
    GrainError,
    LeaseConfig,
    RedisIdentityStorage,
    RedisProvider,
    RedisSubscriberStore,
    RemoteConfig,
)
from dbgrains.pubsub.topics import Topics
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.chaos.member import Used, used
from tests.progress import say

CALLERS = 12
PAUSE_S = 0.02
"""Between the calls of one caller: the members share two processors."""

GRAINS = 3_000
LARGEST = 300_000
"""Bytes of the largest argument."""

WARM_S = 300.0
"""Load before the first rest, until caches are full: places, answers and queues are kept for minutes."""

BETWEEN_DEATHS_S = 15.0
REST_S = 240.0
KIB_MORE = 24 * 1024
DESCRIPTORS_MORE = 10
TASKS_MORE = 15


class Account(Grain):
    """Is called in all ways that a grain can be called."""

    def __init__(self) -> None:
        self.total = 0

    async def add(self, count: int) -> int:
        self.total += count
        return self.total

    async def echo(self, data: bytes) -> bytes:
        await asyncio.sleep(0)
        return data

    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def fail(self) -> None:
        raise ValueError("as asked")

    async def numbers(self, count: int) -> AsyncIterator[int]:
        for number in range(count):
            yield number


def cluster_of(redis_url: str, name: str, node: str) -> Cluster:
    """How all members of this program are made."""
    return Cluster(
        name=name,
        provider=RedisProvider(redis_url),
        lookup=DbIdentityLookup(RedisIdentityStorage(redis_url)),
        kinds=[Account.kind(idle_timeout_s=20.0)],
        remote=RemoteConfig.bind_to_localhost(),
        config=ClusterConfig(node_name=node, lease=LeaseConfig.fast()),
        extensions=[Topics(RedisSubscriberStore(redis_url))],
    )


class Load:
    """Callers that do one thing after another, drawn from all that a program does."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.seen = Counter[str]()
        self._cluster = cluster
        self._draw = random.Random(seed)
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._go_on()) for _ in range(CALLERS)]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        ends = await asyncio.gather(*self._tasks, return_exceptions=True)
        assert all(isinstance(end, asyncio.CancelledError) for end in ends), ends

    async def _go_on(self) -> None:
        deeds = (self._add, self._add, self._echo, self._give_up, self._fail, self._stream, self._publish, self._listen)
        while True:
            deed = self._draw.choice(deeds)
            try:
                await deed()
                self.seen["answered"] += 1
            except DbgrainsError as error:
                self.seen[type(error).__name__] += 1
            await asyncio.sleep(PAUSE_S)

    def _account(self) -> Account:
        number = self._draw.randrange(GRAINS) if self._draw.random() < 0.9 else uuid.uuid4().hex
        return self._cluster.grain(Account, f"account-{number}", timeout=self._draw.choice((0.5, 5.0, 20.0)))

    async def _add(self) -> None:
        await self._account().add(1)

    async def _echo(self) -> None:
        data = self._draw.randbytes(int(self._draw.paretovariate(0.5)) % LARGEST)
        assert await self._account().echo(data) == data

    async def _give_up(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.05):
                await self._account().wait(1.0)

    async def _fail(self) -> None:
        with contextlib.suppress(GrainError):
            await self._account().fail()

    async def _stream(self) -> None:
        async for number in self._account().numbers(50):
            if number == 30:
                break

    async def _publish(self) -> None:
        await self._cluster.publisher().publish(f"news-{self._draw.randrange(20)}", b"x" * 100, timeout=5.0)

    async def _listen(self) -> None:
        async def hear(_: object) -> None:
            self.seen["heard"] += 1

        topic = f"news-{self._draw.randrange(20)}"
        await self._cluster.subscribe(topic, hear, timeout=5.0)
        await asyncio.sleep(0.2)
        while True:  # else it goes on for ever
            with contextlib.suppress(DbgrainsError):
                await self._cluster.unsubscribe(topic, hear, timeout=5.0)
                return


async def peer(redis_url: str, name: str, node: str) -> None:
    """A member that makes load until it is killed, or the parent has ended."""
    async with cluster_of(redis_url, name, node) as cluster:
        load = Load(cluster, seed=random.randrange(2**32))
        load.start()
        announce(member_id=cluster.system.id)
        await parent_gone()
        await load.stop()


async def under_load(
    load: Load, start: Callable[[str], Awaitable[MemberProcess]], seconds: float, began: float
) -> None:
    """Load on all members, of which the peers are killed and replaced in turn; afterwards they end."""
    peers: dict[str, MemberProcess] = {}
    try:
        for node in ("b", "c"):
            peers[node] = await start(node)
        load.start()
        until, number = time.monotonic() + seconds, 0
        while time.monotonic() < until:
            await asyncio.sleep(BETWEEN_DEATHS_S)
            node = "bc"[number % 2]
            number += 1
            peers[node].kill()
            await peers[node].wait(timeout_s=60.0)
            peers[node] = await start(node)  # the last one is forgotten, with the output that was kept of it
            if number % 8 == 0:
                say(f"{(time.monotonic() - began) / 60:5.1f} min: {described(used(''))}, {dict(load.seen)}")
        await load.stop()
    finally:
        for process in peers.values():
            await process.terminate()


async def at_rest() -> Used:
    """What this process holds when nobody has called it for a while."""
    await asyncio.sleep(REST_S)
    gc.collect()
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)  # pages that glibc keeps between pieces that are in use are not held by anything
    return used("")


async def soak(minutes: float, seed: int) -> bool:
    """Whether this process holds as much at the end as it did after a short time of the same load."""
    began, name = time.monotonic(), f"soak-{uuid.uuid4().hex[:8]}"
    async with contextlib.AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis())
        cluster = await stack.enter_async_context(cluster_of(redis.url, name, "a"))

        async def start(node: str) -> MemberProcess:
            return await MemberProcess.start("tests.multiprocess.dying_peers", "--peer", redis.url, name, node)

        load = Load(cluster, seed)
        await under_load(load, start, WARM_S, began)
        before = await at_rest()
        say(f"before: {described(before)}")
        await under_load(load, start, 60 * minutes, began)
        after = await at_rest()
        say(f"after: {described(after)}, {dict(load.seen)}")
        news = {task: count - before.names.get(task, 0) for task, count in after.names.items()}
        more = {
            "KiB": after.kib - before.kib - KIB_MORE,
            "descriptors": after.descriptors - before.descriptors - DESCRIPTORS_MORE,
            "tasks": after.tasks - before.tasks - TASKS_MORE,
        }
        for what, count in more.items():
            if count > 0:
                say(
                    f"{count} {what} more than allowed; tasks that are new: {[name for name in news if news[name] > 0]}"
                )
    return all(count <= 0 for count in more.values())


def described(held: Used) -> str:
    return f"{held.kib / 1024:.0f} MiB, {held.descriptors} descriptors, {held.tasks} tasks"


def main() -> int:
    """The command line."""
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--minutes", type=float, default=60.0)
    made.add_argument("--seed", type=int, default=18)
    made.add_argument("--peer", nargs=3, metavar=("REDIS", "CLUSTER", "NODE"), help=argparse.SUPPRESS)
    options = made.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
    if options.peer:
        asyncio.run(peer(*options.peer))
        return 0
    say(f"seed {options.seed}")
    return 0 if asyncio.run(soak(options.minutes, options.seed)) else 1


if __name__ == "__main__":
    sys.exit(main())
