"""One scenario for each safeguard of the lease protocol, which would fail without that safeguard."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from structlog.testing import capture_logs

from dbgrains.actor.fence import Fence
from dbgrains.errors import StorageUnavailableError
from dbgrains.interfaces.plugins import Later
from dbgrains.lookups.db.audit import AUDIT_PERIOD_S
from dbgrains.lookups.db.lease import Era
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.lookups.db.shard import Shard
from dbgrains.testing import virtual_clock
from tests.simulation.support.lookup_database import LEASE, DbLookupCluster, DbMember, Wire
from tests.simulation.support.lookup_members import CLUSTER, Grain, identity

Scenario = Callable[[DbLookupCluster, DbMember, DbMember], Awaitable[None]]


def run_with_two_members(scenario: Scenario, *, seed: int = 0) -> DbLookupCluster:
    """Run `scenario` with two members, the first of which hosts `x`, and check the invariants throughout."""

    async def stage() -> DbLookupCluster:
        cluster = DbLookupCluster(seed=seed)
        one = await cluster.member("one")
        two = await cluster.member("two")
        await cluster.opened()
        assert await one.call("x") == "ok"
        watch = asyncio.create_task(cluster.watch())
        await scenario(cluster, one, two)
        watch.cancel()
        return cluster

    cluster = virtual_clock.run(stage())
    assert cluster.violations == []
    return cluster


async def calls_fail_never(cluster: DbLookupCluster, member: DbMember, name: str, seconds: float) -> None:
    """Call the grain continuously, and assert that every call succeeds."""
    end = cluster.now + seconds
    while cluster.now < end:
        assert await member.call(name) == "ok", f"interrupted at {cluster.now:.3f}"
        await asyncio.sleep(0.02)


async def call_until_ok(cluster: DbLookupCluster, member: DbMember, name: str, within_s: float) -> float:
    """Call the grain until it responds, and return how long that took."""
    began = cluster.now
    while (answer := await member.call(name)) != "ok":
        assert cluster.now - began < within_s, f"still {answer!r} after {within_s:g} s"
        await asyncio.sleep(0.02)
    return cluster.now - began


# --- members


def test_takeover_after_crashed_owners_lease_expires():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        token = one.active["x"].token
        one.crash()

        took_s = await call_until_ok(cluster, two, "x", LEASE.ttl_s + 1)

        assert took_s >= LEASE.ttl_s - LEASE.renew_interval_s - 0.1
        assert two.active["x"].token > token

    run_with_two_members(scenario)


def test_wait_reason_names_crashed_predecessor():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        await two.stop()
        one.crash()
        await asyncio.sleep(2 * LEASE.gap_s)

        with capture_logs() as logs:
            successor = await cluster.member("three")
            told_at_once = successor.lookup.trouble
            later = await successor.lookup.admit(identity("new"))
            await call_until_ok(cluster, successor, "new", LEASE.quarantine_s + 1)

        assert isinstance(later, Later)
        [line] = [line for line in logs if line["event"] == "new grains have to wait"]
        for reason in (told_at_once, later.reason, line["reason"]):
            assert f"the lease of member {one.id}" in reason
            assert "storage" not in reason

    run_with_two_members(scenario)


def test_leave_releases_everything_immediately():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(30)))
        await one.stop()

        assert one.id not in cluster.database.shard(CLUSTER, 0).leases
        assert await two.call("x") == "ok"
        assert await two.call("y7") == "ok"

    run_with_two_members(scenario)


def test_leave_removes_orphans_before_lease():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(30)))
        one.active.clear()  # the activations ended without a release

        await one.lookup.stop()

        assert cluster.database.shard(CLUSTER, 0).records == {}
        assert one.id not in cluster.database.shard(CLUSTER, 0).leases

    run_with_two_members(scenario)


def test_pause_beyond_lease_fences_old_activation():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        grain = one.active["x"]
        one.pause(9)
        await call_until_ok(cluster, two, "x", 6)
        await asyncio.sleep(6)

        assert not grain.may_act
        assert [dropped for dropped, _ in one.dropped] == [grain]
        assert (await one.call("x")).startswith("moved:two")

    run_with_two_members(scenario)


def test_unclaimed_grain_resumes_after_pause():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        grain = one.active["x"]
        one.pause(9)
        await asyncio.sleep(9.2)

        await call_until_ok(cluster, one, "x", 1)
        assert one.active["x"] is grain

    run_with_two_members(scenario)


def test_confirmation_after_second_lapse_is_retried():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        grain = one.active["x"]
        one.wire.answers_after_s["reassert"] = 8
        one.pause(LEASE.ttl_s + 1)
        await asyncio.sleep(LEASE.ttl_s + 1.2)  # the lease is renewed, and a confirmation of ownership is in flight
        one.wire.losing.add("renew")
        await call_until_ok(cluster, two, "x", LEASE.ttl_s + 1)
        one.wire.losing.clear()
        one.wire.answers_after_s.clear()

        await asyncio.sleep(8)

        assert not grain.may_act
        assert [dropped for dropped, _ in one.dropped] == [grain]

    run_with_two_members(scenario)


def test_killed_member_rejoins_as_new_incarnation():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        grain, old_id = one.active["x"], one.id
        cluster.database.shard(CLUSTER, 0).kill(cluster.database.moment, [old_id], None)

        await cluster.until(lambda: one.losses)
        assert not grain.may_act
        await cluster.until(lambda: one.id != old_id and one.lookup._incarnation is not None)
        assert await call_until_ok(cluster, two, "x", LEASE.ttl_s + 1) >= 0

    run_with_two_members(scenario)


def test_blocked_member_loses_lease_and_grains():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        grain, old_id = one.active["x"], one.id
        two.hears_of_block(old_id)

        await cluster.until(lambda: one.losses, timeout_s=3 * LEASE.renew_interval_s)
        assert not grain.may_act
        assert await call_until_ok(cluster, two, "x", LEASE.ttl_s + 1) >= 0

    run_with_two_members(scenario)


def test_blocked_lease_is_revoked_after_reconnect():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        two.wire.cut = True
        await asyncio.sleep(LEASE.ttl_s)
        two.hears_of_block(one.id)
        await asyncio.sleep(LEASE.ttl_s)
        assert not one.losses
        assert not any(verb == "kill" for verb, _ in two.wire.calls)

        two.wire.cut = False

        await cluster.until(lambda: one.losses)

    run_with_two_members(scenario)


def test_swept_member_drops_everything():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        one.wire.cut = True
        await asyncio.sleep(LEASE.ttl_s)
        shard = cluster.database.shard(CLUSTER, 0)
        del shard.leases[one.id]
        one.wire.cut = False

        await cluster.until(lambda: one.losses)
        assert "removed" in one.losses[0]

    run_with_two_members(scenario)


@pytest.mark.gate
def test_survivors_sweep_dead_members_records():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(250)))
        one.crash()
        shard = cluster.database.shard(CLUSTER, 0)

        await cluster.until(lambda: one.id not in shard.leases, 60 + 90 + 10)

        assert shard.records == {}
        assert shard.indexes == {}

    run_with_two_members(scenario)


# --- database outages


def test_short_stall_interrupts_nothing():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        cluster.database.stall()
        asyncio.get_running_loop().call_later(LEASE.ttl_s - LEASE.margin_s - 1, cluster.database.resume)

        await calls_fail_never(cluster, one, "x", 12)
        assert one.dropped == []

    run_with_two_members(scenario)


def test_long_stall_suspends_then_resumes_grain():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        grain = one.active["x"]
        cluster.database.stall()
        await asyncio.sleep(LEASE.ttl_s)
        assert await one.call("x") == "fenced"
        await asyncio.sleep(35)
        cluster.database.resume()

        await call_until_ok(cluster, one, "x", 3)
        assert one.active["x"] is grain
        assert one.dropped == []

    run_with_two_members(scenario)


def test_activation_fails_fast_during_outage():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        cluster.database.stall()
        await asyncio.sleep(2)  # two renewals were missed

        began = cluster.now
        assert await one.call("new") == "refused"
        assert cluster.now == began
        assert await one.call("x") == "ok"

    run_with_two_members(scenario)


# --- data loss


def test_flush_keeps_grain_and_restores_record():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        token = one.active["x"].token
        cluster.database.flush()

        await calls_fail_never(cluster, one, "x", 20)
        assert (cluster.record("x").owner, cluster.record("x").token) == (one.id, token)
        assert (await two.call("x")).startswith("moved:one")

    run_with_two_members(scenario)


def test_confirm_restores_flushed_but_not_deleted_record():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        grain = one.active["x"]
        assert grain.fence is not None
        cluster.database.flush()

        assert await one.lookup.confirm(identity("x"), grain.token, grain.fence)
        assert (cluster.record("x").owner, cluster.record("x").token) == (one.id, grain.token)

        await asyncio.sleep(LEASE.quarantine_s + 1)
        del cluster.database.shard(CLUSTER, 0).records["counter/x"]
        assert not await one.lookup.confirm(identity("x"), grain.token, grain.fence)

    run_with_two_members(scenario)


def test_slow_confirmation_is_storage_error():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        grain = one.active["x"]
        assert grain.fence is not None
        one.wire.losing.add("renew")
        cluster.database.flush()

        with pytest.raises(StorageUnavailableError, match=r"counter/x: the storage lost .* within 1\.5 s"):
            await one.lookup.confirm(identity("x"), grain.token, grain.fence)

    run_with_two_members(scenario)


def test_confirmation_timeouts_are_independent():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        grain = one.active["x"]
        one.wire.losing.add("renew")
        cluster.database.flush()

        first, second = (one.lookup.confirm(identity("x"), grain.token, grain.fence) for _ in range(2))
        errors = await asyncio.gather(asyncio.wait_for(first, 0.1), second, return_exceptions=True)

        assert [type(error) for error in errors] == [TimeoutError, StorageUnavailableError]

    run_with_two_members(scenario)


def test_flush_starts_quarantine():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        cluster.database.flush()
        began = cluster.now
        await asyncio.sleep(1)

        await call_until_ok(cluster, two, "new", LEASE.quarantine_s + 1)
        assert cluster.now - began >= LEASE.quarantine_s

    run_with_two_members(scenario)


def test_owners_restore_records_after_lossy_restart():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        snapshot = cluster.database.snapshot()
        assert await one.call("young") == "ok"
        cluster.database.restart(lose_after=snapshot)
        assert cluster.record("young") is None

        await calls_fail_never(cluster, one, "young", 15)
        assert cluster.record("young").owner == one.id
        assert (await two.call("young")).startswith("moved:one")

    run_with_two_members(scenario)


def test_r1_lapsed_record_is_never_restored():
    """
    Goal: another member may have owned a missing record during the lapse, so only an exact match proves ownership.
    Method: `one` detects a flush but cannot re-assert, and is then cut off until its lease expires. The shard opens,
    and `two` activates the grain and releases it. A stall closes the shard again when `one` returns.
    """

    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        grain = one.active["x"]
        one.wire.losing.add("reassert")
        cluster.database.flush()
        await asyncio.sleep(2)
        one.wire.cut = True
        await call_until_ok(cluster, two, "x", 12)
        await two.deactivate("x")
        two.wire.cut = True
        await asyncio.sleep(LEASE.gap_s + 0.5)
        one.wire.cut = False
        one.wire.losing.clear()

        await cluster.until(lambda: one.dropped, 5)
        two.wire.cut = False
        assert [dropped for dropped, _ in one.dropped] == [grain]
        assert "ok" in {await one.call("x"), await two.call("x")} or await call_until_ok(cluster, one, "x", 10)

    run_with_two_members(scenario)


def test_r5_unverified_grain_drops_after_two_quarantines():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        one.wire.losing.add("reassert")
        one.pause(LEASE.ttl_s)
        await asyncio.sleep(LEASE.ttl_s + 2 * LEASE.quarantine_s)
        assert one.dropped == []

        await cluster.until(lambda: one.dropped, 3)
        await call_until_ok(cluster, one, "x", 3)

    run_with_two_members(scenario)


def test_r8_extended_quarantine_allows_late_restore():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        one.wire.losing.add("reassert")
        asyncio.get_running_loop().call_later(LEASE.quarantine_s * 1.5, one.wire.losing.clear)
        cluster.database.flush()

        await calls_fail_never(cluster, one, "x", 2 * LEASE.quarantine_s)
        assert cluster.record("x").owner == one.id

    run_with_two_members(scenario)


def test_restart_from_old_snapshot_keeps_grains():
    """The lease row in the snapshot expired long ago, but the member's lease is still valid."""

    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        snapshot = cluster.database.snapshot()
        await asyncio.sleep(60)
        assert await one.call("young") == "ok"
        cluster.database.restart(lose_after=snapshot)

        await calls_fail_never(cluster, one, "young", 12)
        assert cluster.record("young").owner == one.id

    run_with_two_members(scenario)


