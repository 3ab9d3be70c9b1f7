"""A member process of the tests: python -m tests.multiprocess.support.member --redis URL --cluster NAME ...

Hosts two kinds: `probe`, which answers who and where it is, and `keeper`, which keeps a number by fenced saves. Any
released version can run it.
"""

import argparse
import asyncio
import os
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import msgspec
import structlog

from dbgrains import (
    Cluster,
    ClusterConfig,
    ClusterKind,
    ConsistentHashIdentityLookup,
    DbIdentityLookup,
    Grain,
    LeaseConfig,
    PartitionIdentityLookup,
    Props,
    RedisIdentityStorage,
    RedisProvider,
    RemoteConfig,
    State,
)
from dbgrains.run import run
from dbgrains.testing.member_process import parent_gone
from tests.multiprocess.support.announce import announce
from tests.multiprocess.support.growing_cart import IDLE_TIMEOUT_S, cart

PROBE = "probe"
KEEPER = "keeper"

LOOKUPS = {
    "db": lambda redis_url: DbIdentityLookup(RedisIdentityStorage(redis_url)),
    "partition": lambda redis_url: PartitionIdentityLookup(),
    "consistent-hash": lambda redis_url: ConsistentHashIdentityLookup(),
}


class WhereAreYou(msgspec.Struct, frozen=True):
    """Answered at once."""

    after_s: float = 0.0
    """Or after this long."""

    begun_path: str = ""
    """A file to create when the turn has begun."""

    blocks_s: float = 0.0
    """For so long the turn keeps the event loop from running."""


class Here(msgspec.Struct, frozen=True):
    """Which activation answered."""

    member_id: str
    pid: int
    token: int
    turns: int


class Add(msgspec.Struct, frozen=True):
    """Add to what the keeper holds; answered with the sum."""

    amount: int


MESSAGES = (WhereAreYou, Here, Add)


class Probe:
    """Counts its turns in memory: a new activation starts from nothing."""

    def __init__(self) -> None:
        self.turns = 0

    async def receive(self, context: Any) -> Here | None:
        """One turn."""
        if not isinstance(context.message, WhereAreYou):
            return None
        self.turns += 1
        if context.message.begun_path:
            Path(context.message.begun_path).touch()
        if context.message.blocks_s:
            time.sleep(context.message.blocks_s)  # noqa: ASYNC251  it is what the test is about
        if context.message.after_s:
            await asyncio.sleep(context.message.after_s)
        return Here(context.system.id, os.getpid(), context.token, self.turns)


class Keeper(Grain, kind=KEEPER, transactional=False):
    """Keeps its sum in the database."""

    state = State(int, default=0)

    async def on_receive(self, message: Add) -> int:
        await self.state.save(self.state.value + message.amount)
        return self.state.value


WIDE_LEASE = LeaseConfig(ttl_s=6.0, margin_s=3.0, quarantine_s=6.0)
"""With a hard fence a member has 2.5 s to suspend its grains, also on a busy machine."""


def cluster_of(
    redis_url: str,
    name: str,
    *,
    node: str | None = None,
    port: int = 0,
    client: bool = False,
    lease: str = "for_tests",
    hard_fence: Literal["off", "kill"] | None = None,
    lookup: str = "db",
    version: int | None = None,
    versioned: bool = False,
) -> Cluster:
    """How every process of these tests builds its cluster object. `lease` is a profile of LeaseConfig, "default",
    "wide" (`WIDE_LEASE`), or "patient": no member is blocked for being slow, where the test is not about that.
    """
    patient = lease == "patient"
    if lease == "wide":
        lease_config = WIDE_LEASE
    else:
        lease_config = LeaseConfig() if lease in ("patient", "default") else getattr(LeaseConfig, lease)()
    profile = ClusterConfig.for_wan() if patient else ClusterConfig()
    profile = replace(profile, process_lock_folder="")  # as on separate hosts, where no lock proves a death
    return Cluster(
        name=name,
        provider=RedisProvider(redis_url),
        lookup=LOOKUPS[lookup](redis_url),
        kinds=[
            ClusterKind(PROBE, Props.from_producer(Probe)),
            *([Keeper] if lookup == "db" else []),  # the other lookups store no state
            *([] if version is None else [cart(version, versioned=versioned).kind(idle_timeout_s=IDLE_TIMEOUT_S)]),
        ],
        remote=RemoteConfig(port=port, keepalive_timeout_s=20.0 if patient else 1.5),
        config=replace(profile, node_name=node, lease=lease_config, shutdown_timeout_s=5.0, hard_fence=hard_fence),
        messages=MESSAGES,
        client=client,
    )


def main() -> int:
    """The command line."""
    structlog.configure()  # the tests read what is logged
    parser = argparse.ArgumentParser()
    parser.add_argument("--redis", required=True)
    parser.add_argument("--cluster", required=True)
    parser.add_argument("--node", required=True)
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("--lease", default="for_tests")
    parser.add_argument("--hard-fence", choices=["off", "kill"], default=None)
    parser.add_argument("--lookup", choices=LOOKUPS, default="db")
    parser.add_argument("--version", type=int, default=None, help="host this version of the growing cart")
    parser.add_argument("--versioned", action="store_true", help="each cart has its own version of the state")
    parser.add_argument("--after", type=int, default=0, metavar="PID", help="join when this process has ended")
    parser.add_argument("--loaded", type=Path, default=None, help="a file to create when everything is imported")
    options = parser.parse_args()

    if options.loaded is not None:
        options.loaded.touch()
    while options.after and Path(f"/proc/{options.after}").exists():
        time.sleep(0.002)
    began = time.monotonic()

    async def until(cluster: Cluster) -> None:
        announce(member_id=cluster.system.id, address=cluster.system.address, began=began)
        await parent_gone()

    cluster = cluster_of(
        options.redis,
        options.cluster,
        node=options.node,
        port=options.port,
        lease=options.lease,
        hard_fence=options.hard_fence,
        lookup=options.lookup,
        version=options.version,
        versioned=options.versioned,
    )
    return run(cluster, until=until)


if __name__ == "__main__":
    sys.exit(main())
