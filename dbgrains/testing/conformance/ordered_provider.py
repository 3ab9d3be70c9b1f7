"""Conformance suite for providers with numbered views. Run it in addition to the `cluster_provider` suite.

    class TestMyProvider(OrderedProviderConformance):
        @pytest.fixture
        async def provider_factory(self): ...   # yields a ProviderFactory for one registry

Lookups without a database rely on three guarantees. A view number identifies one membership list, later views have
larger numbers, and a member's registration has expired before a view omits it.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Final

import pytest
import pytest_asyncio

from dbgrains.interfaces.plugins import OrderedProvider
from dbgrains.model.identity import ulid
from dbgrains.model.topology import Member, View
from dbgrains.testing.conformance.cluster_provider import (
    ProviderFactory,
    ProviderScene,
    RecordingServices,
    restore,
    snapshot_of,
)
from dbgrains.testing.waiting import until

CLOCKS_DIFFER_S: Final = 600.0
"""Maximum skew between the test's clock and the clock that numbers the views."""


async def voters(scene: ProviderScene, names: str) -> list[RecordingServices]:
    """Start members that use views, oldest first, and wait until they all see each other."""
    members = []
    for age, name in enumerate(names):
        services = scene.services(name)
        services.member = replace(services.member, id=f"{name}.{ulid(1_000_000 + age, 0)}")
        services.uses_views = True
        await scene.start(services)
        members.append(services)
    await until(lambda: all(ids(member) == set(names) for member in members))
    return members


async def withdraw(scene: ProviderScene, services: RecordingServices) -> None:
    """Announce that a member hosts no kinds any more. It stays in the view, to stop its grains, until it leaves."""
    [provider] = [provider for provider, member in scene.running.values() if member is services]
    assert isinstance(provider, OrderedProvider)
    services.member = replace(services.member, kinds=frozenset())
    await provider.withdraw()


def ids(services: RecordingServices) -> set[str]:
    """Return the node names in the latest view."""
    return {member.id.partition(".")[0] for member in services.view.topology.members}


