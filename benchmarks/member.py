"""A member process with counters, and clients of it: what is measured across processes.

`python -m benchmarks.member --redis URL --cluster NAME --node NAME` runs one until its parent ends.
"""

from __future__ import annotations

import argparse
import sys
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.sampling import ParentBased, TraceIdRatioBased

from benchmarks.counter import AskLoopLag, Increment, ProcessorTime, ToldBytes, kinds
from benchmarks.crowd import CallAll, crowd_kinds
from benchmarks.loop_probe import LoopLag, LoopProbe
from dbgrains import RedisIdentityStorage, RedisProvider
from dbgrains.api.cluster import Cluster
from dbgrains.config import ClusterConfig, LeaseConfig, RemoteConfig, TlsConfig
from dbgrains.interfaces.plugins import IdentityLookup
from dbgrains.lookups.consistent_hash import ConsistentHashIdentityLookup
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.remote.transport.factory import TRANSPORT_VARIABLE
from dbgrains.run import run
from dbgrains.telemetry.tracing import Tracing
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone
from dbgrains.testing.redis_server import EmbeddedRedis

LEASES: dict[str, Callable[[], LeaseConfig]] = {
    "default": LeaseConfig,
    "fast": LeaseConfig.fast,
    "failover": LeaseConfig.failover,
    "benchmark": lambda: LeaseConfig(quarantine_s=5.0, sweep_grace_s=1.0),
}
"""`benchmark`: what a dead member left is collected soon."""

CROWD_ENDS_WITHIN_S = 120.0
"""All of a crowd is to end gracefully, on any machine."""

LOOKUPS: dict[str, Callable[[str], IdentityLookup]] = {
    "db": lambda url: DbIdentityLookup(RedisIdentityStorage(url)),
    "partition": lambda url: PartitionIdentityLookup(),
    "consistent-hash": lambda url: ConsistentHashIdentityLookup(),
}


def cluster_of(
    redis_url: str,
    name: str,
    lease: str,
    *,
    node: str | None = None,
    client: bool = False,
    lookup: str = "db",
    crowd: bool = False,
    remote: RemoteConfig | None = None,
    traces: float | None = None,
    lock_folder: str | None = None,
) -> Cluster:
    """How members and clients build their cluster object. `crowd`: with callers, and a watch on its loop. `traces`: the
    share of traces that are recorded; None without tracing."""
    return Cluster(
        name=name,
        provider=RedisProvider(redis_url),
        lookup=LOOKUPS[lookup](redis_url),
        kinds=[*kinds(), *(crowd_kinds() if crowd else [])],
        messages=(Increment, ProcessorTime, ToldBytes, AskLoopLag, LoopLag, CallAll),
        remote=remote or RemoteConfig.bind_to_localhost(),
        config=ClusterConfig(
            node_name=node,
            lease=LEASES[lease](),
            shutdown_timeout_s=CROWD_ENDS_WITHIN_S if crowd else 15.0,
            process_lock_folder=lock_folder or "",
        ),
        client=client,
        extensions=[*([LoopProbe()] if crowd else []), *([] if traces is None else [tracing(traces)])],
    )


def tracing(recorded: float) -> Tracing:
    """Tracing as a service has it that samples, without an exporter."""
    return Tracing(TracerProvider(sampler=ParentBased(TraceIdRatioBased(recorded))))


@dataclass(frozen=True)
class Site:
    """A server, member processes, and a client in this process."""

    redis: EmbeddedRedis
    name: str
    lease: str
    client: Cluster
    members: dict[str, MemberProcess]
    lookup: str = "db"
    crowd: bool = False
    certificates: str = ""
    traces: float | None = None
    transport: Literal["native", "grpcio"] | None = None
    lock_folder: str | None = None

    async def start(self, node: str) -> MemberProcess:
        """Start another member, or one again that has ended."""
        process = await MemberProcess.start(
            "benchmarks.member",
            "--redis", self.redis.url, "--cluster", self.name, "--node", node, "--lease", self.lease,
            "--lookup", self.lookup, *(["--crowd"] if self.crowd else []),
            "--certificates", self.certificates,
            *([] if self.traces is None else ["--traces", str(self.traces)]),
            *([] if self.lock_folder is None else ["--lock-folder", self.lock_folder]),
            environment={TRANSPORT_VARIABLE: self.transport} if self.transport else None,
        )  # fmt: skip
        self.members[node] = process
        return process


def loopback(certificates: str) -> RemoteConfig:
    """Settings of a member on this machine. `certificates`: folder with the files for mutual TLS; empty without it."""
    tls = None
    if certificates:
        folder = Path(certificates)
        tls = TlsConfig(
            certificate_path=str(folder / "certificate.pem"),
            key_path=str(folder / "key.pem"),
            ca_path=str(folder / "authority.pem"),
        )
    return replace(RemoteConfig.bind_to_localhost(), tls=tls)


@asynccontextmanager
async def a_site(
    nodes: Sequence[str],
    *,
    lease: str = "benchmark",
    lookup: str = "db",
    crowd: bool = False,
    certificates: str = "",
    traces: float | None = None,
    transport: Literal["native", "grpcio"] | None = None,
    lock_folder: str | None = None,
) -> AsyncIterator[Site]:
    """A site with members of these names, each with a crowd if asked for; everything is gone afterwards."""
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))
        name = f"bench-{uuid.uuid4().hex[:8]}"
        remote = replace(loopback(certificates), transport=transport)
        client = await stack.enter_async_context(
            cluster_of(redis.url, name, lease, client=True, lookup=lookup, remote=remote, traces=traces)
        )
        site = Site(redis, name, lease, client, {}, lookup, crowd, certificates, traces, transport, lock_folder)
        stack.push_async_callback(_end, site)
        for node in nodes:
            await site.start(node)
        yield site


async def _end(site: Site) -> None:
    for process in site.members.values():
        await process.__aexit__(None, None, None)


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.member")
    parser.add_argument("--redis", required=True)
    parser.add_argument("--cluster", required=True)
    parser.add_argument("--node", required=True)
    parser.add_argument("--lease", choices=sorted(LEASES), default="default")
    parser.add_argument("--lookup", choices=sorted(LOOKUPS), default="db")
    parser.add_argument("--crowd", action="store_true")
    parser.add_argument("--certificates", default="")
    parser.add_argument("--traces", type=float)
    parser.add_argument("--lock-folder")
    options = parser.parse_args()

    async def until(cluster: Cluster) -> None:
        announce(member_id=cluster.member_id, address=cluster.system.address)
        await parent_gone()

    cluster = cluster_of(
        options.redis,
        options.cluster,
        options.lease,
        node=options.node,
        lookup=options.lookup,
        crowd=options.crowd,
        remote=loopback(options.certificates),
        traces=options.traces,
        lock_folder=options.lock_folder,
    )
    return run(cluster, until=until)


if __name__ == "__main__":
    sys.exit(main())
