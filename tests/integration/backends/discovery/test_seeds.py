"""Members discover each other from seed addresses, and detect departures."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ClusterConfig,
    ConfigError,
    DbIdentityLookup,
    Grain,
    HandshakeError,
    RemoteConfig,
    SeedProvider,
)
from dbgrains.backends.discovery import seeds
from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.lifecycle import ClusterState
from dbgrains.remote.events import EndpointRejected
from dbgrains.remote.transport.dialing import Address
from dbgrains.testing.waiting import until


class Cart(Grain):
    async def add(self) -> int:
        return 1


class Machines:
    """Members of one cluster on ports that are known before they start."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self.stack = stack
        self.database = MemoryDatabase()
        # Bound and not listening: connections are refused, and no other process gets the port.
        self.held = [socket.socket() for _ in range(3)]
        for one in self.held:
            one.bind(("127.0.0.1", 0))
        self.ports = [one.getsockname()[1] for one in self.held]

    def cluster(self, *seeds: int, port: int = 0, client: bool = False) -> Cluster:
        return Cluster(
            name="shop",
            provider=SeedProvider(*(f"127.0.0.1:{self.ports[seed]}" for seed in seeds), poll_interval_s=0.1),
            lookup=DbIdentityLookup(MemoryIdentityStorage(self.database)),
            kinds=() if client else [Cart],
            remote=RemoteConfig(port=port),
            config=ClusterConfig.for_tests(),
            client=client,
        )

    async def start(self, number: int, *seeds: int) -> Cluster:
        self.held[number].close()
        return await self.stack.enter_async_context(self.cluster(*seeds, port=self.ports[number]))


@pytest.fixture
async def machines() -> AsyncIterator[Machines]:
    async with AsyncExitStack() as stack:
        machines = Machines(stack)
        yield machines
    for one in machines.held:
        one.close()


def agree(*clusters: Cluster, members: int) -> bool:
    return all(len(cluster.member_list.members) == members for cluster in clusters)


@pytest.mark.gate
async def test_members_meet_through_one_seed(machines: Machines):
    one = await machines.start(0, 0)
    two, three = await asyncio.gather(machines.start(1, 0), machines.start(2, 0))

    await until(lambda: agree(one, two, three, members=3))

    client = await machines.stack.enter_async_context(machines.cluster(1, client=True))
    await until(lambda: agree(client, members=3))
    assert await client.grain(Cart, "7").add() == 1
    assert all("cart" in member.kinds for member in client.member_list.members)
    assert client.remote is not None
    assert client.remote.statistics.connections_lost == 0


@pytest.mark.gate
async def test_member_finds_late_seeds(machines: Machines):
    one = await machines.start(0, 1, 2)
    assert agree(one, members=1)

    two = await machines.start(1, 1, 2)

    await until(lambda: agree(one, two, members=2))


@pytest.mark.slow
async def test_departed_members_can_reuse_address(machines: Machines):
    one, two, three = [await machines.start(number, 0, 1, 2) for number in range(3)]
    await until(lambda: agree(one, two, three, members=3))

    await three.shutdown()
    await until(lambda: agree(one, two, members=2))
    await internals(two).abandon()
    await until(lambda: agree(one, members=1))
    again = await machines.start(1, 0, 1, 2)

    await until(lambda: agree(one, again, members=2))


async def test_hostname_resolves_to_all_seeds(machines: Machines, monkeypatch: pytest.MonkeyPatch):
    port = machines.ports[0]
    machines.held[0].close()

    async def resolve(host: str, port: int, *, timeout_s: float) -> list[Address]:
        assert host == "members.shop"
        return [(socket.AF_INET, (address, port)) for address in ("127.0.0.2", "127.0.0.3", "127.0.0.4")]

    monkeypatch.setattr(seeds, "addresses_of", resolve)

    def member(host: str) -> Cluster:
        return Cluster(
            name="shop",
            provider=SeedProvider(f"members.shop:{port}", poll_interval_s=0.1),
            lookup=DbIdentityLookup(MemoryIdentityStorage(machines.database)),
            kinds=[Cart],
            remote=RemoteConfig(host=host, port=port),
            config=ClusterConfig.for_tests(),
        )

    async with member("127.0.0.2") as one, member("127.0.0.4") as other:
        await until(lambda: agree(one, other, members=2))


