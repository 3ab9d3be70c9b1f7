"""Five members and three clients as processes, each with a Redis of its own to lose."""

import asyncio
import contextlib
import sys
import tempfile
import uuid
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import trustme

from dbgrains import Cluster, RequestError
from dbgrains.config import LeaseConfig, TlsConfig
from dbgrains.model.identity import key_form
from dbgrains.testing.member_process import MemberProcess, ProcessFailedError
from dbgrains.testing.redis_server import RedisServer, free_port
from tests.long.chaos.driver import TIMEOUT_S
from tests.long.chaos.judge import Call, CallLog, Effect, effects_of, owners, recovery_s
from tests.long.chaos.member import (
    DATABASE,
    LOOPBACK,
    PULSE,
    SERVANT,
    Hooks,
    Increment,
    Usage,
    Used,
    cluster_of,
    losses_beside,
    now,
    parser,
)
from tests.long.chaos.network import Network
from tests.long.chaos.proxy import Proxy
from tests.support.certificates import files_in
from tests.support.certificates import write as write_certificates
from tests.support.waiting import until

NODES = ("a", "b", "c", "d", "e")
CLIENTS = 3
IDENTITIES = 60
PAUSE_S = 0.15
"""Between the calls for one identity by one client; each identity has two."""

STARTING_S = 60.0
STARTS = 4


def lease_named(name: str) -> LeaseConfig:
    """A profile by its name."""
    made: LeaseConfig = LeaseConfig() if name == "default" else getattr(LeaseConfig, name)()
    return made


