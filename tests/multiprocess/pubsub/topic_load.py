"""Topic load that the previous release can run too.

python -m tests.multiprocess.pubsub.topic_load REDIS_URL NAME [DIRECTORY]

Without a directory it is a member. With one it is a client that publishes to its own topics and subscribes to them. It
counts its rounds in the file `<name>.rounds`, and writes `<name>.json` when the file `stop` appears.
"""

import asyncio
import json
import sys
from collections import defaultdict
from dataclasses import replace
from datetime import timedelta
from itertools import count
from pathlib import Path

import dbgrains
from dbgrains import (
    Cluster,
    ClusterConfig,
    DbgrainsError,
    DbIdentityLookup,
    Grain,
    RedisIdentityStorage,
    RedisProvider,
    RedisSubscriberStore,
    RemoteConfig,
    State,
    Topics,
    run,
)
from dbgrains.testing.member_process import parent_gone
from tests.multiprocess.support.announce import announce

TOPICS = [f"{kind}/{number}" for kind in ("volatile", "persistent") for number in range(3)]
PUBLISHERS = 8
"""Concurrent publishes per topic, so that one delivery spans several publishes and has several failures."""


def is_poison(number: int) -> bool:
    return number % 3 == 0


class Archive(Grain, transactional=False):
    numbers = State(list[int], default=[])

    async def on_receive(self, number: object) -> None:
        if isinstance(number, int):
            await self.numbers.save([*self.numbers.value, number])

    async def all(self) -> list[int]:
        return self.numbers.value


def cluster_of(redis_url: str, name: str, *, client: bool) -> Cluster:
    keep = {f"{owner}/persistent/*": timedelta(hours=1) for owner in ("old", "new")}
    return Cluster(
        name="load",
        provider=RedisProvider(redis_url),
        lookup=DbIdentityLookup(RedisIdentityStorage(redis_url)),
        kinds=[] if client else [Archive],
        remote=RemoteConfig(port=0, keepalive_timeout_s=20.0),
        config=replace(ClusterConfig.for_wan(), node_name=name),
        extensions=[Topics() if client else Topics(RedisSubscriberStore(redis_url), keep=keep)],
        client=client,
    )


class Load:
    """One topic, with three functions of uneven speed and a grain as subscribers."""

    def __init__(self, client: Cluster, topic: str) -> None:
        self.client, self.topic = client, topic
        self.received: dict[str, list[int]] = defaultdict(list)
        self.failures: dict[int, list[str]] = {}
        """The error types in the result of each accepted publish."""
        self.archive = client.grain(Archive, topic, timeout=30)

    async def subscribe(self) -> None:
        async def picky(context) -> None:
            self.received["picky"].append(context.message)
            if is_poison(context.message):
                raise ValueError("poison")

        async def slow(context) -> None:
            await asyncio.sleep(0.005)
            self.received["slow"].append(context.message)

        async def flaky(context) -> None:
            if context.message % 20 == 0 and context.message not in self.received["refused"]:
                self.received["refused"].append(context.message)
                raise ConnectionError("once")
            self.received["flaky"].append(context.message)

        # On a non-persistent topic, a grain is at-least-once only by a renewal.
        await self.client.subscribe(self.topic, self.archive, guarantee="at_most_once", timeout=60)
        for subscriber, guarantee in (
            (picky, "at_most_once"), (slow, "at_most_once"), (flaky, "at_least_once"), (self.archive, "at_least_once"),
        ):  # fmt: skip
            await self.client.subscribe(self.topic, subscriber, guarantee=guarantee, timeout=60)

    async def publish(self, number: int) -> None:
        try:
            result = await self.client.publisher().publish(self.topic, number, wait_for="delivered", timeout=60)
        except DbgrainsError as error:
            self.received["errors"].append(f"{number}: {error!r}")
        else:
            self.failures[number] = [failure.error_type for failure in result.failures]


async def load(redis_url: str, name: str, directory: Path) -> None:
    async with cluster_of(redis_url, name, client=True) as client:
        loads = [Load(client, f"{name}/{topic}") for topic in TOPICS]
        await asyncio.gather(*(one.subscribe() for one in loads))
        announce(package=dbgrains.__file__)
        orphaned = asyncio.ensure_future(parent_gone())
        for done in count(1):
            is_last = (directory / "stop").exists() or orphaned.done()
            numbers = range(done * PUBLISHERS, (done + 1) * PUBLISHERS)
            await asyncio.gather(*(one.publish(number) for one in loads for number in numbers), asyncio.sleep(0.1))
            with (directory / f"{name}.rounds").open("a") as file:
                file.write(".")
            if is_last:
                break
        results = {
            one.topic: {**one.received, "failures": one.failures, "grain": await one.archive.all()} for one in loads
        }
        (directory / f"{name}.json").write_text(json.dumps(results))


async def serve(_: Cluster) -> None:
    announce(package=dbgrains.__file__)
    await parent_gone()


if __name__ == "__main__":
    url, node, *where = sys.argv[1:]
    if where:
        asyncio.run(load(url, node, Path(where[0])))
    else:
        sys.exit(run(cluster_of(url, node, client=False), until=serve))
