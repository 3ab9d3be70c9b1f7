"""A member of the chaos tests: python -m tests.long.chaos.member --redis URL --provider URL --cluster NAME ...

Its grains count, some of them in Redis. Each turn first logs its effect in a file that all processes append to: when
(by the clock that all processes of a machine share), which grain, under which token, on which member. Then it saves,
fenced, and replies.
"""

import argparse
import asyncio
import collections
import math
import os
import random
import resource
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import structlog

from dbgrains import (
    ActorSystem,
    Cluster,
    ClusterConfig,
    ClusterKind,
    ConsistentHashIdentityLookup,
    DbIdentityLookup,
    Extension,
    Grain,
    IdentityLookup,
    LeaseConfig,
    MemberStrategy,
    PartitionIdentityLookup,
    PostgresStateStore,
    Props,
    Reminders,
    RemoteConfig,
    Started,
    State,
    StateLostError,
)
from dbgrains.actor.fence import Fence
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.membership import RedisProvider
from dbgrains.lookups.db.storage import Claimed, ClaimReply
from dbgrains.run import run
from dbgrains.testing.member_process import announce, parent_gone
from tests.long.chaos.accounts import Account
from tests.support.certificates import files_in

ACCOUNT = Account.cluster_kind().name
COUNTER = "counter"
PULSE = "pulse"
SERVANT = "servant"
"""A kind whose identities begin with the name of the node that they live on: it does to its process what it is told."""

LOOPBACK = "127.0.0.1"
ASKING_S = 5.0


class Increment(msgspec.Struct, frozen=True):
    """Answered with `Count`."""


class Count(msgspec.Struct, frozen=True):
    """What a counter stands at, and who says so."""

    value: int
    token: int
    member: str


class Block(msgspec.Struct, frozen=True):
    """Keep the event loop for so long."""

    seconds: float


class Hold(msgspec.Struct, frozen=True):
    """A turn that waits for a file to appear. A deaf one does not let itself be cancelled."""

    file: str
    deaf: bool = False


class Allocate(msgspec.Struct, frozen=True):
    """Take memory, and answer how much was to be had."""

    mib: int


class Ask(msgspec.Struct, frozen=True):
    """Call a grain from this member; its answer is passed on."""

    identity: str


class Usage(msgspec.Struct, frozen=True):
    """Answered with `Used`, by the grain whose identity begins with the member's node name."""


class Used(msgspec.Struct, frozen=True):
    """What the process holds."""

    member: str
    descriptors: int
    tasks: int
    kib: int
    names: dict[str, int] = {}
    """Tasks by what they are called, without numbers."""
    members: frozenset[str] = frozenset()
    """The incarnations on its list of members."""

    @property
    def links(self) -> int:
        """Streams from and to other processes."""
        return self.names.get("dbgrains-link-reader", 0)


MESSAGES = (Increment, Count, Block, Hold, Allocate, Ask, Usage, Used)


class Hooks:
    """Points at which one process kills itself. A file arms each; the process that removes the file dies."""

    def __init__(self, folder: str) -> None:
        self._folder = Path(folder)

    def arm(self, point: str) -> None:
        self.file(point).touch()

    def reach(self, point: str) -> None:
        """Die here, if it is armed."""
        try:
            self.file(point).unlink()
        except FileNotFoundError:
            return
        os.kill(os.getpid(), signal.SIGKILL)

    def file(self, point: str) -> Path:
        return self._folder / f"die-at-{point}"


STARTING = "starting"
"""In the Started turn of an identity that ends with this word."""

CLAIMED = "claimed"
"""Between the database's grant for such an identity and anything that follows from it."""


class DyingStorage(RedisIdentityStorage):
    """Redis, and a process that may die when it has heard of a grant."""

    def __init__(self, url: str, hooks: Hooks) -> None:
        super().__init__(url)
        self._hooks = hooks

    async def claim(
        self, shard: int, member: str, nonce: str, claims: Sequence[tuple[str, int]], *, generation: int
    ) -> list[ClaimReply]:
        replies = await super().claim(shard, member, nonce, claims, generation=generation)
        for (key, _), reply in zip(claims, replies, strict=True):
            if key.endswith(CLAIMED) and isinstance(reply, Claimed):
                self._hooks.reach(CLAIMED)
        return replies


def losses_beside(trace: str) -> str:
    """The trace file in which counters record that Redis lost their saved state."""
    return f"{trace} of losses"


def kind_of(identity: str) -> str:
    """Identities that name a node are servants. Pulses have the prefix p, and accounts the prefix a."""
    if "/" in identity:
        return SERVANT
    return {"p": PULSE, "a": ACCOUNT}.get(identity[0], COUNTER)


