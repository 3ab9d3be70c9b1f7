"""Run real `Cluster` objects in simulated processes, in virtual time.

    async def scenario(sim):
        one, two = await sim.add_member("one"), await sim.add_member("two")
        client = await sim.add_client("client")
        await client.request("x", "counter", Add(1))
        one.crash()
        ...

    Simulation(Stage(kinds=lambda sim: [...], messages=(Add,)), seed=7).run(scenario)

Members run the production code for routing, activation, leases and connections. Only the clock and event loop, the
transport, the registry and the database are replaced, through the same parameters that applications use.

`Stage.lookup` creates each member's identity lookup. The default is `DbIdentityLookup` on the simulated database.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from random import Random
from typing import Any, Final

from dbgrains.actor.system import ActorSystem
from dbgrains.backends.memory.database import MemoryShard
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.cluster.cluster import Cluster, Extension
from dbgrains.config import ActorSystemConfig, ClusterConfig, LeaseConfig, RemoteConfig, check_function
from dbgrains.config.durations import in_seconds
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.lifecycle import ClusterState
from dbgrains.core.grains.identity import Identity, identity_text
from dbgrains.core.grains.kind import HasClusterKind
from dbgrains.interfaces.plugins import IdentityLookup
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.model.identity import ulid
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.testing.cluster_fixture import open_storage, with_store
from dbgrains.testing.simulation.database import DatabaseLink, SimulatedDatabase, SimulatedStorage
from dbgrains.testing.simulation.history import History, Watcher
from dbgrains.testing.simulation.membership import SimulatedRegistry
from dbgrains.testing.simulation.network import ALL_PROCESSES, SimulatedNetwork
from dbgrains.testing.simulation.ordered_membership import OrderedRegistry
from dbgrains.testing.simulation.table import TokenTable
from dbgrains.testing.simulation.timeline import SimulatedProcess, Timeline
from dbgrains.testing.virtual_clock import EPOCH_S

NAME: Final = "simulated"


def simulated_config(lease: LeaseConfig | None = None) -> ClusterConfig:
    """Return a cluster configuration with short timeouts, which keep simulated runs short."""
    return ClusterConfig(
        request_timeout_s=1.0,
        activation_timeout_s=2.0,
        shutdown_timeout_s=2.0,
        rejoin_pause_s=0.1,
        rejoins_max=1_000,
        rejoin_window_s=1.0,
        rejoin_attempts_max=1_000,
        lease=lease or LeaseConfig.for_tests(),
    )


def simulated_links() -> RemoteConfig:
    """Return a remote configuration that detects an unreachable peer within a second."""
    return RemoteConfig(
        connect_timeout_s=0.5,
        reconnect_min_s=0.05,
        reconnect_max_s=0.4,
        unreachable_after_s=1.0,
        handshake_timeout_s=1.0,
        drain_timeout_s=0.2,
    )


@dataclass(frozen=True, kw_only=True)
class Stage:
    """The configuration of a simulation. Per-member objects, such as kinds and lookups, are given as factories."""

    kinds: Callable[[Simulation], Iterable[HasClusterKind]] = lambda sim: ()
    messages: tuple[type, ...] = ()
    config: ClusterConfig = field(default_factory=simulated_config)
    links: RemoteConfig = field(default_factory=simulated_links)
    shards: int = 1
    lookup: Callable[[Simulation, SimulatedProcess, MemoryIdentityStorage], IdentityLookup] = (
        lambda sim, process, storage: DbIdentityLookup(storage)
    )
    storage: Callable[[SimulatedDatabase, int], MemoryIdentityStorage] = lambda database, shards: SimulatedStorage(
        database, shards=shards
    )
    registry: Callable[[Timeline], SimulatedRegistry | OrderedRegistry] = SimulatedRegistry
    """Factory of the service registry. Use `OrderedRegistry` for lookups that rely on ordered membership."""

    extensions: Callable[[Simulation], Sequence[Extension]] = lambda sim: ()
    """Factory of each process's extensions, such as `Reminders()`. `Topics` without a store share one in memory."""

    is_open: bool = True
    """True if a `Storm` skips the initial quarantine. A scripted scenario calls `open_database` itself."""

    def __post_init__(self) -> None:
        for name in ("kinds", "extensions"):
            check_function(f"Stage: {name}", getattr(self, name), "the simulation: lambda sim: [...]")


