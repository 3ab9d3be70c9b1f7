"""The backend of the database lookup for `lookup_members`: a database in memory, and connections that fail."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.config import LeaseConfig
from dbgrains.errors import DbgrainsError, StorageUnavailableError
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.lookups.db.storage import LeaseTerms
from dbgrains.model.identity import key_form
from dbgrains.model.topology import Member, Topology
from dbgrains.testing.virtual_clock import VirtualClock
from tests.simulation.support.lookup_members import CLUSTER, KIND, Grain, LookupCluster, SimulatedMember, identity

EPOCH_S = 1_700_000_000.0
LEASE = LeaseConfig()


class Wire:
    """One member's connection to the database, and the process at this end of it.

    It can be cut, lose what it is told to lose, deliver late, and stand still because the process does.
    """

    batch_max = 8

    def __init__(self, cluster: DbLookupCluster, name: str, shards: int | None) -> None:
        self._cluster = cluster
        self.inner: Any = MemoryIdentityStorage(cluster.database, shards=shards)
        self.name = name
        self.cut = False
        self.losing: set[str] = set()
        """Verbs whose requests never arrive."""
        self.deaf_to: set[str] = set()
        """Verbs whose replies never arrive."""
        self.answers_after_s: dict[str, float] = {}
        """Verbs whose replies take this long."""
        self.loss = 0.0
        """Share of requests, and of replies, that get lost."""
        self.late = 0.0
        """Share of requests that arrive long after their sender has given up."""
        self.lag_s = 0.0
        self.paused_until = 0.0
        self.crashed = False
        self.calls: list[tuple[str, Any]] = []
        self._timeout_s = LEASE.storage_timeout_s
        self._zombies: set[asyncio.Task[Any]] = set()

    @property
    def shards(self) -> int:
        return self.inner.shards

    async def start(self, cluster: str, terms: LeaseTerms, *, operation_timeout_s: float) -> None:
        self._timeout_s = operation_timeout_s
        await self.inner.start(cluster, terms, operation_timeout_s=operation_timeout_s)

    async def stop(self) -> None:
        await self.inner.stop()

    def __getattr__(self, verb: str) -> Callable[..., Awaitable[Any]]:
        async def call(*args: Any, **named: Any) -> Any:
            return await self._call(verb, args, named)

        return call

    async def awake(self) -> None:
        """Wait while the process stands still; a process that crashed never goes on."""
        if self.crashed:
            await asyncio.get_running_loop().create_future()
        while (left_s := self.paused_until - asyncio.get_running_loop().time()) > 0:
            await asyncio.sleep(left_s)

    async def _call(self, verb: str, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        draw = self._cluster.random
        self.calls.append((verb, args))
        await self.awake()
        if self.cut or verb in self.losing or draw.random() < self.loss:
            await self._no_answer(verb)
        if draw.random() < self.late:
            self._later(draw.uniform(0, 20), verb, args, named)
            await self._no_answer(verb)
        await asyncio.sleep(draw.expovariate(1 / 0.002) + draw.random() * self.lag_s)
        result = await getattr(self.inner, verb)(*args, **named)
        if self.cut or verb in self.deaf_to or draw.random() < self.loss:
            await self._no_answer(verb)
        await asyncio.sleep(draw.expovariate(1 / 0.002) + self.answers_after_s.get(verb, 0.0))
        await self.awake()
        return result

    async def _no_answer(self, verb: str) -> None:
        await asyncio.sleep(self._timeout_s)
        await self.awake()
        raise StorageUnavailableError(f"{verb} of {self.name} had no answer")

    def _later(self, seconds: float, verb: str, args: tuple[Any, ...], named: dict[str, Any]) -> None:
        async def arrive() -> None:
            await asyncio.sleep(seconds)
            try:
                await getattr(self.inner, verb)(*args, **named)
            except StorageUnavailableError:
                return

        task = asyncio.get_running_loop().create_task(arrive())
        self._zombies.add(task)
        task.add_done_callback(self._zombies.discard)


class DbMember(SimulatedMember):
    """A member whose lookup reaches the database through a `Wire`. It hosts every grain that it is asked for."""

    lookup: DbIdentityLookup

    def __init__(self, cluster: DbLookupCluster, name: str, *, rate: float = 1.0, shards: int | None = 1) -> None:
        self.clock = VirtualClock(rate=rate, offset_s=cluster.random.uniform(0, 1000))
        super().__init__(cluster, name)
        self.member = Member(f"{name}.0", f"{name}:1")
        self.wire = Wire(cluster, name, shards)
        self.lookup = DbIdentityLookup(self.wire)

    @property
    def topology(self) -> Topology:
        return Topology([self.member])

    def choose_member(self, kind: str, identity: str, avoid: frozenset[str] = frozenset()) -> Member | None:
        return self.member

    @property
    def is_halted(self) -> bool:
        return self.wire.crashed or self.wire.paused_until > self.cluster.now

    async def awake(self) -> None:
        await self.wire.awake()

    async def start(self) -> DbMember:
        self.incarnation += 1
        self.member = Member(f"{self.name}.{self.incarnation}", f"{self.name}:1")
        await self.lookup.start(self)  # type: ignore[arg-type]
        return self

    async def stop(self) -> None:
        for name in list(self.active):
            await self.deactivate(name)
        await self.lookup.stop()

    def crash(self) -> None:
        self.wire.crashed = True
        super().crash()

    def pause(self, seconds: float) -> None:
        self.wire.paused_until = max(self.wire.paused_until, self.cluster.now + seconds)

    async def _activated(self, name: str, starting_s: float) -> Grain | str:
        """The activation continues if its caller times out."""
        return await asyncio.shield(self._spawn(super()._activated(name, starting_s)))

    async def _activate(self, name: str, starting_s: float) -> Grain | str:
        try:
            admission = await self.lookup.admit(identity(name))
        except DbgrainsError:
            return "refused"
        await self.awake()
        if isinstance(grain := self.admitted(name, admission), Grain):
            await asyncio.sleep(starting_s)
            await self.awake()
            self.started(grain)
        return grain

    async def _rejoin(self) -> None:
        while not self.wire.crashed:
            await self.lookup.stop()
            try:
                await self.start()
                return
            except DbgrainsError:
                await asyncio.sleep(1)


class DbLookupCluster(LookupCluster[DbMember]):
    def __init__(self, *, seed: int = 0, lease: LeaseConfig = LEASE) -> None:
        super().__init__(seed, lease)
        self.database = MemoryDatabase(lambda: EPOCH_S + asyncio.get_running_loop().time(), seed=seed)

    async def member(self, name: str, *, rate: float = 1.0, shards: int | None = 1) -> DbMember:
        member = DbMember(self, name, rate=rate, shards=shards)
        self.members.append(member)
        return await member.start()

    async def opened(self) -> None:
        """Wait until an empty database has been long enough in use to grant something."""
        await asyncio.sleep(self.config.lease.quarantine_s + 0.1)

    def record(self, name: str) -> Any:
        """What the database holds for the identity, in the cluster's only shard."""
        return self.database.shard(CLUSTER, 0).records.get(key_form(KIND, name))