def now() -> float:
    """The clock that all processes of this machine share, whatever is done to other clocks."""
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)


_LAST_TOKENS: dict[str, int] = {}


class Counter(Grain, transactional=False):
    """Counts in Redis, and leaves a trace of each effect."""

    count = State(int, default=0)

    def __init__(self, trace: int, losses: int) -> None:
        self._trace, self._losses = trace, losses

    async def on_started(self) -> None:
        """A second start with one token means that the member has recreated the grain, as it does after a loss."""
        identity, token = self.context.identity, self.context.token
        if _LAST_TOKENS.get(identity) == token:
            os.write(self._losses, f"{now():.6f} {identity} {token} {self.context.system.id}\n".encode())
        _LAST_TOKENS[identity] = token

    async def on_receive(self, message: Increment) -> Count:
        token, member = self.context.token, self.context.system.id
        about = f"{self.context.identity} {token} {member}"
        line = f"{now():.6f} {about}\n".encode()
        if self.context.fence.is_open:  # as near to the effect as can be
            os.write(self._trace, line)
        try:
            await self.count.save(self.count.value + 1)
        except StateLostError:
            os.write(self._losses, f"{now():.6f} {about}\n".encode())
            raise
        return Count(self.count.value, token, member)


class Pulse:
    """Counts in memory: a new activation begins from nothing, and Redis is not needed for a turn."""

    def __init__(self, trace: int) -> None:
        self.trace = trace
        self.turns = 0

    async def receive(self, context: Any) -> Count | None:
        """One turn."""
        if not isinstance(context.message, Increment):
            return None
        member, identity = context.system.id, context.cluster_identity.identity
        line = f"{now():.6f} {identity} {context.token} {member}\n".encode()
        if context.fence.is_open:
            os.write(self.trace, line)
        self.turns += 1
        return Count(self.turns, context.token, member)


