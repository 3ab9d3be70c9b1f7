"""Conformance suite for cluster providers. Subclass it, and provide the `provider_factory` fixture.

    class TestMyProvider(ClusterProviderConformance):
        @pytest.fixture
        async def provider_factory(self): ...   # yields a ProviderFactory for one registry

Each test uses its own cluster names. Tests of features that the factory does not declare are skipped.
"""

import asyncio
import contextlib
import random
import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Protocol, runtime_checkable

import pytest
import pytest_asyncio

from dbgrains.actor.fence import Fence
from dbgrains.config import ClusterConfig, LeaseConfig
from dbgrains.errors import DbgrainsError
from dbgrains.interfaces.plugins import Activation, Answer, ClusterProvider
from dbgrains.model.identity import ClusterIdentity, ulid
from dbgrains.model.topology import NO_VIEW, Member, Topology, View
from dbgrains.testing.waiting import until
from dbgrains.util.clock import Clock, SystemClock


class ProviderFactory(Protocol):
    """Creates providers that share one registry."""

    can_expire: bool
    """True if the registration of a crashed member expires automatically."""

    def create(self) -> ClusterProvider: ...

    async def evict(self, cluster: str, member_id: str) -> None:
        """Delete a member's registration without notifying the member."""


@runtime_checkable
class LossyFactory(ProviderFactory, Protocol):
    """A factory whose registry can simulate data loss. The data loss tests are skipped for other factories."""

    async def save(self, cluster: str) -> Any:
        """Return a snapshot of the cluster's data, or None if the registry cannot restore snapshots."""

    async def restore(self, cluster: str, picture: Any) -> None:
        """Roll the cluster's data back to the snapshot `picture`. None deletes all of it."""


LEASE = LeaseConfig(ttl_s=4.0, renew_interval_s=0.85, margin_s=1.1, gap_s=1.0, quarantine_s=4.0, storage_timeout_s=0.8)
"""A lease that expires quickly, with timeouts that tolerate a busy machine."""


class RecordingServices:
    """Fake `ClusterServices` that record what a provider reports."""

    def __init__(self, cluster: str, member: Member, *, is_client: bool = False) -> None:
        self.cluster_name = cluster
        self.member = member
        self.is_client = is_client
        self.config = ClusterConfig(lease=LEASE)
        self.clock: Clock = SystemClock()
        self.random = random.Random(0)
        self.topology = Topology()
        self.reports: list[tuple[Member, ...]] = []
        self.losses: list[str] = []
        self.view = NO_VIEW
        self.orders_views = True
        self.uses_views = False
        self.registration: Fence | None = None
        self.blocked: frozenset[str] = frozenset()
        self.is_reached = True
        """True if the other members can reach this one."""
        self._block_callbacks: list[Callable[[str], None]] = []
        self._view_callbacks: list[Callable[[View], None]] = []

    def members_seen(self, members: Sequence[Member], view: int = 0) -> None:
        self.reports.append(tuple(members))
        self.topology = Topology(members)
        if view > self.view.number:
            self.view = View(view, self.topology)
            for installed in self._view_callbacks:
                installed(self.view)

    def registered_until(self, boottime: float) -> None:
        if self.registration is None:
            self.registration = Fence(self.clock.boottime)
        self.registration.extend(boottime)

    def on_view(self, installed: Callable[[View], None]) -> None:
        self._view_callbacks.append(installed)

    def on_block(self, blocked: Callable[[str], None]) -> None:
        self._block_callbacks.append(blocked)

    def block(self, member_id: str) -> None:
        """Add a member to this member's block list."""
        self.blocked |= {member_id}
        for blocked in self._block_callbacks:
            blocked(member_id)

    async def is_reached_by(self, members: Sequence[Member]) -> bool:
        return self.is_reached

    def expect_members(self, within_s: float) -> None:
        """Do nothing: all members have the same settings."""

    def refresh_view(self) -> None:
        raise NotImplementedError

    def serve(self, name: str, answer: Answer) -> None:
        raise NotImplementedError

    async def ask(self, member: Member, name: str, message: object, timeout_s: float | timedelta) -> Any:
        raise NotImplementedError

    def say(self, key: str, value: object) -> None:
        raise NotImplementedError

    def said(self, key: str) -> Sequence[object]:
        raise NotImplementedError

    def notify(self, what: str, text: str) -> None:
        """Discard the operator event."""

    def lost(self, reason: str) -> None:
        self.losses.append(reason)

    @property
    def seen(self) -> list[str]:
        """Node names (member IDs up to the dot) in the last reported membership list."""
        return sorted(member.id.partition(".")[0] for member in self.topology.members)

    def choose_member(self, kind: str, identity: str, avoid: frozenset[str] = frozenset()) -> Member | None:
        raise NotImplementedError

    def activations(self) -> Iterable[Activation]:
        return ()

    def find_activation(self, identity: ClusterIdentity) -> Activation | None:
        return None

    def is_activating(self, identity: ClusterIdentity) -> bool:
        return False

    def passivate(self, activation: Activation) -> None:
        raise NotImplementedError

    def drop(self, activation: Activation, reason: str) -> None:
        raise NotImplementedError

    def reject_requests(self, fence: Fence, rejection: Callable[[], DbgrainsError]) -> None:
        raise NotImplementedError