class Deployment:
    """The processes. `redis_url` is where members reach Redis when no proxy of theirs leads there.

    With a `network`, each member lives in its own. With `redis_ports`, each member reaches those servers by a proxy
    of its own (`deployment.redis["a"]`). The proxies live in this process, so nothing here may block the event loop.
    With `accounts=POSTGRES_ALONE`, the URL, the ports and the proxies are those of PostgreSQL.
    """

    member_module = "tests.long.chaos.member"

    def __init__(
        self,
        redis_url: str,
        *,
        redis_ports: Sequence[int] = (),
        network: Network | None = None,
        lease: str = "fast",
        locks: bool = False,
        identities: int = IDENTITIES,
        tls: bool = False,
        lookup: str = DATABASE,
        accounts: str = "",
        seed: int = 0,
        nodes: Sequence[str] = NODES,
        anywhere: bool = False,
        unfenced: str = "",
    ) -> None:
        self.lookup = lookup
        self.redis_url = redis_url
        self._redis_ports = redis_ports
        self._network = network
        self.lease_name = lease
        self.lease = lease_named(lease)
        self.unnoticed_s = self.lease.ttl_s - self.lease.margin_s - 1
        """The longest Redis outage that active grains must not notice."""
        self.name = f"chaos-{uuid.uuid4().hex[:8]}"
        self.members: dict[str, MemberProcess] = {}
        self.redis: dict[str, Proxy] = {}
        self.folder = Path(tempfile.mkdtemp(prefix="dbgrains-chaos-"))
        self.nodes = nodes
        self._anywhere = anywhere
        """Whether grains are placed at random, and the first client discards their cached locations."""
        self._unfenced = unfenced
        """The node whose member acts without a lease."""
        self._accounts = accounts
        self._seed = seed
        # Counters save under the fencing tokens of the database lookup.
        letters = "pa" if accounts else "pn" if lookup == DATABASE else "pp"
        self.identities = [f"{letters[number % 2]}{number}" for number in range(identities)]
        self.pause_s = PAUSE_S
        self.environment: dict[str, str] = {}
        """Additional variables for the members that start from now on."""
        self.minutes = 1.0
        """The duration of open-ended experiments."""
        self.authority = trustme.CA() if tls else None
        """Of the members' certificates, where they speak TLS."""
        self.doors: dict[str, Proxy] = {}
        """By which each member is reached, where they speak TLS, or have accounts and `redis_ports`."""
        self._ports: dict[str, int] = {}
        self._incarnations: dict[str, str] = {}
        self._strayed: Counter[str] = Counter()
        """How often a grain that asks for a node's usage was answered by another node."""
        self._calls = CallLog()
        self._locks = str(self.folder / "locks") if locks else ""
        self._drivers: list[MemberProcess] = []
        self._stack = AsyncExitStack()
        self.client: Cluster
        self.servers: Any = None
        """What the stand runs on: a RedisServer, SentinelServers, ClusterServers or PostgresServer."""

    # --- processes ----------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        try:
            if self.authority is not None:
                write_certificates(self.certificates, self.authority)
            for node in self.nodes:
                self._ports[node] = free_port()
                if self.authority is not None or (self._accounts and self._redis_ports):
                    self.doors[node] = await self._stack.enter_async_context(Proxy(self._ports[node]))
                if self._redis_ports:
                    self.redis[node] = await self._stack.enter_async_context(Proxy(*self._redis_ports))
            await asyncio.gather(*(self.start(node) for node in self.nodes))
            await self._start_load()
            await self.answers()
        except BaseException:
            await self._stack.aclose()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    async def start(self, node: str) -> MemberProcess:
        """Start a member on its node's port."""
        process = await self._started(node)
        self._stack.push_async_exit(process)
        self.members[node] = process
        self._incarnations[node] = str(process.announcement["member_id"])
        return process

    async def _started(self, node: str) -> MemberProcess:
        """Retry a few times, as a supervisor would: Redis may not respond in time on a busy machine."""
        for _ in range(STARTS - 1):
            try:
                return await self._start_once(node)
            except ProcessFailedError as error:
                sys.stderr.write(f"{error}\n")  # a later attempt may fail only as a result of this one
        return await self._start_once(node)

    async def _start_once(self, node: str) -> MemberProcess:
        return await MemberProcess.start(
            self.member_module,
            *self.arguments(node),
            "--port", str(self._ports[node]),
            "--advertised", str(self.doors[node].port if node in self.doors else 0),
            environment=self.environment,
            launcher=self._network.launcher(node) if self._network else (),
            ready_timeout_s=STARTING_S,
        )  # fmt: skip

    async def _start_load(self) -> None:
        self.client = cluster_of(parser().parse_args(self.arguments("client")), client=True)
        await self.client.start_client()
        self._stack.push_async_callback(self.client.shutdown)
        await asyncio.gather(*(self._drive(number) for number in range(CLIENTS)))

    async def _drive(self, number: int) -> None:
        mine = [i for n, i in enumerate(self.identities) if number in (n % CLIENTS, (n + 1) % CLIENTS)]
        options = ("--places", "1") if self._anywhere and not number else ()
        process = await self.drive(f"calls-{number}", mine, *options)
        self._stack.push_async_exit(process)
        self._drivers.append(process)

    async def drive(self, name: str, identities: Iterable[str], *options: str) -> MemberProcess:
        """Start a client that calls these identities and writes to a file of that name."""
        return await MemberProcess.start(
            "tests.long.chaos.driver",
            *self.arguments(name),
            "--calls", str(self.folder / name), "--identities", ",".join(identities), "--pause", str(self.pause_s),
            "--seed", str(self._seed), *options,
            ready_timeout_s=STARTING_S,
        )  # fmt: skip

    async def stop_calling(self) -> None:
        """Stop the clients, which record the outcomes of their last calls."""
        await asyncio.gather(*(process.terminate() for process in self._drivers))

    def arguments(self, node: str) -> list[str]:
        """The command line of a process that calls itself `node`."""
        url = self.redis[node].url(self.redis_url) if node in self.redis else self.redis_url
        return [
            "--redis", url, "--provider", url, "--cluster", self.name, "--node", node,
            "--trace", str(self.folder / "effects"), "--lease", self.lease_name, "--locks", self._locks,
            "--lookup", self.lookup, "--accounts", self._accounts,
            "--tls", str(self.folder) if self.authority is not None else "",
            *(["--anywhere"] if self._anywhere else []),
            *(["--unfenced"] if node == self._unfenced else []),
            "--host", self._network.address(node) if self._network and node in self.nodes else LOOPBACK,
        ]  # fmt: skip

    @property
    def certificates(self) -> TlsConfig:
        """The files that all members and clients use, where they speak TLS."""
        return files_in(self.folder)

    def port_of(self, node: str) -> int:
        """Where that member listens."""
        return self._ports[node]

    @property
    def network(self) -> Network:
        """The network, if the deployment has one."""
        assert self._network is not None
        return self._network

    @property
    def hooks(self) -> Hooks:
        """The crash points at which processes can be made to kill themselves."""
        return Hooks(str(self.folder))

    def id_of(self, node: str) -> str:
        """The last known member id of a node's process. The id changes if the process rejoins."""
        return self._incarnations[node]

    async def restart(self, node: str) -> MemberProcess:
        """Start a member in place of one that has exited."""
        await self.members[node].wait(20)
        return await self.start(node)

    # --- what is seen -------------------------------------------------------------------------------------

    def of_kind(self, letter: str) -> set[str]:
        """`p`: the pulses, which need no Redis. `n`: the counters."""
        return {identity for identity in self.identities if identity.startswith(letter)}

    def owned_by(self, node: str) -> set[str]:
        """The identities whose latest response came from this node."""
        found = owners(self.calls(), now())
        return {identity for identity, member in found.items() if member == self.id_of(node)}

    def busiest(self) -> str:
        """The node that hosts the most identities."""
        return max(self.members, key=lambda node: len(self.owned_by(node)))

    def blocked(self) -> set[str]:
        """The blocked incarnations, as seen by our client."""
        return {member.member_id for member in self.client.block_list.blocked_members}

    async def usable(self, node: str, timeout_s: float = 30.0) -> float:
        """Wait until a new grain can be called on that node; how long it took."""
        begun = now()
        while True:
            try:
                used = await self._usage(node)
            except RequestError:
                used = None
            if used is not None and used.member == self.id_of(node):
                return now() - begun
            if now() > begun + timeout_s:
                raise TimeoutError(f"nothing can be called on node {node}: {used}")
            await asyncio.sleep(0.1)

    async def agreed(self) -> None:
        """Wait until each member lists the current incarnations of all members.

        The query goes to a grain, and a member that was removed several times gets no grains for a minute.
        """

        async def all_agree() -> bool:
            with contextlib.suppress(RequestError):
                told = [await self._usage(node) for node in NODES]
                ids = {used.member for used in told}
                return len(ids) == len(NODES) and all(used.members == ids for used in told)
            return False

        await until(all_agree, timeout=120)

    @property
    def registrations(self) -> str:
        """The key with each member's expiry time: either the lease key or the membership key."""
        return f"{{dg:{self.name}:0}}:L" if self.lookup == DATABASE else f"{{dg:{self.name}:members}}:R"

    def record_of(self, kind: str, identity: str, server: RedisServer | None = None) -> str:
        """The member that the database names as the owner of an identity. `server`: None where there is only one."""
        asked = server or self.servers
        return asked.reply_to("HGET", f"{{dg:{self.name}:0}}:A:{key_form(kind, identity)}", "m") or ""

    async def fresh(self, timeout_s: float = 60.0) -> float:
        """How long the first call to a new identity takes from now on, errors included."""
        begun, identity = now(), f"p-{uuid.uuid4().hex[:8]}"
        while True:
            try:
                await self.client.request(identity, PULSE, Increment(), timeout=TIMEOUT_S)
            except RequestError:
                if now() - begun > timeout_s:
                    raise
                await asyncio.sleep(0.1)
            else:
                return now() - begun

    def calls(self) -> list[Call]:
        """All calls that are known to have finished, sorted by end time."""
        self._calls.read(self.folder.glob("calls-*"))
        return self._calls.calls

    def effects(self) -> list[Effect]:
        return effects_of(self.folder / "effects")

    def losses(self) -> list[Effect]:
        """The turns in which a counter found that Redis had lost its saved state."""
        return effects_of(Path(losses_beside(str(self.folder / "effects"))))

    async def answers(self, since: float | None = None, timeout_s: float = STARTING_S) -> float:
        """Wait until every identity has responded to a call made after `since`. Return the time elapsed since then."""
        since = now() if since is None else since
        deadline = now() + timeout_s
        while True:
            calls = [call for call in self.calls() if call.begun >= since]
            missing = set(self.identities) - {call.identity for call in calls if call.ok}
            if not missing:
                return recovery_s(calls, since)
            if now() > deadline:
                said = Counter(call.outcome for call in calls if call.identity in missing)
                ended = [f"a client ended with {one.exit_code}" for one in self._drivers if one.exit_code is not None]
                raise TimeoutError(
                    f"{len(missing)} identities did not answer, {sorted(missing)[:5]}: {dict(said)}; {ended}"
                )
            await asyncio.sleep(0.25)

    async def quiet(self, seconds: float) -> None:
        """Let the load run for this long without injecting a fault."""
        end = now() + seconds
        await until(lambda: now() >= end, timeout=seconds + 10)

    async def usage(self, node: str) -> Used:
        """The resource usage of a member's process."""
        for _ in range(STARTS - 1):
            with contextlib.suppress(RequestError):
                return await self._usage(node)
            await asyncio.sleep(0.5)
        return await self._usage(node)

    def servant_on(self, node: str) -> str:
        """The identity of a grain that lives on that node while it is a member."""
        return f"{node}/usage-{self._strayed[node]}"

    async def _usage(self, node: str) -> Used:
        used = await self.client.request(self.servant_on(node), SERVANT, Usage(), timeout=TIMEOUT_S)
        assert isinstance(used, Used)
        if used.member.startswith(f"{node}."):
            self._incarnations[node] = used.member
        else:  # the node is down: another node hosts this grain, and keeps it
            self._strayed[node] += 1
        return used