class Simulation:
    """One deterministic run of a simulated cluster. The same stage, scenario and seed give the same history."""

    def __init__(self, stage: Stage, *, seed: int = 0) -> None:
        self.stage = stage
        self.seed = seed
        self.timeline = Timeline()
        self.history = History(self.timeline)
        self.links: dict[str, DatabaseLink] = {}
        self.network = SimulatedNetwork(self.timeline, str(seed))
        """The connections between the processes, with fault injection."""
        self.primary = SimulatedDatabase(self.timeline, self.link, seed=seed, states=self.history.states)
        """The database that members connect to."""
        self.registry = stage.registry(self.timeline)
        self.registry.is_cut_off = lambda process: self.network.is_blocked(process.name, ALL_PROCESSES)
        self.table = TokenTable()
        self.topics = MemorySubscriberStore(wall=lambda: EPOCH_S + self.now)
        """The store for `Topics` that have none. Faults do not affect it."""
        self.members: list[SimulatedMember] = []
        """The members that have not crashed or left, in start order."""
        self.clients: list[SimulatedClient] = []
        self.watcher = Watcher(self.history, self.timeline)
        self.timeline.on_round = self.watcher.look
        self._director = self.timeline.process("director")

    @property
    def now(self) -> float:
        return self.timeline.now

    def random(self, purpose: str) -> Random:
        """Return an independent random generator for `purpose`, derived from the seed."""
        return Random(f"{self.seed}/{purpose}")

    def link(self, name: str) -> DatabaseLink:
        """Return the database connection of the named process."""
        link = self.links.get(name)
        if link is None:
            link = self.links[name] = DatabaseLink(str(self.seed), name, self.network.latency_s)
        return link

    def run[T](self, story: Callable[[Simulation], Coroutine[Any, Any, T]]) -> T:
        """Run the scenario `story` in its own simulated process, close the simulation, and return the result."""
        try:
            return self.timeline.run(self._director, story(self))
        finally:
            self.close()

    def close(self) -> None:
        """Stop all processes. The history remains available."""
        self.history.close(self.now)
        for process in self.timeline.processes:
            self.history.unconsumed(process)
        self.timeline.close()

    # --- members and clients

    async def add_member(
        self, name: str, *, rate: float = 1.0, offset_s: float | timedelta | None = None
    ) -> SimulatedMember:
        """Start a member and wait until it has joined. Reusing a name simulates a restart of that machine."""
        member = self.make_member(name, rate=rate, offset_s=in_seconds(offset_s))
        await member.process.run(member.cluster.start_member())
        return member

    def make_member(
        self, name: str, *, rate: float = 1.0, offset_s: float | None = None, config: ClusterConfig | None = None
    ) -> SimulatedMember:
        """Create a member and its process without joining. `config` overrides the stage's configuration."""
        return SimulatedMember(self, name, rate=rate, offset_s=offset_s, config=config)

    async def add_client(self, name: str) -> SimulatedClient:
        """Start a client, which calls grains but hosts none."""
        client = SimulatedClient(self, name)
        await client.process.run(client.cluster.start_client())
        self.clients.append(client)
        return client

    def member(self, name: str) -> SimulatedMember | None:
        """Return the live member on the named machine, or None."""
        return next((member for member in self.members if member.name == name), None)

    def owner(self, identity: Identity, kind: str) -> SimulatedMember | None:
        """Return the first live member on which the grain is active, or None."""
        return next((member for member in self.members if identity_text(identity) in member.active(kind)), None)

    # --- the database

    def shard(self, number: int = 0) -> MemoryShard:
        """Return a shard of the primary database, to inspect or corrupt its data."""
        return self.primary.shard(NAME, number)

    async def open_database(self) -> None:
        """Initialize the database without the initial quarantine."""
        await open_storage(MemoryIdentityStorage(self.primary, shards=self.stage.shards), NAME)

    def connect_to(self, database: SimulatedDatabase, members: Iterable[SimulatedMember]) -> None:
        """Send the future database operations of these members to `database`."""
        for member in members:
            member.storage.database = database

    # --- time

    async def sleep(self, seconds: float | timedelta) -> None:
        """Sleep in true simulated time. Call it only from the scenario's own process."""
        await asyncio.sleep(in_seconds(seconds))

    async def until(self, condition: Callable[[], Any], timeout_s: float | timedelta = 30.0) -> None:
        """Poll `condition` in virtual time. Raises AssertionError if it is still false after `timeout_s`."""
        timeout_s = in_seconds(timeout_s)
        deadline = self.now + timeout_s
        while not condition():
            if self.now >= deadline:
                raise AssertionError(f"not true within {timeout_s:g} s (at {self.now:.3f} s): {self!r}")
            await asyncio.sleep(0.01)

    def __repr__(self) -> str:
        return f"Simulation(seed={self.seed}, now={self.now:.3f}, members={self.members}, clients={self.clients})"


