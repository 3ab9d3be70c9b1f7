"""The demo cluster: its member and client configurations, and the member processes.

`member_cluster` and `client_cluster` show how an application assembles a cluster.
"""

import asyncio
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import timedelta
from typing import Final, Literal

from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.membership import RedisProvider
from dbgrains.backends.redis.subscribers import RedisSubscriberStore
from dbgrains.cluster.cluster import Cluster, Extension
from dbgrains.config import ClusterConfig, LeaseConfig, RemoteConfig
from dbgrains.core.membership.heartbeat import GossipKeys
from dbgrains.demo.counter import Counter, TokenCounter, TokenStates
from dbgrains.demo.databases import Databases
from dbgrains.errors import ConfigError, DbgrainsError, RequestError
from dbgrains.interfaces.plugins import IdentityLookup
from dbgrains.lookups.consistent_hash import ConsistentHashIdentityLookup
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.pubsub.topics import Topics
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import free_port

CLUSTER: Final = "demo"

LEASE: Final = LeaseConfig.fast()
"""A short lease, so that a killed member's counters fail over in three seconds. An empty database is quarantined for
five seconds, because it may have lost its ownership records.
"""

LOOKUPS: Final = ("db", "partition", "consistent-hash")
"""Lookup names: records in Redis, a directory partitioned over the members, or hashing on the membership list."""

MEMBER_MODULE: Final = "dbgrains.demo.member"

AGREEMENT_TIMEOUT_S: Final = 30.0

EXIT_COULD_NOT_RUN: Final = 2


READERS: Final = 64

READ_TIMEOUT_S: Final = 30.0
"""Long enough for a failover, and for the quarantine after a Redis restart."""

READ_RETRY_S: Final = 60.0
"""Time for which failed reads are retried. On an overloaded machine, members lose their leases and must rejoin."""

READ_BACKOFF_S: Final = 0.5


def member_cluster(
    redis_url: str | None,
    name: str = CLUSTER,
    node_name: str | None = None,
    remote: RemoteConfig | None = None,
    lookup: str = "db",
    *,
    postgres_url: str | None = None,
    hard_fence: Literal["kill", "off"] | None = None,
) -> Cluster:
    """Create the `Cluster` of a process that hosts counters. `lookup` applies only to Redis alone."""
    config = ClusterConfig(node_name=node_name, lease=LEASE, hard_fence=hard_fence)
    counters = Counter.kind(keep_keys=timedelta(minutes=1))
    # With PostgreSQL, `Cluster` chooses the components. With Redis alone, they are assembled here for the `lookup`.
    if redis_url is None or postgres_url is not None:
        return Cluster(name, kinds=[counters], redis=redis_url, postgres=postgres_url, remote=remote, config=config)
    extensions: list[Extension] = [Topics(RedisSubscriberStore(redis_url))]
    if lookup != "db":
        # These lookups keep no ownership records in Redis, so the counters need a store that checks fencing tokens
        # itself.
        states = TokenStates(redis_url, name)
        extensions.append(states)
        counters = TokenCounter.kind(lambda: TokenCounter(states))
    return Cluster(
        name=name,
        provider=RedisProvider(redis_url),
        lookup=lookup_of(lookup, redis_url),
        kinds=[counters],
        extensions=extensions,
        remote=remote or RemoteConfig.bind_to_localhost(),
        config=config,
    )


def client_cluster(
    redis_url: str | None, name: str = CLUSTER, lookup: str = "db", *, postgres_url: str | None = None
) -> Cluster:
    if redis_url is None or postgres_url is not None:
        return Cluster(name, redis=redis_url, postgres=postgres_url, config=ClusterConfig(lease=LEASE), client=True)
    return Cluster(
        name=name,
        provider=RedisProvider(redis_url),
        lookup=lookup_of(lookup, redis_url),
        config=ClusterConfig(lease=LEASE),
        client=True,
        extensions=[Topics()],
    )


