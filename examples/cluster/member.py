"""The grain and the cluster's configuration. main.py starts each member as `member.py REDIS_URL LOOKUP TRANSPORT`."""

import os
import sys

from counter_grain import CounterActor, CounterBase
from counter_pb2 import ActivationRecord, Click, CounterValue

import dbgrains
from dbgrains import (
    Cluster,
    ConsistentHashIdentityLookup,
    DbIdentityLookup,
    GrainContext,
    IdentityLookup,
    PartitionIdentityLookup,
    RedisIdentityStorage,
    RedisProvider,
    RedisSubscriberStore,
    RemoteConfig,
    State,
    Topics,
)

TOPIC = "clicks"
PID_KEY = "clicks:pid"
LOOKUPS = {
    "db": lambda redis_url: DbIdentityLookup(RedisIdentityStorage(redis_url)),
    "partition": lambda _: PartitionIdentityLookup(),
    "hash": lambda _: ConsistentHashIdentityLookup(),
}


class Counter(CounterBase):
    """Counts calls and the topic's messages in memory, so each activation starts at zero."""

    def __init__(self, context: GrainContext, lookup: IdentityLookup) -> None:
        super().__init__(context)
        self._lookup = lookup
        self._count = 0

    async def on_started(self) -> None:
        await self.context.cluster.subscribe(TOPIC, self, guarantee="at_most_once")

    async def on_receive(self, _: Click) -> None:
        await self.increment()

    async def increment(self) -> CounterValue:
        self._count += 1
        return CounterValue(value=self._count)

    async def get_current_value(self) -> CounterValue:
        return CounterValue(value=self._count)

    async def get_record(self) -> ActivationRecord:
        record = await self._lookup.find(self.cluster_identity)
        return ActivationRecord(member_id=record.member_id, fencing_token=record.token)


class PersistentCounter(Counter, transactional=True):
    """Counts in Redis, which checks each write against the activation record. It needs `DbIdentityLookup`."""

    count = State(int, default=0)

    async def increment(self) -> CounterValue:
        self.count.value += 1
        return CounterValue(value=self.count.value)

    async def get_current_value(self) -> CounterValue:
        return CounterValue(value=self.count.value)


def new_cluster(redis_url: str, lookup_name: str, transport: str) -> Cluster:
    """The members and the client share one configuration."""
    lookup = LOOKUPS[lookup_name](redis_url)
    grain_class = PersistentCounter if lookup_name == "db" else Counter
    return Cluster(
        "clicks",
        kinds=[CounterActor.kind(lambda context: grain_class(context, lookup))],
        provider=RedisProvider(redis_url),
        lookup=lookup,
        extensions=[Topics(RedisSubscriberStore(redis_url))],
        remote=RemoteConfig(host="127.0.0.1", transport=transport),
    )


async def serve(cluster: Cluster) -> None:
    await cluster.gossip.set_state(PID_KEY, os.getpid())
    await cluster.stopped


if __name__ == "__main__":
    sys.exit(dbgrains.run(new_cluster(*sys.argv[1:]), until=serve))  # on uvloop, until SIGTERM