@dataclass(slots=True)
class ProviderScene:
    """The cluster name and the running providers of one test."""

    factory: ProviderFactory
    cluster: str = field(default_factory=lambda: f"c{uuid.uuid4().hex[:12]}")
    running: dict[int, tuple[ClusterProvider, RecordingServices]] = field(default_factory=dict)
    ports: int = 7000

    def services(
        self,
        name: str,
        *,
        kinds: Iterable[str] = ("k",),
        labels: dict[str, str] | None = None,
        address: str = "",
        is_client: bool = False,
    ) -> RecordingServices:
        self.ports += 1
        id = f"{name}.{ulid(0, random.getrandbits(80))}"
        address = address or (f"client:{id}" if is_client else f"127.0.0.1:{self.ports}")
        member = Member(id, address, frozenset(kinds), labels or {})
        return RecordingServices(self.cluster, member, is_client=is_client)

    async def start(self, services: RecordingServices, provider: ClusterProvider | None = None) -> ClusterProvider:
        provider = provider if provider is not None else self.factory.create()
        await provider.start(services)
        self.running[id(provider)] = (provider, services)
        return provider

    async def join(self, name: str, **settings: object) -> RecordingServices:
        """Start a member or client called `name`, and return its services."""
        services = self.services(name, **settings)  # type: ignore[arg-type]
        await self.start(services)
        return services

    async def leave(self, services: RecordingServices, *, graceful: bool = True) -> None:
        [provider] = [provider for provider, member in self.running.values() if member is services]
        del self.running[id(provider)]
        await provider.stop(graceful=graceful)

    async def close(self) -> None:
        for provider, _ in self.running.values():
            await provider.stop(graceful=False)


async def snapshot_of(scene: ProviderScene, left: str) -> Any:
    """Return the data that survives a simulated loss: None or a snapshot. Skips the test if that is unsupported."""
    if not isinstance(scene.factory, LossyFactory):
        pytest.skip("this registry can't lose data here")
    if left == "nothing":
        return None
    picture = await scene.factory.save(scene.cluster)
    if picture is None:
        pytest.skip("this registry can't go back to older data")
    return picture


async def restore(scene: ProviderScene, picture: object) -> None:
    """Roll the registry back to a snapshot from `snapshot_of`."""
    assert isinstance(scene.factory, LossyFactory)
    await scene.factory.restore(scene.cluster, picture)