def lookup_of(name: str, redis_url: str) -> IdentityLookup:
    """Create a lookup by its name in `LOOKUPS`. Raises ConfigError for any other name."""
    match name:
        case "db":
            return DbIdentityLookup(RedisIdentityStorage(redis_url))
        case "partition":
            return PartitionIdentityLookup()
        case "consistent-hash":
            return ConsistentHashIdentityLookup()
    raise ConfigError(f"lookup: got {name!r}; expected one of {', '.join(LOOKUPS)}")


class DemoFailedError(DbgrainsError):
    """The cluster did not become ready for the demo in time."""


class MemberProcesses:
    def __init__(self, stack: AsyncExitStack, databases: Databases, cluster: str, lookup: str) -> None:
        self.members: dict[str, MemberProcess] = {}
        self._stack = stack
        self._arguments = (*databases.arguments, "--cluster", cluster, "--lookup", lookup, "--with-parent")

    async def start(self, node: str, port: int = 0) -> MemberProcess:
        """Start a member process, replacing any earlier entry for `node`."""
        process = await MemberProcess.start(
            MEMBER_MODULE, "--node", node, "--port", str(port or free_port()), *self._arguments
        )  # fmt: skip
        self._stack.push_async_exit(process)
        self.members[node] = process
        return process

    @property
    def ids(self) -> set[str]:
        return {id_of(process) for process in self.members.values()}


@asynccontextmanager
async def member_processes(
    databases: Databases, cluster: str, lookup: str, count: int
) -> AsyncIterator[MemberProcesses]:
    """Start `count` member processes named m1, m2 and so on, and terminate them on exit."""
    async with AsyncExitStack() as stack:
        processes = MemberProcesses(stack, databases, cluster, lookup)
        names = [f"m{number + 1}" for number in range(count)]
        try:
            async with asyncio.TaskGroup() as group:
                for name in names:
                    group.create_task(processes.start(name))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from errors
        processes.members = {name: processes.members[name] for name in names}
        yield processes


async def all_agree(cluster: Cluster, ids: Collection[str]) -> None:
    """Wait until the client and all members see exactly these members. Raises DemoFailedError on timeout.

    Grains stay where they were activated, so load that starts too early would skew the placement.
    """
    check = cluster.gossip.register_consensus_check(GossipKeys.TOPOLOGY)
    try:
        async with asyncio.timeout(AGREEMENT_TIMEOUT_S):
            while {member.id for member in cluster.member_list.members} != set(ids):
                await cluster.member_list.on_next_change()
            while await check.wait_for_consensus(AGREEMENT_TIMEOUT_S) != cluster.member_list.topology.hash:
                await check.wait_for_loss(AGREEMENT_TIMEOUT_S)
    except TimeoutError:
        raise DemoFailedError(
            f"the members do not all see {', '.join(sorted(ids))} within {AGREEMENT_TIMEOUT_S:g} s; "
            f"the client knows {cluster.member_list.describe()}"
        ) from None
    finally:
        check.close()


def id_of(process: MemberProcess) -> str:
    return str(process.announcement["member_id"])


def port_of(process: MemberProcess) -> int:
    return int(str(process.announcement["address"]).rpartition(":")[2])


async def read_counters(cluster: Cluster, counters: Sequence[str]) -> dict[str, int]:
    """Read all `counters`, activating them if necessary."""
    values: dict[str, int] = {}
    remaining = iter(counters)
    now = asyncio.get_running_loop().time
    retry_until = now() + READ_RETRY_S

    async def read(counter: str) -> int:
        grain = cluster.grain(Counter, counter, timeout=READ_TIMEOUT_S)
        while now() < retry_until:
            with suppress(RequestError):
                return (await grain.read()).value
            await asyncio.sleep(READ_BACKOFF_S)
        return (await grain.read()).value

    async def reader() -> None:
        for counter in remaining:
            values[counter] = await read(counter)

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(READERS):
                group.create_task(reader())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from errors
    return values
