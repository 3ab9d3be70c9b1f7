"""A member over a real registry: python -m tests.long.registries.member --registry NAME --lookup NAME ...

The registry is found by the environment that `servers` makes, as tests find it. The grains are the pulses of the chaos
tests: each turn logs its effect in a file that all members append to, and `tests.long.chaos.judge` finds two
        activations.
Each member also calls grains itself, because a process that was paused first uses what it has in memory.
"""

import argparse
import asyncio
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from dbgrains import (
    Cluster,
    ClusterConfig,
    ClusterKind,
    ClusterProvider,
    ConsistentHashIdentityLookup,
    ConsulProvider,
    DbgrainsError,
    DbIdentityLookup,
    IdentityLookup,
    KubernetesProvider,
    PartitionIdentityLookup,
    Props,
    RedisIdentityStorage,
    RedisProvider,
    RemoteConfig,
    SeedProvider,
)
from dbgrains.backends.discovery.consul import ConsulRegistry
from dbgrains.backends.discovery.kubernetes import LeaseRegistry
from dbgrains.backends.discovery.kv_provider import Registry
from dbgrains.run import run
from dbgrains.testing.member_process import announce, parent_gone
from tests.long.chaos.member import PULSE, Count, Increment, Pulse

LOOKUPS: Final = ("db", "partition", "hash")

PROGRAM_VARIABLES: Final = ("SITE_REGISTRY", "SITE_CLUSTER")
"""Variables for `cluster_to_look_at`."""

CALLED_BY_MEMBERS: Final = tuple(f"p{number}" for number in range(20))

PAUSE_S: Final = 0.5
"""Between two calls of a member for one identity."""

TIMEOUT_S: Final = 5.0


def provider_of(name: str, seeds: Sequence[str] = ()) -> ClusterProvider:
    """A provider with the permissions of a member."""
    match name:
        case "consul":
            return ConsulProvider(os.environ["CONSUL_URL"], token=os.environ["CONSUL_TOKEN"])
        case "kubernetes":
            files = Path(os.environ["KUBERNETES_FILES"])
            return KubernetesProvider(
                os.environ["KUBERNETES_URL"], namespace="default", token_path=files / "token", ca_path=files / "ca.crt"
            )
        case "redis":
            return RedisProvider(os.environ["REGISTRY_REDIS_URL"])
        case _:
            return SeedProvider(*seeds)


def registry_of(name: str) -> Registry:
    """Direct access to the entries, with the permissions of a member."""
    if name == "consul":
        return ConsulRegistry(os.environ["CONSUL_URL"], token=os.environ["CONSUL_TOKEN"])
    files = Path(os.environ["KUBERNETES_FILES"])
    return LeaseRegistry(
        os.environ["KUBERNETES_URL"], namespace="default", token_path=files / "token", ca_path=files / "ca.crt"
    )


def lookup_of(name: str, redis_url: str) -> IdentityLookup:
    match name:
        case "partition":
            return PartitionIdentityLookup()
        case "hash":
            return ConsistentHashIdentityLookup()
        case _:
            return DbIdentityLookup(RedisIdentityStorage(redis_url))


def cluster_of(options: argparse.Namespace, *, client: bool = False) -> Cluster:
    """The cluster as each process of the site makes it."""
    trace = -1 if client else os.open(options.trace, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    return Cluster(
        name=options.cluster,
        provider=provider_of(options.registry, options.seeds),
        lookup=lookup_of(options.lookup, options.redis),
        kinds=[] if client else [ClusterKind(PULSE, Props.from_producer(lambda: Pulse(trace)))],
        remote=RemoteConfig(port=options.port),
        config=ClusterConfig(node_name=options.node, rejoin_pause_s=0.1),
        messages=(Increment, Count),
        client=client,
    )


def cluster_to_look_at() -> Cluster:
    """A cluster object of the members, for `dbgrains members --program`."""
    registry, name = (os.environ[variable] for variable in PROGRAM_VARIABLES)
    return Cluster(name=name, provider=provider_of(registry), lookup=PartitionIdentityLookup())


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser()
    for name in ("registry", "lookup", "cluster", "node", "trace"):
        made.add_argument(f"--{name}", required=True)
    made.add_argument("--redis", default="")
    made.add_argument("--port", type=int, default=0)
    made.add_argument("--seeds", nargs="*", default=[], help="the addresses of all members, for SeedProvider")
    return made


async def call(cluster: Cluster, identity: str) -> None:
    """Call a grain in a loop, ignoring failures."""
    while True:
        with suppress(DbgrainsError):
            await cluster.request(identity, PULSE, Increment(), timeout=TIMEOUT_S)
        await asyncio.sleep(PAUSE_S)


def main() -> int:
    async def until(cluster: Cluster) -> None:
        announce(member_id=cluster.system.id)
        calls = [asyncio.create_task(call(cluster, identity)) for identity in CALLED_BY_MEMBERS]
        try:
            await parent_gone()
        finally:
            for one in calls:
                one.cancel()
            await asyncio.gather(*calls, return_exceptions=True)

    structlog.configure()  # with timestamps, and at all log levels
    return run(cluster_of(parser().parse_args()), until=until)


if __name__ == "__main__":
    sys.exit(main())