def test_r2_lapse_with_data_loss_drops_grains():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        grain = one.active["x"]
        one.wire.cut = True
        cluster.database.flush()
        await call_until_ok(cluster, two, "x", LEASE.quarantine_s + 2)
        one.wire.cut = False

        await cluster.until(lambda: one.dropped)
        assert [dropped for dropped, _ in one.dropped] == [grain]

    run_with_two_members(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_r2_matching_rolled_back_record_proves_nothing(seed: int):
    """
    Goal: after a lapse and data loss, an activation is dropped even if its record exists and has its token.
    Method: `one` is cut off, `two` takes over its grain, and the database is then rolled back to before the takeover.
    """

    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        snapshot = cluster.database.snapshot()
        one.wire.cut = True
        await call_until_ok(cluster, two, "x", 6)
        await asyncio.sleep(cluster.random.uniform(0, 0.5))
        two.wire.cut = True
        cluster.database.restart(lose_after=snapshot)
        one.wire.cut = False
        await asyncio.sleep(cluster.random.uniform(0.3, 2))
        two.wire.cut = False
        await asyncio.sleep(20)

        assert one.dropped
        answers = {await one.call("x"), await two.call("x")}
        assert "ok" in answers

    run_with_two_members(scenario, seed=seed)


def test_r4_unconfirmed_grain_stops_before_shard_opens():
    """
    Goal: a network that delivers renewals but loses re-assertions must not cause two live activations.
    Method: after a flush on such a network, `two` gets the identity when the shard opens. By then `one` has stopped the
    grain.
    """

    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        grain = one.active["x"]
        one.wire.losing.add("reassert")
        flushed_at = cluster.now
        cluster.database.flush()

        await cluster.until(lambda: not grain.may_act)
        # Renewals extend the quarantine (R8) up to a limit, and the grain stops one margin before the quarantine ends.
        assert cluster.now <= flushed_at + 3 * LEASE.quarantine_s - LEASE.margin_s
        assert cluster.database.shard(CLUSTER, 0).history.opens >= cluster.database.now_us
        assert one.lookup._incarnation.shards[0].fence.is_open  # the lease itself is fine
        await call_until_ok(cluster, two, "x", LEASE.quarantine_s)

    run_with_two_members(scenario)


@pytest.mark.slow
def test_r8_extension_is_limited_to_three_quarantines():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        one.wire.losing.add("reassert")
        cluster.database.flush()
        began = cluster.now

        await call_until_ok(cluster, two, "new", 3 * LEASE.quarantine_s + LEASE.ttl_s + 1)
        assert cluster.now - began > LEASE.quarantine_s

    run_with_two_members(scenario)


def test_grant_lost_in_failover_is_not_reassigned():
    """The old primary still serves the owner for a while, and the new primary has no record of the grant."""

    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        snapshot = cluster.database.snapshot()
        assert await one.call("young") == "ok"
        cluster.database = cluster.database.promote(lose_after=snapshot)
        two.wire.inner.database = cluster.database
        assert await two.call("young") == "later"
        await asyncio.sleep(2.5)
        one.wire.inner.database = cluster.database

        await calls_fail_never(cluster, one, "young", 12)
        assert (await two.call("young")).startswith("moved:one")
        assert cluster.record("young").owner == one.id

    run_with_two_members(scenario)


def test_r6_resurrected_records_are_released():
    """Otherwise the records would block their identities for as long as the member lives."""

    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        assert await one.call("gone") == "ok"
        snapshot = cluster.database.snapshot()
        await one.deactivate("gone")
        assert cluster.record("gone") is None
        cluster.database.restart(lose_after=snapshot)
        assert cluster.record("gone").owner == one.id

        await cluster.until(lambda: cluster.record("gone") is None, 10)
        assert await one.call("x") == "ok"

    run_with_two_members(scenario)


def test_busy_record_is_restored_after_release():
    """In the restored snapshot `two` still owns the identity, so `one` waits until `two` releases that orphan."""

    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        assert await two.call("shared") == "ok"
        snapshot = cluster.database.snapshot()
        await two.deactivate("shared")
        assert await one.call("shared") == "ok"
        grain = one.active["shared"]
        two.wire.losing.add("records_of")
        cluster.database.restart(lose_after=snapshot)

        await cluster.until(lambda: not grain.may_act, 5)
        two.wire.losing.clear()
        await call_until_ok(cluster, one, "shared", 5)
        assert one.active["shared"] is grain
        assert cluster.record("shared").owner == one.id

    run_with_two_members(scenario)


# --- clocks


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_r7_forward_clock_jump_near_expiry_is_safe(seed: int):
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        one.wire.cut = True
        await asyncio.sleep(cluster.random.uniform(1, 5))
        cluster.database.step_clock(cluster.random.uniform(0.5, 4))
        for _ in range(200):
            await two.call("x")
            await one.call("x")
            await asyncio.sleep(0.05)

    run_with_two_members(scenario, seed=seed)


def test_member_with_slow_clock_stops_in_time():
    """The lease margin covers a clock that is 10% slow."""

    async def stage() -> DbLookupCluster:
        cluster = DbLookupCluster()
        one = await cluster.member("one", rate=0.9)
        two = await cluster.member("two")
        await cluster.opened()
        assert await one.call("x") == "ok"
        watch = asyncio.create_task(cluster.watch())
        one.wire.cut = True
        await call_until_ok(cluster, two, "x", 7)
        watch.cancel()
        return cluster

    assert virtual_clock.run(stage()).violations == []


def test_backward_clock_jump_costs_at_most_one_quarantine():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        cluster.database.step_clock(-3600)

        await calls_fail_never(cluster, one, "x", 5)
        await call_until_ok(cluster, two, "new", LEASE.quarantine_s + 1)

    run_with_two_members(scenario)


# --- lost messages


def test_claim_with_lost_reply_is_granted_once():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        one.wire.deaf_to.add("claim")
        calling = asyncio.create_task(one.call("new"))
        await cluster.until(lambda: cluster.record("new") is not None)
        token = cluster.record("new").token
        one.wire.deaf_to.clear()

        assert await calling == "ok"
        assert one.active["new"].token == token
        requests = {
            args[3][0][1] for verb, args in one.wire.calls if verb == "claim" and args[3][0][0] == "counter/new"
        }
        assert len(requests) == 1

    run_with_two_members(scenario)


def test_own_orphan_record_is_reclaimed():
    """All replies to a claim were lost. The record names this member, so the next request is routed to it."""

    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        one.wire.deaf_to.add("claim")
        assert await one.call("new") == "refused"
        token = cluster.record("new").token
        one.wire.deaf_to.clear()

        assert await two.call("new") == f"moved:{one.id}"
        assert await one.call("new") == "ok"
        assert one.active["new"].token > token

    run_with_two_members(scenario)


def test_lost_release_is_retried():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        one.wire.losing.add("release")
        await one.deactivate("x")
        assert cluster.record("x") is not None
        one.wire.losing.clear()

        await cluster.until(lambda: cluster.record("x") is None, 3)

    run_with_two_members(scenario)


def test_grant_after_lapse_is_released_unused():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        calling = asyncio.create_task(one.call("new"))
        await asyncio.sleep(0)
        one.pause(LEASE.ttl_s - LEASE.margin_s)
        answer = await calling

        assert answer in ("refused", "fenced")
        assert "new" not in one.active
        await cluster.until(lambda: cluster.record("new") is None, 5)

    run_with_two_members(scenario)


def test_deleted_record_drops_grain_within_minute():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(30)))
        del cluster.database.shard(CLUSTER, 0).records["counter/x"]

        await cluster.until(lambda: one.dropped, 60)
        assert [grain.name for grain, _ in one.dropped] == ["x"]
        assert len(one.active) == 30

    run_with_two_members(scenario)