@pytest.mark.gate
async def test_lone_member_reports_seed_errors(machines: Machines, monkeypatch: pytest.MonkeyPatch):
    async def resolve(host: str, port: int, *, timeout_s: float) -> list[Address]:
        if host == "members.shop":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, (host, port))]

    monkeypatch.setattr(seeds, "addresses_of", resolve)
    silent = f"127.0.0.1:{machines.ports[1]}"
    cluster = Cluster(
        name="shop",
        provider=SeedProvider("members.shop:8090", silent, poll_interval_s=0.1),
        lookup=DbIdentityLookup(MemoryIdentityStorage(machines.database)),
        remote=RemoteConfig(),
        config=ClusterConfig.for_tests(),
    )

    with capture_logs() as logs:
        async with cluster:
            [told] = await until(lambda: [line for line in logs if line["event"] == "no other member at the seeds"])

    assert told["log_level"] == "warning"
    assert told["seeds"].keys() == {"members.shop:8090", silent}
    assert "Name or service not known" in told["seeds"]["members.shop:8090"]


async def test_seed_of_other_cluster_is_reported(machines: Machines):
    await machines.start(0, 0)
    stranger = Cluster(
        name="other",
        provider=SeedProvider(f"127.0.0.1:{machines.ports[0]}"),
        lookup=DbIdentityLookup(MemoryIdentityStorage(machines.database)),
        kinds=[Cart],
        remote=RemoteConfig(),
        config=ClusterConfig.for_tests(),
    )

    with pytest.raises(HandshakeError, match="'shop'"):
        await stranger.start_member()


@pytest.fixture(params=["127.0.0.1", "localhost"])
def host(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """The seeds are addresses, or names with one address each, which are asked by their names."""

    async def resolve(host: str, port: int, *, timeout_s: float) -> list[Address]:
        return [(socket.AF_INET, ("127.0.0.1", port))]

    monkeypatch.setattr(seeds, "addresses_of", resolve)
    return request.param


def seed_of_another(
    machines: Machines, host: str, *, name: str = "shop", config: ClusterConfig | None = None
) -> Cluster:
    """A process at the second seed, which is incompatible with the member at the first seed."""
    first, second = machines.ports[:2]
    machines.held[1].close()
    return Cluster(
        name=name,
        provider=SeedProvider(f"{host}:{first}", f"{host}:{second}", poll_interval_s=0.1),
        lookup=DbIdentityLookup(MemoryIdentityStorage(machines.database)),
        kinds=[Cart],
        remote=RemoteConfig(port=second),
        config=config or ClusterConfig.for_tests(),
    )


@pytest.mark.slow
async def test_seed_starts_despite_other_cluster(machines: Machines, host: str):
    await machines.start(0, 0)
    other = seed_of_another(machines, host, name="other")

    async with other:
        refusals = []
        other.system.event_stream.subscribe(EndpointRejected, refusals.append)
        await until(lambda: refusals)

        assert [member.id for member in other.members] == [other.member_id]
        assert other.state is ClusterState.RUNNING


async def test_incompatible_seed_does_not_start_alone(machines: Machines, host: str):
    await machines.start(0, 0)

    with pytest.raises(HandshakeError, match="settings"):
        async with seed_of_another(machines, host, config=ClusterConfig()):
            pass


@pytest.mark.parametrize("addresses", [(), ("10.0.0.1",), ("::1:80",), (8090,), ("a:1,b:2",), ("http://a:1",)])
def test_address_without_port_is_rejected(addresses: tuple[str, ...]):
    with pytest.raises(ConfigError, match=r"expected|brackets"):
        SeedProvider(*addresses)