class _Participant:
    """A simulated process that runs a `Cluster`."""

    def __init__(
        self,
        sim: Simulation,
        name: str,
        *,
        rate: float = 1.0,
        offset_s: float | None = None,
        config: ClusterConfig | None = None,
    ) -> None:
        self.sim = sim
        self.name = name
        draw = Random(f"{sim.seed}/process/{name}/{sim.now:.6f}")
        self.process = sim.timeline.process(
            name, rate=rate, offset_s=draw.uniform(0, 1000) if offset_s is None else offset_s
        )
        """The simulated process. A scenario sends its calls through `process.run`."""
        self.storage = sim.stage.storage(sim.primary, sim.stage.shards)
        self._ids = draw
        stage = sim.stage
        self.system = ActorSystem(
            NAME,
            ActorSystemConfig(seed=draw.getrandbits(62), request_timeout_s=stage.config.request_timeout_s),
            self.process.clock,
            draw_ulid=self._draw_ulid,
        )
        self.cluster = Cluster(
            name=NAME,
            provider=sim.registry.provider(self.process),
            lookup=stage.lookup(sim, self.process, self.storage),
            kinds=stage.kinds(sim),
            messages=stage.messages,
            remote=stage.links,
            transport=sim.network.transport(self.process),
            config=replace(config or stage.config, node_name=name),
            extensions=with_store(stage.extensions(sim), sim.topics),
            system=self.system,
        )
        """The real `Cluster` that runs in `process`."""
        internals(self.cluster).is_development = True

    @property
    def id(self) -> str:
        return self.system.id

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start `work` as a task in this process."""
        return self.process.spawn(work)

    async def request(
        self, identity: Identity, kind: str, message: object, timeout: float | timedelta | None = None
    ) -> Any:
        """Run `Cluster.request` in this process. Any process may await the result."""
        return await self.process.run(self.cluster.request(identity, kind, message, timeout))

    def _draw_ulid(self) -> str:
        return ulid(round((EPOCH_S + self.sim.now) * 1000), self._ids.getrandbits(80))

    def __repr__(self) -> str:
        return f"{self.id} ({self.cluster.state.value}, {self.process!r})"


class SimulatedMember(_Participant):
    """A cluster member in a simulated process. `name` identifies its machine."""

    def __init__(
        self,
        sim: Simulation,
        name: str,
        *,
        rate: float = 1.0,
        offset_s: float | None = None,
        config: ClusterConfig | None = None,
    ) -> None:
        super().__init__(sim, name, rate=rate, offset_s=offset_s, config=config)
        sim.members.append(self)
        sim.watcher.watch(self.process, self.cluster)
        self.process.on_pause.append(sim.watcher.paused)
        self.process.on_crash.append(self._crashed)

    @property
    def link(self) -> DatabaseLink:
        """The connection of this process to the database."""
        return self.sim.link(self.name)

    @property
    def is_running(self) -> bool:
        """True if the member has joined, and its process is neither paused nor crashed."""
        return self.process.is_running and self.cluster.state is ClusterState.RUNNING

    def active(self, kind: str) -> dict[str, Any]:
        """Return this member's activations of a kind, by identity."""
        node = internals(self.cluster).node
        hosted = None if node is None else node.activator.kinds.get(kind)
        return {} if hosted is None else hosted.active

    def crash(self, *, power: bool = True) -> None:
        """Kill the process, like `kill -9`. `power=False` simulates a power loss, which resets no connections."""
        if not power:
            self.sim.network.powerless.add(self.name)
        self.process.crash()

    def pause(self, seconds: float | timedelta) -> None:
        """Pause the process for `seconds`, like SIGSTOP."""
        self.process.pause(in_seconds(seconds))

    async def leave(self) -> None:
        """Shut the member down gracefully, and end its process."""
        await self.process.run(self.cluster.shutdown())
        self.process.crash()

    def _crashed(self, process: SimulatedProcess) -> None:
        self.sim.members.remove(self)
        self.sim.watcher.ended(process)
        self.sim.history.unconsumed(process)


class SimulatedClient(_Participant):
    """A cluster client in a simulated process."""

    async def call(
        self,
        identity: Identity,
        kind: str,
        message: object,
        timeout: float | timedelta | None = None,
        *,
        operation: Any = None,
    ) -> Any:
        """Send a request and record it in the history. Checkers see `operation`, which defaults to `message`."""
        identity = identity_text(identity)
        return await self.process.run(self._call(identity, kind, message, in_seconds(timeout), operation))

    async def _call(
        self, identity: str, kind: str, message: object, timeout: float | None, operation: object
    ) -> object:
        timeout_s = self.cluster.config.request_timeout_s if timeout is None else timeout
        call = self.sim.history.begin(self.name, kind, identity, message if operation is None else operation, timeout_s)
        try:
            answer = await self.cluster.request(identity, kind, message, timeout)
        except BaseException as error:
            call.failed(self.sim.now, error)
            raise
        call.answered(self.sim.now, answer)
        return answer