def test_orphans_are_released_within_minute():
    """
    Goal: a live member must not block an identity for which it has no activation.
    Method: the replies to a claim are lost. The releases are lost too, until the member stops retrying them.
    """

    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        names = [f"y{n}" for n in range(20)]
        await asyncio.gather(*(one.call(name) for name in names))
        one.wire.deaf_to.add("claim")
        assert await one.call("z") == "refused"
        one.wire.deaf_to.clear()
        one.wire.losing.add("release")
        await asyncio.gather(*(one.deactivate(name) for name in names))
        await asyncio.sleep(6)
        one.wire.losing.clear()
        assert all(cluster.record(name) for name in ("z", *names))

        await cluster.until(lambda: not any(cluster.record(name) for name in ("z", *names)), 60)
        assert cluster.record("x").token == one.active["x"].token
        assert await two.call("z") == "ok"

    run_with_two_members(scenario)


@pytest.mark.slow
def test_audit_during_rollback_drops_no_grain():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(30)))
        for _ in range(40):
            shard = cluster.database.shard(CLUSTER, 0)
            shard.records.clear()
            shard.indexes.clear()
            cluster.database.restart()
            await asyncio.sleep(cluster.random.uniform(9, 12))

        assert one.dropped == []
        assert len(one.active) == 31

    run_with_two_members(scenario)