class Servant:
    """Does to its process what it is told, or says what that holds."""

    def __init__(self, hooks: Hooks) -> None:
        self._hooks = hooks

    async def receive(self, context: Any) -> object:
        """One turn."""
        match context.message:
            case Started() if context.cluster_identity.identity.endswith(STARTING):
                self._hooks.reach(STARTING)
            case Block(seconds):
                time.sleep(seconds)  # noqa: ASYNC251  that is what is asked for
                return context.message
            case Hold(file, deaf):
                await hold(Path(file), deaf=deaf)
                return context.message
            case Allocate(mib):
                return Allocate(len(bytearray(mib * 1024 * 1024)) // 1024 // 1024)
            case Ask(identity):
                return await context.system.cluster.request(identity, kind_of(identity), Increment(), timeout=ASKING_S)
            case Increment():
                return Count(0, context.token, context.system.id)
            case Usage():
                return used(context.system.id, frozenset(member.id for member in context.system.cluster.members))
        return None


def used(member: str, members: frozenset[str]) -> Used:
    """The resource usage of this process."""
    tasks = asyncio.all_tasks()
    return Used(
        member,
        len(list(Path("/proc/self/fd").iterdir())),
        len(tasks),
        int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize() // 1024,
        collections.Counter(task.get_name().translate(_WITHOUT_DIGITS) for task in tasks),
        members,
    )


_WITHOUT_DIGITS = str.maketrans("", "", "0123456789")


async def hold(file: Path, *, deaf: bool) -> None:
    """Return when there is such a file. That it waits is told by another one."""
    file.with_name(f"{file.name}.begun").touch()
    while not file.exists():
        try:
            await asyncio.sleep(0.05)
        except asyncio.CancelledError:
            if not deaf:
                raise


class AnyMember:
    """Picks a random member. With round robin, a client that cycles through its grains picks the same one per grain."""

    def __init__(self, seed: str) -> None:
        self._draw = random.Random(seed)

    def choose(self, request: Any) -> Any:
        return self._draw.choice(request.hosts)


class OnNode:
    """Places an identity `node/...` on that node, and all others anywhere by their name."""

    def choose(self, request: Any) -> Any:
        """One of the hosts."""
        for host in request.hosts:
            if request.identity.startswith(host.id.rpartition(".")[0] + "/"):
                return host
        return request.hosts[0]


DATABASE = "database"
CONSISTENT_HASH = "consistent-hash"
LOOKUPS = (DATABASE, "partition", CONSISTENT_HASH)


def lookup_of(options: argparse.Namespace, hooks: Hooks) -> IdentityLookup:
    if options.lookup == DATABASE:
        return DbIdentityLookup(DyingStorage(options.redis, hooks))
    return PartitionIdentityLookup() if options.lookup == "partition" else ConsistentHashIdentityLookup()


def act_without_a_lease() -> None:
    """Stop the clock by which this process detects lease expiry. The history checkers must catch the result."""
    make = Fence.__init__
    Fence.__init__ = lambda fence, _, *rest, **named: make(fence, lambda: -math.inf, *rest, **named)


WITH_THE_LOOKUP = "with the lookup"
"""Accounts are stored where the database lookup keeps its records."""

POSTGRES_ALONE = "PostgreSQL alone"
"""There is no Redis: `--provider` is the URL of the PostgreSQL database that holds the member list and the accounts."""


def databases_of(options: argparse.Namespace, hooks: Hooks, *, client: bool) -> dict[str, Any]:
    """The arguments of `Cluster` that select its databases."""
    if options.accounts == POSTGRES_ALONE:
        return {"postgres": options.provider}
    return {
        "provider": RedisProvider(options.provider),
        "lookup": lookup_of(options, hooks),
        "extensions": [] if client else extensions_of(options.accounts),
    }


def extensions_of(accounts: str) -> list[Extension]:
    """The extensions that store the accounts. `accounts` may be the address of a PostgreSQL server."""
    if accounts in ("", WITH_THE_LOOKUP):
        return [Reminders()] if accounts else []
    states = PostgresStateStore(accounts)
    return [states, Reminders(states.reminder_store())]


def cluster_of(options: argparse.Namespace, *, client: bool = False, servants: MemberStrategy | None = None) -> Cluster:
    """How every process of these tests builds its cluster. `servants`: where it looks for them first."""
    trace, losses = (
        os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT) for path in (options.trace, losses_beside(options.trace))
    )
    hooks = Hooks(str(Path(options.trace).parent))
    ulid = options.ulid
    anywhere = AnyMember(options.node) if options.anywhere else None
    lease: LeaseConfig = getattr(LeaseConfig, options.lease)() if options.lease != "default" else LeaseConfig()
    return Cluster(
        name=options.cluster,
        **databases_of(options, hooks, client=client),
        kinds=[
            *([Counter.kind(lambda: Counter(trace, losses))] if options.lookup == DATABASE else []),
            ClusterKind(PULSE, Props.from_producer(lambda: Pulse(trace)), member_strategy=anywhere),
            ClusterKind(SERVANT, Props.from_producer(lambda: Servant(hooks)), member_strategy=servants or OnNode()),
            *([Account.kind(member_strategy=anywhere)] if options.accounts else []),
        ],
        remote=RemoteConfig(
            host=options.host,
            port=options.port,
            advertised_port=options.advertised or None,
            tls=files_in(Path(options.tls)) if options.tls else None,
            insecure=options.host != LOOPBACK and not options.tls,
        ),
        config=ClusterConfig(
            node_name=options.node,
            lease=lease,
            shutdown_timeout_s=10.0,
            rejoin_pause_s=0.1,
            rejoin_window_s=10.0,  # a process lives through many rows
            process_lock_folder=options.locks or "",
            pid_cache_max=options.places,
            hard_fence="off" if options.unfenced else None,
        ),
        messages=MESSAGES,
        client=client,
        system=ActorSystem(options.cluster, draw_ulid=lambda: ulid) if ulid else None,
    )


def parser() -> argparse.ArgumentParser:
    """The command-line options that all processes of these tests share."""
    made = argparse.ArgumentParser()
    for name in ("redis", "provider", "cluster", "node", "trace"):
        made.add_argument(f"--{name}", required=True)
    made.add_argument("--host", default=LOOPBACK)
    made.add_argument("--port", type=int, default=0)
    made.add_argument("--advertised", type=int, default=0, help="the port by which others reach it")
    made.add_argument("--tls", default="", help="the folder of its certificates")
    made.add_argument("--lease", default="fast")
    made.add_argument("--locks", default="")
    made.add_argument("--lookup", default=DATABASE, choices=LOOKUPS)
    made.add_argument("--accounts", default="", help="where accounts are stored; there are none without")
    made.add_argument("--anywhere", action="store_true", help="start grains on members that are drawn")
    made.add_argument("--places", type=int, default=100_000, help="places of grains that a process remembers")
    made.add_argument("--unfenced", action="store_true", help="act without a lease")
    made.add_argument("--ulid", default="", help="be this incarnation, as a copy of a process would")
    return made


def serve(cluster: Cluster) -> int:
    """Run a member until its parent exits."""

    async def until(cluster: Cluster) -> None:
        announce(member_id=cluster.system.id, address=cluster.system.address)
        await parent_gone()

    structlog.configure()  # the tests read what is logged
    return run(cluster, until=until)


def main() -> int:
    """The command line."""
    options = parser().parse_args()
    if options.unfenced:
        act_without_a_lease()
    return serve(cluster_of(options))


if __name__ == "__main__":
    sys.exit(main())