@pytest.mark.asyncio  # works with any `asyncio_mode`
class ClusterProviderConformance:
    """The tests that every cluster provider must pass."""

    @pytest_asyncio.fixture
    async def scene(self, provider_factory: ProviderFactory) -> AsyncIterator[ProviderScene]:
        scene = ProviderScene(provider_factory)
        yield scene
        await scene.close()

    async def test_a_member_sees_itself_as_soon_as_it_has_started(self, scene: ProviderScene) -> None:
        a = await scene.join("a")

        assert a.seen == ["a"]

    async def test_members_see_each_other_with_all_that_they_say_of_themselves(self, scene: ProviderScene) -> None:
        a = await scene.join("a")
        b = await scene.join("b", kinds=("cart", "user/\u00fc"), labels={"zone": "x|y"})

        await until(lambda: a.seen == ["a", "b"])

        assert b.seen == ["a", "b"]
        seen = a.topology.get(b.member.id)
        assert seen == b.member
        assert seen is not None
        assert dict(seen.labels) == {"zone": "x|y"}

    async def test_twenty_members_all_see_the_same_members(self, scene: ProviderScene) -> None:
        everybody = await asyncio.gather(*(scene.join(f"m{n:02}") for n in range(20)))

        await until(lambda: all(len(member.topology) == 20 for member in everybody))

        assert len({member.topology.hash for member in everybody}) == 1

    async def test_who_leaves_is_gone_for_the_others_at_once(self, scene: ProviderScene) -> None:
        a, b = await scene.join("a"), await scene.join("b")
        await until(lambda: a.seen == ["a", "b"])

        await scene.leave(b)

        await until(lambda: a.seen == ["a"], timeout=a.config.lease.ttl_s * 0.9)
        assert a.losses == []

    async def test_who_ends_without_a_word_is_gone_after_its_lease(self, scene: ProviderScene) -> None:
        if not scene.factory.can_expire:
            pytest.skip("registrations do not expire here")
        a, b = await scene.join("a"), await scene.join("b")
        await until(lambda: a.seen == ["a", "b"])

        await scene.leave(b, graceful=False)

        assert a.seen == ["a", "b"]
        await until(lambda: a.seen == ["a"])

    async def test_a_client_sees_the_members_and_is_not_one(self, scene: ProviderScene) -> None:
        a = await scene.join("a")
        client = await scene.join("client", is_client=True)
        assert client.seen == ["a"]

        b = await scene.join("b")
        await until(lambda: client.seen == ["a", "b"])
        await scene.leave(b)
        await until(lambda: client.seen == ["a"])

        assert a.seen in (["a"], ["a", "b"])

    async def test_a_client_may_come_first(self, scene: ProviderScene) -> None:
        client = await scene.join("client", is_client=True)
        assert client.reports[-1] == ()

        await scene.join("a")

        await until(lambda: client.seen == ["a"])

    async def test_clusters_of_other_names_do_not_meet(
        self, scene: ProviderScene, provider_factory: ProviderFactory
    ) -> None:
        other = ProviderScene(provider_factory)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(other.close)
            here, there = await scene.join("here"), await other.join("there")
            later = await scene.join("later")

            await until(lambda: here.seen == ["here", "later"])

            assert later.seen == ["here", "later"]
            assert there.seen == ["there"]

    async def test_a_member_whose_registration_was_removed_is_told(self, scene: ProviderScene) -> None:
        a, b = await scene.join("a"), await scene.join("b")
        await until(lambda: b.seen == ["a", "b"])

        await scene.factory.evict(scene.cluster, a.member.id)

        await until(lambda: bool(a.losses))
        await until(lambda: b.seen == ["b"])
        assert b.losses == []

    @pytest.mark.parametrize("left", ["nothing", "an older picture"])
    async def test_a_registry_that_has_lost_data_throws_nobody_out(self, scene: ProviderScene, left: str) -> None:
        a, b = await scene.join("a"), await scene.join("b")
        await until(lambda: a.seen == b.seen == ["a", "b"])
        picture = await snapshot_of(scene, left)
        c = await scene.join("c")
        await until(lambda: a.seen == b.seen == c.seen == ["a", "b", "c"])

        await restore(scene, picture)

        client = await scene.join("client", is_client=True)
        await until(lambda: client.seen == ["a", "b", "c"])  # all have re-registered
        later = await scene.join("later")
        await until(lambda: all(member.seen == ["a", "b", "c", "later"] for member in (a, b, c, later)))
        assert a.losses == b.losses == c.losses == []

    async def test_a_lost_member_comes_back_under_another_id(self, scene: ProviderScene) -> None:
        a, b = scene.services("a"), await scene.join("b")
        provider = await scene.start(a)
        await scene.factory.evict(scene.cluster, a.member.id)
        await until(lambda: bool(a.losses))
        await provider.stop(graceful=False)

        again = scene.services("again", address=a.member.address)
        await scene.start(again, provider)

        await until(lambda: b.seen == ["again", "b"])
        assert again.losses == []

    async def test_a_process_that_restarts_on_its_port_replaces_itself(self, scene: ProviderScene) -> None:
        a, b = await scene.join("a"), await scene.join("b")
        await until(lambda: b.seen == ["a", "b"])
        await scene.leave(a, graceful=False)
        lease = b.config.lease
        expires = b.clock.now() + lease.ttl_s - lease.renew_interval_s  # at the earliest

        await scene.join("again", address=a.member.address)

        await until(lambda: "again" in b.seen)
        if scene.factory.can_expire:
            await until(lambda: b.seen == ["again", "b"], timeout=expires - b.clock.now())

    async def test_stopping_twice_is_stopping_once(self, scene: ProviderScene) -> None:
        services = scene.services("a")
        provider = await scene.start(services)

        await provider.stop(graceful=True)
        await provider.stop(graceful=True)

        assert services.losses == []