@pytest.mark.thorough
def test_audit_runs_in_slices(monkeypatch):
    looked = [0]
    era_of = Shard.era_of

    def counted(shard: Shard, fence: Fence | None) -> Era | None:
        if not looked[-1]:
            asyncio.get_running_loop().call_soon(looked.append, 0)
        looked[-1] += 1
        return era_of(shard, fence)

    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(600)))
        monkeypatch.setattr(Shard, "era_of", counted)
        await asyncio.sleep(AUDIT_PERIOD_S)

    run_with_two_members(scenario)

    assert sum(looked) > 0
    assert max(looked) < 300  # a page has 256 records


@pytest.mark.slow
def test_lost_grains_are_dropped_in_slices(monkeypatch):
    monkeypatch.setattr(Wire, "batch_max", 256)
    dropped = [0]
    drop = DbMember.drop

    def counted(member: DbMember, grain: Grain, reason: str) -> None:
        if not dropped[-1]:
            asyncio.get_running_loop().call_soon(dropped.append, 0)
        dropped[-1] += 1
        drop(member, grain, reason)

    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(300)))
        monkeypatch.setattr(DbMember, "drop", counted)
        cluster.database.flush()
        one.pause(LEASE.ttl_s + 1)
        await cluster.until(lambda: not one.active)

    run_with_two_members(scenario)

    assert sum(dropped) > 300
    assert max(dropped) <= 32


def test_renewals_survive_unexpected_error():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        cluster.database.failure = KeyError("a defect")
        await asyncio.sleep(2)
        assert await one.call("new") == "refused"
        cluster.database.failure = None

        await call_until_ok(cluster, one, "new", 3)

    run_with_two_members(scenario)


def test_largest_token_survives_incarnation():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        token = one.active["x"].token
        cluster.database.shard(CLUSTER, 0).kill(cluster.database.moment, [one.id, two.id], None)
        await cluster.until(lambda: one.losses and two.losses)
        cluster.database.flush()
        cluster.database.step_clock(-3600)
        await asyncio.sleep(30)

        await call_until_ok(cluster, one, "x", 20)
        assert one.active["x"].token > token

    run_with_two_members(scenario)


def test_lookup_restarts_after_stop():
    async def scenario(cluster: DbLookupCluster, one: DbMember, two: DbMember) -> None:
        await one.stop()
        assert isinstance(one.lookup, DbIdentityLookup)

        await one.start()
        assert await one.call("x") == "ok"

    run_with_two_members(scenario)