@pytest.mark.asyncio  # works with any `asyncio_mode`
class OrderedProviderConformance:
    """The tests that every ordered provider must pass. A new view may take up to one lease TTL to get its number."""

    @pytest_asyncio.fixture
    async def scene(self, provider_factory: ProviderFactory) -> AsyncIterator[ProviderScene]:
        scene = ProviderScene(provider_factory)
        yield scene
        await scene.close()

    async def test_it_says_that_it_orders_its_lists(self, provider_factory: ProviderFactory) -> None:
        assert isinstance(provider_factory.create(), OrderedProvider)

    async def test_members_see_the_same_list_under_the_same_number(self, scene: ProviderScene) -> None:
        a, b, c = [await scene.join(name) for name in "abc"]

        await until(lambda: all(ids(member) == {"a", "b", "c"} for member in (a, b, c)))

        assert len({member.view.tag for member in (a, b, c)}) == 1
        assert a.view.is_ordered

    async def test_every_change_has_a_larger_number(self, scene: ProviderScene) -> None:
        a, b = await scene.join("a"), await scene.join("b")
        await until(lambda: ids(a) == {"a", "b"})
        numbers = [a.view.number]

        c = await scene.join("c")
        await until(lambda: ids(a) == {"a", "b", "c"})
        numbers.append(a.view.number)
        await scene.leave(c)
        await until(lambda: ids(a) == {"a", "b"})
        numbers.append(a.view.number)

        assert numbers == sorted(set(numbers))
        await until(lambda: b.view.tag == a.view.tag)

    async def test_numbers_are_times_so_that_tokens_of_one_list_never_reach_the_next(
        self, scene: ProviderScene
    ) -> None:
        before_ms = (time.time() - CLOCKS_DIFFER_S) * 1000

        a = await scene.join("a")

        await until(lambda: ids(a) == {"a"})
        assert before_ms < a.view.number < before_ms + 2 * CLOCKS_DIFFER_S * 1000

    async def test_who_withdraws_stays_and_hosts_nothing(self, scene: ProviderScene) -> None:
        a, b = await scene.join("a"), scene.services("b")
        provider = await scene.start(b)
        assert isinstance(provider, OrderedProvider)
        await until(lambda: ids(a) == {"a", "b"})
        before = a.view

        b.member = replace(b.member, kinds=frozenset())
        await provider.withdraw()

        await until(lambda: a.view.number > before.number)
        assert ids(a) == {"a", "b"}
        assert {m.id for m in a.view.topology.hosting("k")} == {a.member.id}

    async def test_who_is_told_of_a_newer_list_finds_it_soon(self, scene: ProviderScene) -> None:
        services = scene.services("a")
        provider = await scene.start(services)
        assert isinstance(provider, OrderedProvider)
        await until(lambda: ids(services) == {"a"})
        b = await scene.join("b")
        await until(lambda: ids(b) == {"a", "b"})

        provider.refresh()

        await until(lambda: services.view.tag == b.view.tag)

    async def test_a_member_knows_how_long_nobody_leaves_it_out(self, scene: ProviderScene) -> None:
        """A member may run grains while its `registration.is_open`. That must end before the others unlist it."""
        if not scene.factory.can_expire:
            pytest.skip("registrations do not expire here")
        a, b = await scene.join("a"), await scene.join("b")
        await until(lambda: ids(a) == {"a", "b"})
        await scene.leave(b, graceful=False)

        await until(lambda: ids(a) == {"a"})

        assert b.registration is not None
        assert not b.registration.is_open
        assert a.registration is not None
        assert a.registration.is_open

    @pytest.mark.parametrize("withdraws", [False, True], ids=["a host", "one that ends its grains"])
    async def test_a_member_whose_registration_was_deleted_can_act_no_more_before_a_list_leaves_it_out(
        self, scene: ProviderScene, withdraws: bool
    ) -> None:
        a, b = await voters(scene, "ab")
        if withdraws:
            await withdraw(scene, b)
        await scene.leave(b, graceful=False)  # like a member partitioned from the registry

        await scene.factory.evict(scene.cluster, b.member.id)

        await until(lambda: ids(a) == {"a"})
        assert b.registration is None or not b.registration.is_open
        assert a.losses == []

    async def test_a_new_member_does_not_leave_out_the_only_one_whose_registration_was_deleted_while_it_may_act(
        self, scene: ProviderScene
    ) -> None:
        [a] = await voters(scene, "a")
        await scene.leave(a, graceful=False)
        await scene.factory.evict(scene.cluster, a.member.id)

        await voters(scene, "b")

        assert a.registration is None or not a.registration.is_open

    @pytest.mark.parametrize("withdraws", [True, False], ids=["a member", "a process that was refused"])
    async def test_who_leaves_is_not_waited_for(self, scene: ProviderScene, withdraws: bool) -> None:
        [a] = await voters(scene, "a")
        b = await scene.join("b")
        await until(lambda: ids(a) == {"a", "b"})
        if withdraws:
            await withdraw(scene, b)

        await scene.leave(b)

        await until(lambda: ids(a) == {"a"})
        # A registration is open until it expires. If b's is still open, the view dropped b without waiting for that.
        assert b.registration is None or b.registration.is_open, "it was kept until its registration had run out"

    async def test_an_idle_cluster_keeps_its_number(self, scene: ProviderScene) -> None:
        a, b = await scene.join("a"), await scene.join("b")
        await until(lambda: ids(a) == ids(b) == {"a", "b"})
        before = a.view.tag

        await asyncio.sleep(3 * a.config.lease.renew_interval_s)

        assert a.view.tag == b.view.tag == before

    @pytest.mark.parametrize("left", ["nothing", "an older picture"])
    async def test_after_a_loss_no_numbered_list_leaves_out_a_member_that_may_act(
        self, scene: ProviderScene, left: str
    ) -> None:
        """Data loss in the registry must not unlist a live member, even briefly. `left` is the data that survives."""
        a, b = await voters(scene, "ab")
        snapshot_without_c = await snapshot_of(scene, left)
        c = await scene.join("c")
        await until(lambda: ids(a) == ids(b) == ids(c) == {"a", "b", "c"})
        before = a.view
        views: list[View] = []
        for member in (a, b, c):
            member.on_view(views.append)
            member.reports.clear()

        await restore(scene, snapshot_without_c)

        await until(lambda: a.view.number > before.number and a.view.tag == b.view.tag == c.view.tag)
        assert a.losses == b.losses == c.losses == []
        assert {len(view.topology) for view in views} == {3}
        assert {len(members) for observer in (a, b, c) for members in observer.reports} == {3}

    async def test_whom_the_majority_blocks_can_act_no_more_before_a_list_leaves_it_out(
        self, scene: ProviderScene
    ) -> None:
        a, b, c = await voters(scene, "abc")

        a.block(c.member.id)
        b.block(c.member.id)

        await until(lambda: bool(c.losses))
        await until(lambda: ids(a) == {"a", "b"})
        assert c.registration is None or not c.registration.is_open
        assert a.losses == b.losses == []

    async def test_one_member_alone_throws_nobody_out(self, scene: ProviderScene) -> None:
        a, b, c = await voters(scene, "abc")

        a.block(b.member.id)
        a.block(c.member.id)
        b.block(c.member.id)

        await until(lambda: bool(c.losses))  # two of three votes
        await asyncio.sleep(2 * a.config.lease.renew_interval_s)
        assert a.losses == b.losses == []

    async def test_of_two_members_that_give_each_other_up_the_older_one_stays(self, scene: ProviderScene) -> None:
        a, b = await voters(scene, "ab")

        b.block(a.member.id)
        a.block(b.member.id)

        await until(lambda: bool(b.losses))
        await until(lambda: ids(a) == {"a"})
        assert a.losses == []

    async def test_a_process_that_was_lost_does_not_wait_for_members_that_have_ended(
        self, scene: ProviderScene, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """A joining process waits until members can reach it. A crashed member must not make it wait forever."""
        if not scene.factory.can_expire:
            pytest.skip("registrations do not expire here")
        [a] = await voters(scene, "a")
        await scene.leave(a, graceful=False)
        joining = scene.services("lost")
        joining.uses_views = True

        async def is_reached_once_no_member_is_listed(members: Sequence[Member]) -> bool:
            return not members

        monkeypatch.setattr(joining, "is_reached_by", is_reached_once_no_member_is_listed)

        async with asyncio.timeout(2 * joining.config.lease.ttl_s):
            await scene.start(joining)

    async def test_a_process_that_nobody_reaches_is_not_listed_until_it_is_reached(self, scene: ProviderScene) -> None:
        [a] = await voters(scene, "a")
        lost = scene.services("lost")
        lost.uses_views, lost.is_reached = True, False

        joining = asyncio.create_task(scene.start(lost))
        await asyncio.sleep(2 * a.config.lease.renew_interval_s)

        assert ids(a) == {"a"}
        lost.is_reached = True
        await joining
        await until(lambda: ids(a) == {"a", "lost"})
