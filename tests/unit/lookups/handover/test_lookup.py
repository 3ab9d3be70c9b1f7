"""Lookups without a database in whole clusters: join checks, rebalancing and unordered providers."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain
from dbgrains.backends.memory.membership import InMemoryAgent, InMemoryProvider
from dbgrains.config import ClusterConfig
from dbgrains.errors import AlreadyStartedError, ClusterNotRunningError, ConfigError, HandshakeError
from dbgrains.interfaces.plugins import ClusterServices, IdentityLookup
from dbgrains.lookups.consistent_hash import ConsistentHashIdentityLookup
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.model.identity import ClusterIdentity
from dbgrains.testing.cluster_fixture import ClusterFixture, MemorySite, Parts, cluster_of
from dbgrains.testing.conformance.lookup_grains import MESSAGES, Add, Nap, Where, Witness, grain_kind
from dbgrains.testing.waiting import until
from tests.support.partition import directory_entries

LOOKUPS = [PartitionIdentityLookup, ConsistentHashIdentityLookup]

ANSWERED_WITHIN_S = 30.0

BUDGET_S = 0.8
"""Time for a member to leave."""


class PlainProvider:
    """A provider that cannot put its lists in order: the one in memory, without what it promises beyond a list."""

    def __init__(self, agent: InMemoryAgent) -> None:
        self._provider = InMemoryProvider(agent)

    async def start(self, services: ClusterServices) -> None:
        await self._provider.start(services)

    async def stop(self, *, graceful: bool) -> None:
        await self._provider.stop(graceful=graceful)


class PlainSite(MemorySite):
    def parts(self) -> Parts:
        parts = super().parts()
        parts.provider = PlainProvider(self.agent)
        return parts


async def joined(site: MemorySite, lookup: IdentityLookup) -> Cluster:
    parts = site.parts()
    cluster = Cluster(
        name="test", provider=parts.provider, lookup=lookup, transport=parts.transport, config=ClusterConfig.for_tests()
    )
    await cluster.start_member()
    return cluster


# --- joining ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("first", "second", "names"),
    [
        (PartitionIdentityLookup, ConsistentHashIdentityLookup, "lookup=partition .*lookup=consistent-hash "),
        (lambda: PartitionIdentityLookup(), lambda: PartitionIdentityLookup(slots=1024), "/32768.*/1024"),
        (lambda: ConsistentHashIdentityLookup(), lambda: ConsistentHashIdentityLookup(slots=512), "/32768.*/512"),
    ],
    ids=["other lookups", "other hash of partitions", "other hash"],
)
async def test_lookup_or_hash_mismatch_is_rejected(
    first: Callable[[], IdentityLookup], second: Callable[[], IdentityLookup], names: str
):
    site = MemorySite()
    member = await joined(site, first())

    with pytest.raises(HandshakeError, match=f"settings: .*{names}"):
        await joined(site, second())

    await member.shutdown()


@pytest.mark.parametrize("make", LOOKUPS)
@pytest.mark.parametrize("slots", [0, -1, 2.5, "many", True, 255])
def test_invalid_slot_count_is_rejected(make: type, slots: object):
    with pytest.raises(ConfigError, match="slots: got"):
        make(slots=slots)


def test_unknown_transfer_mode_is_rejected():
    with pytest.raises(ConfigError, match="transfer: got 'shove'; expected 'push' or 'pull'"):
        PartitionIdentityLookup(transfer="shove")  # type: ignore[arg-type]


@pytest.mark.parametrize("make", LOOKUPS)
async def test_lookup_serves_one_running_cluster(make: type):
    lookup, name = make(), ClusterIdentity("user", "1")
    for question in (lookup.locate(name, frozenset()), lookup.admit(name), lookup.find(name)):
        with pytest.raises(ClusterNotRunningError, match="not started"):
            await question

    site = MemorySite()
    member = await joined(site, lookup)
    with pytest.raises(AlreadyStartedError):
        await joined(site, lookup)
    await member.shutdown()


@pytest.mark.parametrize("make", LOOKUPS)
async def test_single_process_needs_no_provider(make: type):
    witness = Witness()
    async with Cluster(name="alone", lookup=make(), kinds=[grain_kind("user", witness)]) as cluster:
        assert [await cluster.request("1", "user", Add()) for _ in range(3)] == [1, 2, 3]


class Busy(Grain):
    """A grain that blocks the event loop when its turn is cancelled, and then works on."""

    began = False

    async def work(self) -> None:
        type(self).began = True
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            time.sleep(BUDGET_S)  # noqa: ASYNC251  this is the fault
            await asyncio.sleep(60)


class WatchfulProvider(InMemoryProvider):
    """Notes which grains may still act when the member leaves the list."""

    acting: list[bool] | None = None

    async def start(self, services: ClusterServices) -> None:
        self.node = services
        await super().start(services)

    async def stop(self, *, graceful: bool) -> None:
        self.acting = [cell.may_act for cell in self.node.activator.cells()]
        await super().stop(graceful=graceful)


@pytest.mark.slow
async def test_grains_outlasting_leave_are_fenced():
    site = MemorySite()
    provider = WatchfulProvider(site.agent)
    cluster = Cluster(
        name="test", provider=provider, lookup=PartitionIdentityLookup(), transport=site.parts().transport,
        kinds=[Busy], config=replace(ClusterConfig.for_tests(), shutdown_timeout_s=BUDGET_S),
    )  # fmt: skip
    await cluster.start_member()
    call = asyncio.create_task(cluster.grain(Busy, "1").work())
    await until(lambda: Busy.began)

    await cluster.shutdown()
    await asyncio.gather(call, return_exceptions=True)

    assert provider.acting == [False]


# --- migration ----------------------------------------------------------------------------------------------


async def filled(cluster: ClusterFixture, count: int) -> dict[str, str]:
    """Activate grains, and return the member ID for each identity."""
    names = [str(number) for number in range(count)]
    homes: dict[str, str] = {}
    # In batches: if all calls started together, they would share one deadline, however busy the machine is.
    for start in range(0, count, 200):
        some = names[start : start + 200]
        answers = await asyncio.gather(
            *(cluster.client.request(name, "user", Where(), timeout=ANSWERED_WITHIN_S) for name in some)
        )
        homes.update(zip(some, answers, strict=True))
    return homes


@pytest.mark.slow
@pytest.mark.parametrize("make", LOOKUPS)
async def test_join_moves_at_most_joiners_partition(make: type):
    witness = Witness()
    async with cluster_of(
        3, kinds=[grain_kind("user", witness)], messages=MESSAGES, client=True, site=MemorySite(lookup=make)
    ) as cluster:
        before = await filled(cluster, 400)

        newcomer = await cluster.add_member()
        await cluster.agreed()
        after = await filled(cluster, 400)

        moved = {name for name in before if before[name] != after[name]}
        if make is PartitionIdentityLookup:
            assert moved == set()
        else:
            assert moved
            assert {after[name] for name in moved} == {newcomer.member_id}
            assert len(moved) <= 1.5 * 400 / 4
    assert witness.doubles == []


@pytest.mark.gate
async def test_moved_grain_finishes_turn_and_forwards_queue():
    witness = Witness()
    async with cluster_of(
        1, kinds=[grain_kind("user", witness)], messages=MESSAGES, client=True,
        site=MemorySite(lookup=ConsistentHashIdentityLookup),
    ) as cluster:  # fmt: skip
        names = [str(number) for number in range(40)]
        naps = [asyncio.create_task(cluster.client.request(name, "user", Nap(0.3))) for name in names]
        await until(lambda: len(witness.started) == 40)
        waiting = [asyncio.create_task(cluster.client.request(name, "user", Where())) for name in names]

        newcomer = await cluster.add_member()

        assert await asyncio.gather(*naps) == ["rested"] * 40
        homes = await asyncio.gather(*waiting)
        assert newcomer.member_id in homes
        assert all(witness.starts_of("user", name) <= 2 for name in names)
    assert witness.doubles == []


@pytest.mark.slow
async def test_partition_transfers_only_delta():
    async with cluster_of(
        3, kinds=[grain_kind("user", Witness())], messages=MESSAGES, client=True,
        site=MemorySite(lookup=PartitionIdentityLookup),
    ) as cluster:  # fmt: skip
        await filled(cluster, 3_000)

        def told() -> int:
            return sum(member.lookup.told_bytes for member in cluster.members)  # type: ignore[attr-defined]

        before = told()
        await cluster.add_member()
        await cluster.agreed()
        await filled(cluster, 10)
        newcomer: PartitionIdentityLookup = cluster.members[-1].lookup  # type: ignore[assignment]
        await until(lambda: len(directory_entries(newcomer)) > 500, ANSWERED_WITHIN_S)

        moved = len(directory_entries(newcomer))
        assert moved < 1_000
        assert told() - before < 40 * moved


# --- unordered providers ------------------------------------------------------------------------------------


@pytest.mark.gate
@pytest.mark.parametrize("make", LOOKUPS)
async def test_unordered_provider_warns_but_works(make: type):
    witness = Witness()
    with capture_logs() as logs:
        async with cluster_of(
            2, kinds=[grain_kind("user", witness)], messages=MESSAGES, client=True, site=PlainSite(lookup=make)
        ) as cluster:
            await filled(cluster, 100)
            await cluster.leave(cluster.members[0])
            await cluster.add_member()
            await cluster.agreed()
            await filled(cluster, 100)

    warned = [log for log in logs if "cannot order its lists" in log["event"]]
    assert len(warned) == 3
    assert warned[0]["log_level"] == "warning"
    assert witness.doubles == []
