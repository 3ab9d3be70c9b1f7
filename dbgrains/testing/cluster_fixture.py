"""Run a cluster of several members in one process, for integration tests.

    async with cluster_of(3, kinds=[...], messages=[Add, Total], client=True) as cluster:
        assert await cluster.client.request("1", "counter", Add(2)) == 2
        await cluster.kill(cluster.owner_of("1", "counter"))
        assert await cluster.client.request("1", "counter", Add(2)) == 2

Each member is a full `Cluster` with its own actor system, lease and connections. By default, the cluster provider,
identity storage and network are in memory. Pass a `Site` to replace them, for example with a real server and real
ports.
"""

import inspect
import itertools
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any, Protocol, cast

from dbgrains.actor.system import ActorSystem
from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.backends.memory.membership import InMemoryAgent, InMemoryProvider
from dbgrains.backends.memory.transport import MemoryNetwork
from dbgrains.cluster.cluster import Cluster, Extension
from dbgrains.config import ActorSystemConfig, ClusterConfig, RemoteConfig, check_function
from dbgrains.core.cluster.internals import internals
from dbgrains.core.grains.identity import Identity, identity_text
from dbgrains.core.grains.kind import HasClusterKind
from dbgrains.errors import StorageUnavailableError
from dbgrains.interfaces.plugins import ClusterProvider, IdentityLookup
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.lookups.db.storage import IdentityStorage, LeaseTerms
from dbgrains.model.identity import ClusterIdentity
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.topics import Topics
from dbgrains.remote.transport import Transport
from dbgrains.testing.waiting import until


@asynccontextmanager
async def cluster_of(
    count: int = 3,
    *,
    kinds: Iterable[HasClusterKind] = (),
    messages: Iterable[type] = (),
    client: bool = False,
    site: Site | None = None,
    name: str = "test",
    config: ClusterConfig | None = None,
    seed: int | None = None,
    topics: bool = False,
    extensions: Callable[[], Sequence[Extension]] = tuple,
    node_names: Iterable[str] = (),
) -> AsyncIterator[ClusterFixture]:
    """Start `count` members, wait until they agree on the membership, and shut them down on exit.

    * `kinds` and `messages` are registered on every member. Members serialize their messages, so pass the same
      `messages` as in production.
    * `client=True` also starts a client, available as `ClusterFixture.client`.
    * `site` supplies each member's provider, lookup and transport. The default is a `MemorySite`.
    * `config` defaults to `ClusterConfig.for_tests()`, and `seed` seeds each actor system.
    * `topics=True` enables pub/sub.
    * `extensions()` creates the extensions of each member or client. `Topics` without a store share an in-memory store.
    * `node_names` names the first members, in start order.
    """
    check_function("cluster_of: extensions", extensions, "nothing, and makes them for one member: lambda: [...]")
    store = MemorySubscriberStore()

    def all_extensions() -> Sequence[Extension]:
        made = with_store(extensions(), store)
        if topics and not any(isinstance(extension, Topics) for extension in made):
            return [*made, Topics(store)]
        return made

    site = site or MemorySite()
    fixture = ClusterFixture(
        site, name, kinds, messages, config or ClusterConfig.for_tests(), seed, all_extensions, node_names
    )
    try:
        await site.open(name)
        for _ in range(count):
            await fixture.add_member()
        if client:
            await fixture.add_client()
        await fixture.agreed()
        yield fixture
    finally:
        await fixture.close()
        await site.close()


def with_store(extensions: Sequence[Extension], store: MemorySubscriberStore) -> Sequence[Extension]:
    """Attach `store` to each `Topics` extension that has no store, and return `extensions`."""
    for extension in extensions:
        if isinstance(extension, Topics) and extension._store is None:
            extension._store = store
    return extensions


class ClusterFixture:
    """The members and clients of a test cluster. Create it with `cluster_of`."""

    def __init__(
        self,
        site: Site,
        name: str,
        kinds: Iterable[HasClusterKind],
        messages: Iterable[type],
        config: ClusterConfig,
        seed: int | None,
        extensions: Callable[[], Sequence[Extension]],
        node_names: Iterable[str] = (),
    ) -> None:
        self.site = site
        self.name = name
        self.members: list[Cluster] = []
        """The running members, oldest first."""
        self.clients: list[Cluster] = []
        self._kinds = tuple(kinds)
        self._messages = tuple(messages)
        self._config = config
        self._seed = seed
        self._extensions = extensions
        self._node_names = iter(node_names)
        self._parts: dict[Cluster, Parts] = {}

    @property
    def client(self) -> Cluster:
        """The first client."""
        return self.clients[0]

    async def add_member(
        self, kinds: Iterable[HasClusterKind] | None = None, config: ClusterConfig | None = None
    ) -> Cluster:
        """Start another member. `kinds` and `config` default to those of the fixture."""
        config = config or self._config
        if config.node_name is None:
            config = replace(config, node_name=next(self._node_names, None))
        member = self._make(self._kinds if kinds is None else kinds, config)
        await member.start_member()
        self.members.append(member)
        return member

    async def add_client(self) -> Cluster:
        """Start another client."""
        client = self._make((), None)
        await client.start_client()
        self.clients.append(client)
        return client

    async def leave(self, member: Cluster) -> None:
        """Shut a member down gracefully."""
        self.members.remove(member)
        await _shut_down(member)

    async def kill(self, member: Cluster, *, noticed: bool = True) -> None:
        """Simulate a crash: the member's connections break, and it neither releases its lease nor deregisters.

        With `noticed`, the other members are notified immediately. Otherwise the cluster provider has to detect the
        failure.
        """
        parts = self._parts[member]
        member_id = member.member_id
        self.members.remove(member)
        parts.cut_off()
        await internals(member).abandon()
        await _shut_down(member)
        if noticed:
            parts.buried(self.name, member_id)

    async def agreed(self) -> None:
        """Wait until the membership view of every member and client lists exactly the running members."""
        expected = {member.member_id for member in self.members}
        await until(
            lambda: all(
                {m.id for m in cluster.member_list.members} == expected for cluster in [*self.members, *self.clients]
            )
        )

    def owners_of(self, identity: Identity, kind: str) -> list[Cluster]:
        """Return the members on which a grain is active. More than one violates single activation."""
        name = ClusterIdentity(kind, identity_text(identity))
        return [member for member in self.members if name in member.activations()]

    def owner_of(self, identity: Identity, kind: str) -> Cluster:
        """Return the member on which a grain is active. Raises AssertionError unless there is exactly one."""
        owners = self.owners_of(identity, kind)
        if len(owners) != 1:
            raise AssertionError(f"{kind}/{identity} is active on {[o.member_id for o in owners]}, not on one member")
        return owners[0]

    async def close(self) -> None:
        """Shut down all clients and members."""
        for cluster in [*self.clients, *self.members]:
            await _shut_down(cluster)

    def _make(self, kinds: Iterable[HasClusterKind], config: ClusterConfig | None) -> Cluster:
        parts = self.site.parts()
        cluster = Cluster(
            name=self.name,
            provider=parts.provider,
            lookup=parts.lookup,
            kinds=kinds,
            remote=parts.remote,
            transport=parts.transport,
            config=config or self._config,
            extensions=self._extensions(),
            system=ActorSystem(self.name, ActorSystemConfig(seed=self._seed)) if self._seed is not None else None,
        )
        internals(cluster).is_development = True
        cluster.register_messages(*self._messages)
        self._parts[cluster] = parts
        return cluster

    def __repr__(self) -> str:
        return f"ClusterFixture({self.name!r}, members={len(self.members)}, clients={len(self.clients)})"


