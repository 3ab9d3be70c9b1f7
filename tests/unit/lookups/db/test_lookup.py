"""Starting and stopping the database lookup: validation and cleanup. Clients need no database."""

import asyncio

import pytest

from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.errors import (
    AlreadyStartedError,
    ClusterNotRunningError,
    ClusterStateError,
    HandshakeError,
    StorageConfigError,
    StorageUnavailableError,
)
from dbgrains.interfaces.plugins import Granted, Later
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.model.topology import Member
from dbgrains.testing import virtual_clock
from tests.simulation.support.lookup_database import LEASE, DbLookupCluster, DbMember
from tests.simulation.support.lookup_members import CLUSTER, identity


def test_start_joins_every_shard():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        member = await cluster.member("one", shards=7)

        assert all(member.id in cluster.database.shard(CLUSTER, shard).leases for shard in range(7))
        await member.stop()
        assert all(not cluster.database.shard(CLUSTER, shard).leases for shard in range(7))

    virtual_clock.run(scenario())


def test_quarantine_delays_admit_but_not_start():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        member = await cluster.member("one")

        assert cluster.now < 1
        later = await member.lookup.admit(identity("x"))
        assert isinstance(later, Later)
        await asyncio.sleep(LEASE.quarantine_s + 0.1)
        assert isinstance(await member.lookup.admit(identity("x")), Granted)

    virtual_clock.run(scenario())


def test_join_retries_for_one_ttl():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        member = DbMember(cluster, "one")
        member.wire.losing.add("join")
        asyncio.get_running_loop().call_later(2, member.wire.losing.clear)

        await member.start()

        assert isinstance(await member.lookup.admit(identity("x")), Later)

    virtual_clock.run(scenario())


def test_unresponsive_storage_fails_start_cleanly():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        member = DbMember(cluster, "one", shards=3)
        member.wire.losing.add("join")

        with pytest.raises(StorageUnavailableError):
            await member.start()

        assert cluster.now < LEASE.ttl_s + 3
        await asyncio.sleep(0.1)
        assert asyncio.all_tasks() == {asyncio.current_task()}
        with pytest.raises(ClusterNotRunningError):
            await member.lookup.admit(identity("x"))

    virtual_clock.run(scenario())


def test_duplicate_member_id_is_rejected():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        await cluster.member("one")
        twin = DbMember(cluster, "one")

        with pytest.raises(HandshakeError, match="DUP"):
            await twin.start()

    virtual_clock.run(scenario())


def test_duplicate_member_leaves_records_intact():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        first = await cluster.member("one")
        await cluster.opened()
        assert await first.call("x") == "ok"
        recorded = cluster.record("x")

        with pytest.raises(HandshakeError, match="DUP"):
            await DbMember(cluster, "one").start()

        assert cluster.record("x") == recorded is not None

    virtual_clock.run(scenario())


def test_shard_count_mismatch_is_rejected():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        await cluster.member("one", shards=2)

        with pytest.raises(StorageConfigError, match="shards"):
            await cluster.member("two", shards=4)

    virtual_clock.run(scenario())


def test_cancelled_start_releases_leases():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        member = DbMember(cluster, "one")
        member.wire.deaf_to.add("join")
        starting = asyncio.create_task(member.start())
        await cluster.until(lambda: cluster.database.shard(CLUSTER, 0).leases, 1)
        starting.cancel()
        await asyncio.wait({starting})

        assert starting.cancelled()
        assert not cluster.database.shard(CLUSTER, 0).leases
        assert asyncio.all_tasks() == {asyncio.current_task()}

    virtual_clock.run(scenario())


def test_second_start_is_rejected():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        member = await cluster.member("one")

        with pytest.raises(AlreadyStartedError):
            await member.start()

    virtual_clock.run(scenario())


def test_stop_is_idempotent_and_leaks_no_task():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        member = await cluster.member("one")
        await cluster.opened()
        assert await member.call("x") == "ok"

        await member.stop()
        await member.lookup.stop()

        assert asyncio.all_tasks() == {asyncio.current_task()}

    virtual_clock.run(scenario())


def test_cancelled_stop_completes():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        member = await cluster.member("one")
        stopping = asyncio.create_task(member.lookup.stop())
        await asyncio.sleep(0)
        stopping.cancel()
        await asyncio.wait({stopping})
        await cluster.until(lambda: not cluster.database.shard(CLUSTER, 0).leases, 2)

        await member.start()
        assert member.id in cluster.database.shard(CLUSTER, 0).leases

    virtual_clock.run(scenario())


def test_stop_during_outage_takes_about_one_ttl():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        member = await cluster.member("one")
        await cluster.opened()
        await asyncio.gather(*(member.call(f"x{n}") for n in range(200)))
        member.wire.cut = True
        for grain in list(member.active.values()):
            member.active.pop(grain.name)
            asyncio.ensure_future(member.lookup.release(identity(grain.name), grain.token)).add_done_callback(id)
        began = cluster.now

        await member.lookup.stop()

        assert cluster.now - began <= LEASE.ttl_s + 3 * LEASE.storage_timeout_s
        assert asyncio.all_tasks() == {asyncio.current_task()}

    virtual_clock.run(scenario())


def test_leave_rejects_and_releases_in_flight_claims():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        member = await cluster.member("one")
        await cluster.opened()
        asking = asyncio.create_task(member.lookup.admit(identity("x")))
        await asyncio.sleep(0)

        await member.lookup.stop()

        with pytest.raises((StorageUnavailableError, ClusterNotRunningError)):
            await asking
        assert cluster.record("x") is None

    virtual_clock.run(scenario())


def test_client_needs_no_database():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        database = cluster.database
        database.failure = RuntimeError("nobody may ask")
        client = DbMember(cluster, "client")
        client.is_client = True
        client.member = Member("client.1", "client:client.1")
        lookup = DbIdentityLookup(MemoryIdentityStorage(database))

        await lookup.start(client)  # type: ignore[arg-type]

        assert await lookup.locate(identity("x"), frozenset()) is client.member
        with pytest.raises(ClusterStateError, match="ask a member"):
            await lookup.admit(identity("x"))
        with pytest.raises(ClusterStateError, match="ask a member"):
            await lookup.find(identity("x"))
        await lookup.stop()

    virtual_clock.run(scenario())


def test_start_does_not_change_settings():
    async def scenario() -> None:
        cluster = DbLookupCluster()
        member = DbMember(cluster, "one")
        before = member.lookup.settings

        await member.start()

        assert before == member.lookup.settings == "lookup=db"

    virtual_clock.run(scenario())


async def test_unstarted_lookup_locates_nothing():
    with pytest.raises(ClusterNotRunningError, match="is not started; start the cluster"):
        await DbIdentityLookup(MemoryIdentityStorage()).locate(identity("x"), frozenset())