async def _shut_down(cluster: Cluster) -> None:
    """Shut down a cluster and its actor system. A cluster does not stop a system that was passed in for a seed."""
    await cluster.shutdown()
    if not cluster.system.is_stopping:
        await cluster.system.shutdown()


@dataclass(kw_only=True)
class Parts:
    """The cluster provider, identity lookup and transport of one member, with hooks to simulate its crash."""

    provider: ClusterProvider | None
    lookup: IdentityLookup
    remote: RemoteConfig | None = None
    transport: Transport | None = None
    cut_off: Callable[[], None] = lambda: None
    """Disconnect the member from the network and the storage."""
    buried: Callable[[str, str], None] = lambda cluster, member_id: None
    """Report the member's crash to the others, for providers without failure detection."""


class Site(Protocol):
    """The environment of a test cluster. `parts` creates the provider, lookup and transport of each member."""

    def parts(self) -> Parts: ...

    async def open(self, cluster: str) -> None:
        """Prepare the storage, so that grains can activate without waiting for the initial quarantine."""

    async def close(self) -> None: ...


class MemorySite:
    """A `Site` with an in-memory provider, storage and network. Use `network` and `database` to inject faults.

    `lookup` creates each member's identity lookup. The default is a `DbIdentityLookup` on `database`.
    """

    def __init__(
        self, database: MemoryDatabase | None = None, *, lookup: Callable[[], IdentityLookup] | None = None
    ) -> None:
        self.agent = InMemoryAgent()
        self.network = MemoryNetwork()
        self.database = database or MemoryDatabase()
        self._lookup = lookup
        self._numbers = itertools.count(1)

    def parts(self) -> Parts:
        name = f"process {next(self._numbers)}"
        storage = UnpluggableStorage(MemoryIdentityStorage(self.database))

        def cut_off() -> None:
            storage.is_unplugged = True
            self.network.cut(name, name)

        return Parts(
            provider=InMemoryProvider(self.agent),
            lookup=DbIdentityLookup(cast(IdentityStorage, storage)) if self._lookup is None else self._lookup(),
            transport=self.network.transport(name),
            cut_off=cut_off,
            buried=self.agent.deregister,
        )

    async def open(self, cluster: str) -> None:
        await open_storage(MemoryIdentityStorage(self.database), cluster)

    async def close(self) -> None:
        """Do nothing: everything is in memory."""


class UnpluggableStorage:
    """An identity storage wrapper whose calls raise StorageUnavailableError while `is_unplugged` is true."""

    def __init__(self, storage: IdentityStorage) -> None:
        self._storage = storage
        self.is_unplugged = False
        # Set real attributes, because `isinstance(storage, ValueStorage)` ignores `__getattr__`.
        for name, _ in inspect.getmembers(type(storage), inspect.isfunction):
            if not name.startswith("_"):
                setattr(self, name, self._wrap_method(name))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name)

    def _wrap_method(self, name: str) -> object:
        method = getattr(self._storage, name)
        if name in ("start", "stop") or not inspect.iscoroutinefunction(method):
            return method

        async def verb(*args: Any, **kwargs: Any) -> Any:
            if self.is_unplugged:
                raise StorageUnavailableError(f"{name}: the storage was unplugged")
            return await method(*args, **kwargs)

        return verb


async def open_storage(storage: IdentityStorage, cluster: str) -> None:
    """Initialize a cluster's shards without a quarantine. This is safe in tests, where no earlier member exists."""
    await storage.start(cluster, LeaseTerms(ttl_s=1.0, gap_s=0.25, quarantine_s=0.001), operation_timeout_s=1.0)
    try:
        for shard in range(storage.shards):
            await storage.join(shard, "opener.0", "opener", "nowhere:0", 0)
            await storage.leave(shard, "opener.0", "opener")
    finally:
        await storage.stop()
