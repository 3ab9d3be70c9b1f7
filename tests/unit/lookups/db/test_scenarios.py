"""One scenario for each safeguard of the lease protocol, which would fail without that safeguard."""

from __future__ import annotations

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
from tests.unit.lookups.db.members import CLUSTER, LEASE, Grain, TestMember, Wire, World, identity

Story = Callable[[World, TestMember, TestMember], Awaitable[None]]


def play(story: Story, *, seed: int = 0) -> World:
    """Run `story` with two members of which the first runs `x`, watched all the time."""

    async def stage() -> World:
        world = World(seed=seed)
        one = await world.member("one")
        two = await world.member("two")
        await world.opened()
        assert await one.call("x") == "ok"
        watch = asyncio.create_task(world.watch())
        await story(world, one, two)
        watch.cancel()
        return world

    world = virtual_clock.run(stage())
    assert world.violations == []
    return world


async def calls_fail_never(world: World, member: TestMember, name: str, seconds: float) -> None:
    """The grain is called all the time, and answers each time."""
    end = world.now + seconds
    while world.now < end:
        assert await member.call(name) == "ok", f"interrupted at {world.now:.3f}"
        await asyncio.sleep(0.02)


async def call_until_ok(world: World, member: TestMember, name: str, within_s: float) -> float:
    """How long it took until the grain answered."""
    began = world.now
    while (answer := await member.call(name)) != "ok":
        assert world.now - began < within_s, f"still {answer!r} after {within_s:g} s"
        await asyncio.sleep(0.02)
    return world.now - began


# --- members


def test_takeover_after_crashed_owners_lease_expires():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        token = one.active["x"].token
        one.crash()

        took_s = await call_until_ok(world, two, "x", LEASE.ttl_s + 1)

        assert took_s >= LEASE.ttl_s - LEASE.renew_interval_s - 0.1
        assert two.active["x"].token > token

    play(story)


def test_wait_reason_names_crashed_predecessor():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        await two.stop()
        one.crash()
        await asyncio.sleep(2 * LEASE.gap_s)

        with capture_logs() as logs:
            successor = await world.member("three")
            told_at_once = successor.lookup.trouble
            later = await successor.lookup.admit(identity("new"))
            await call_until_ok(world, successor, "new", LEASE.quarantine_s + 1)

        assert isinstance(later, Later)
        [line] = [line for line in logs if line["event"] == "new grains have to wait"]
        for reason in (told_at_once, later.reason, line["reason"]):
            assert f"the lease of member {one.id}" in reason
            assert "storage" not in reason

    play(story)


def test_leave_releases_everything_immediately():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(30)))
        await one.stop()

        assert one.id not in world.database.shard(CLUSTER, 0).leases
        assert await two.call("x") == "ok"
        assert await two.call("y7") == "ok"

    play(story)


def test_leave_removes_orphans_before_lease():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(30)))
        one.active.clear()  # the activations ended without a release

        await one.lookup.stop()

        assert world.database.shard(CLUSTER, 0).records == {}
        assert one.id not in world.database.shard(CLUSTER, 0).leases

    play(story)


def test_pause_beyond_lease_fences_old_activation():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        grain = one.active["x"]
        one.pause(9)
        await call_until_ok(world, two, "x", 6)
        await asyncio.sleep(6)

        assert not grain.may_act
        assert [dropped for dropped, _ in one.dropped] == [grain]
        assert (await one.call("x")).startswith("moved:two")

    play(story)


def test_unclaimed_grain_resumes_after_pause():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        grain = one.active["x"]
        one.pause(9)
        await asyncio.sleep(9.2)

        await call_until_ok(world, one, "x", 1)
        assert one.active["x"] is grain

    play(story)


def test_confirmation_after_second_lapse_is_retried():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        grain = one.active["x"]
        one.wire.answers_after_s["reassert"] = 8
        one.pause(LEASE.ttl_s + 1)
        await asyncio.sleep(LEASE.ttl_s + 1.2)  # it has renewed, and its question has been answered: "yours"
        one.wire.losing.add("renew")
        await call_until_ok(world, two, "x", LEASE.ttl_s + 1)
        one.wire.losing.clear()
        one.wire.answers_after_s.clear()

        await asyncio.sleep(8)

        assert not grain.may_act
        assert [dropped for dropped, _ in one.dropped] == [grain]

    play(story)


def test_killed_member_rejoins_as_new_incarnation():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        grain, old_id = one.active["x"], one.id
        world.database.shard(CLUSTER, 0).kill(world.database.moment, [old_id], None)

        await world.until(lambda: one.losses)
        assert not grain.may_act
        await world.until(lambda: one.id != old_id and one.lookup._incarnation is not None)
        assert await call_until_ok(world, two, "x", LEASE.ttl_s + 1) >= 0

    play(story)


def test_blocked_member_loses_lease_and_grains():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        grain, old_id = one.active["x"], one.id
        two.hears_of_block(old_id)

        await world.until(lambda: one.losses, timeout_s=3 * LEASE.renew_interval_s)
        assert not grain.may_act
        assert await call_until_ok(world, two, "x", LEASE.ttl_s + 1) >= 0

    play(story)


def test_blocked_lease_is_revoked_after_reconnect():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        two.wire.cut = True
        await asyncio.sleep(LEASE.ttl_s)
        two.hears_of_block(one.id)
        await asyncio.sleep(LEASE.ttl_s)
        assert not one.losses
        assert not any(verb == "kill" for verb, _ in two.wire.calls)

        two.wire.cut = False

        await world.until(lambda: one.losses)

    play(story)


def test_swept_member_drops_everything():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        one.wire.cut = True
        await asyncio.sleep(LEASE.ttl_s)
        shard = world.database.shard(CLUSTER, 0)
        del shard.leases[one.id]
        one.wire.cut = False

        await world.until(lambda: one.losses)
        assert "removed" in one.losses[0]

    play(story)


def test_survivors_sweep_dead_members_records():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(250)))
        one.crash()
        shard = world.database.shard(CLUSTER, 0)

        await world.until(lambda: one.id not in shard.leases, 60 + 90 + 10)

        assert shard.records == {}
        assert shard.indexes == {}

    play(story)


# --- the storage is away


def test_short_stall_interrupts_nothing():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        world.database.stall()
        asyncio.get_running_loop().call_later(LEASE.ttl_s - LEASE.margin_s - 1, world.database.resume)

        await calls_fail_never(world, one, "x", 12)
        assert one.dropped == []

    play(story)


def test_long_stall_suspends_then_resumes_grain():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        grain = one.active["x"]
        world.database.stall()
        await asyncio.sleep(LEASE.ttl_s)
        assert await one.call("x") == "fenced"
        await asyncio.sleep(35)
        world.database.resume()

        await call_until_ok(world, one, "x", 3)
        assert one.active["x"] is grain
        assert one.dropped == []

    play(story)


def test_activation_fails_fast_during_outage():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        world.database.stall()
        await asyncio.sleep(2)  # two renewals were missed

        began = world.now
        assert await one.call("new") == "refused"
        assert world.now == began
        assert await one.call("x") == "ok"

    play(story)


# --- the storage forgets


def test_flush_keeps_grain_and_restores_record():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        token = one.active["x"].token
        world.database.flush()

        await calls_fail_never(world, one, "x", 20)
        assert (world.record("x").owner, world.record("x").token) == (one.id, token)
        assert (await two.call("x")).startswith("moved:one")

    play(story)


def test_confirm_restores_flushed_but_not_deleted_record():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        grain = one.active["x"]
        assert grain.fence is not None
        world.database.flush()

        assert await one.lookup.confirm(identity("x"), grain.token, grain.fence)
        assert (world.record("x").owner, world.record("x").token) == (one.id, grain.token)

        await asyncio.sleep(LEASE.quarantine_s + 1)
        del world.database.shard(CLUSTER, 0).records["counter/x"]
        assert not await one.lookup.confirm(identity("x"), grain.token, grain.fence)

    play(story)


def test_slow_confirmation_is_storage_error():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        grain = one.active["x"]
        assert grain.fence is not None
        one.wire.losing.add("renew")
        world.database.flush()

        with pytest.raises(StorageUnavailableError, match=r"counter/x: the storage lost .* within 1\.5 s"):
            await one.lookup.confirm(identity("x"), grain.token, grain.fence)

    play(story)


def test_confirmation_timeouts_are_independent():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        grain = one.active["x"]
        one.wire.losing.add("renew")
        world.database.flush()

        first, second = (one.lookup.confirm(identity("x"), grain.token, grain.fence) for _ in range(2))
        errors = await asyncio.gather(asyncio.wait_for(first, 0.1), second, return_exceptions=True)

        assert [type(error) for error in errors] == [TimeoutError, StorageUnavailableError]

    play(story)


def test_flush_starts_quarantine():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        world.database.flush()
        began = world.now
        await asyncio.sleep(1)

        await call_until_ok(world, two, "new", LEASE.quarantine_s + 1)
        assert world.now - began >= LEASE.quarantine_s

    play(story)


def test_owners_restore_records_after_lossy_restart():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        snapshot = world.database.snapshot()
        assert await one.call("young") == "ok"
        world.database.restart(lose_after=snapshot)
        assert world.record("young") is None

        await calls_fail_never(world, one, "young", 15)
        assert world.record("young").owner == one.id
        assert (await two.call("young")).startswith("moved:one")

    play(story)


def test_r1_lapsed_record_is_never_restored():
    """
    Goal: a record that is missing may have been somebody else's in between; only an exact match counts.
    Method: after a flush `one` learns of it but cannot re-assert, then is cut off beyond its lease. The shard
    opens, `two` runs the grain and gives it back; a stall closes the shard again when `one` returns.
    """

    async def story(world: World, one: TestMember, two: TestMember) -> None:
        grain = one.active["x"]
        one.wire.losing.add("reassert")
        world.database.flush()
        await asyncio.sleep(2)
        one.wire.cut = True
        await call_until_ok(world, two, "x", 12)
        await two.deactivate("x")
        two.wire.cut = True
        await asyncio.sleep(LEASE.gap_s + 0.5)
        one.wire.cut = False
        one.wire.losing.clear()

        await world.until(lambda: one.dropped, 5)
        two.wire.cut = False
        assert [dropped for dropped, _ in one.dropped] == [grain]
        assert "ok" in {await one.call("x"), await two.call("x")} or await call_until_ok(world, one, "x", 10)

    play(story)


def test_r5_unverified_grain_drops_after_two_quarantines():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        one.wire.losing.add("reassert")
        one.pause(LEASE.ttl_s)
        await asyncio.sleep(LEASE.ttl_s + 2 * LEASE.quarantine_s)
        assert one.dropped == []

        await world.until(lambda: one.dropped, 3)
        await call_until_ok(world, one, "x", 3)

    play(story)


def test_r8_extended_quarantine_allows_late_restore():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        one.wire.losing.add("reassert")
        asyncio.get_running_loop().call_later(LEASE.quarantine_s * 1.5, one.wire.losing.clear)
        world.database.flush()

        await calls_fail_never(world, one, "x", 2 * LEASE.quarantine_s)
        assert world.record("x").owner == one.id

    play(story)


def test_restart_from_old_snapshot_keeps_grains():
    """The lease row in it had run out long ago; our lease had not."""

    async def story(world: World, one: TestMember, two: TestMember) -> None:
        snapshot = world.database.snapshot()
        await asyncio.sleep(60)
        assert await one.call("young") == "ok"
        world.database.restart(lose_after=snapshot)

        await calls_fail_never(world, one, "young", 12)
        assert world.record("young").owner == one.id

    play(story)


def test_r2_lapse_with_data_loss_drops_grains():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        grain = one.active["x"]
        one.wire.cut = True
        world.database.flush()
        await call_until_ok(world, two, "x", LEASE.quarantine_s + 2)
        one.wire.cut = False

        await world.until(lambda: one.dropped)
        assert [dropped for dropped, _ in one.dropped] == [grain]

    play(story)


@pytest.mark.parametrize("seed", range(10))
def test_r2_matching_rolled_back_record_proves_nothing(seed: int):
    """
    Goal: lapsed and history broken means dropped, even if the record is there, with our token.
    Method: `one` is cut off, `two` takes its grain over, then the database is rolled back to before that.
    """

    async def story(world: World, one: TestMember, two: TestMember) -> None:
        snapshot = world.database.snapshot()
        one.wire.cut = True
        await call_until_ok(world, two, "x", 6)
        await asyncio.sleep(world.random.uniform(0, 0.5))
        two.wire.cut = True
        world.database.restart(lose_after=snapshot)
        one.wire.cut = False
        await asyncio.sleep(world.random.uniform(0.3, 2))
        two.wire.cut = False
        await asyncio.sleep(20)

        assert one.dropped
        answers = {await one.call("x"), await two.call("x")}
        assert "ok" in answers

    play(story, seed=seed)


def test_r4_unconfirmed_grain_stops_before_shard_opens():
    """
    Goal: a network that lets renewals pass and loses re-assertions does not keep two grains alive.
    Method: exactly that, after a flush. `two` gets the identity when the shard opens; `one` has stopped.
    """

    async def story(world: World, one: TestMember, two: TestMember) -> None:
        grain = one.active["x"]
        one.wire.losing.add("reassert")
        flushed_at = world.now
        world.database.flush()

        await world.until(lambda: not grain.may_act)
        # Its renewals keep the shard closed (R8), but not for ever, and it stops a margin before that ends.
        assert world.now <= flushed_at + 3 * LEASE.quarantine_s - LEASE.margin_s
        assert world.database.shard(CLUSTER, 0).history.opens >= world.database.now_us
        assert one.lookup._incarnation.shards[0].fence.is_open  # the lease itself is fine
        await call_until_ok(world, two, "x", LEASE.quarantine_s)

    play(story)


def test_r8_extension_is_limited_to_three_quarantines():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        one.wire.losing.add("reassert")
        world.database.flush()
        began = world.now

        await call_until_ok(world, two, "new", 3 * LEASE.quarantine_s + LEASE.ttl_s + 1)
        assert world.now - began > LEASE.quarantine_s

    play(story)


def test_grant_lost_in_failover_is_not_reassigned():
    """The old primary still serves its owner for a while; the new one knows nothing of the grant."""

    async def story(world: World, one: TestMember, two: TestMember) -> None:
        snapshot = world.database.snapshot()
        assert await one.call("young") == "ok"
        world.database = world.database.promote(lose_after=snapshot)
        two.wire.inner.database = world.database
        assert await two.call("young") == "later"
        await asyncio.sleep(2.5)
        one.wire.inner.database = world.database

        await calls_fail_never(world, one, "young", 12)
        assert (await two.call("young")).startswith("moved:one")
        assert world.record("young").owner == one.id

    play(story)


def test_r6_resurrected_records_are_released():
    """Without it they would block their identities for as long as the member lives."""

    async def story(world: World, one: TestMember, two: TestMember) -> None:
        assert await one.call("gone") == "ok"
        snapshot = world.database.snapshot()
        await one.deactivate("gone")
        assert world.record("gone") is None
        world.database.restart(lose_after=snapshot)
        assert world.record("gone").owner == one.id

        await world.until(lambda: world.record("gone") is None, 10)
        assert await one.call("x") == "ok"

    play(story)


def test_busy_record_is_restored_after_release():
    """`two` owned it before, in the picture that came back; `one` waits, `two` releases its orphan."""

    async def story(world: World, one: TestMember, two: TestMember) -> None:
        assert await two.call("shared") == "ok"
        snapshot = world.database.snapshot()
        await two.deactivate("shared")
        assert await one.call("shared") == "ok"
        grain = one.active["shared"]
        two.wire.losing.add("records_of")
        world.database.restart(lose_after=snapshot)

        await world.until(lambda: not grain.may_act, 5)
        two.wire.losing.clear()
        await call_until_ok(world, one, "shared", 5)
        assert one.active["shared"] is grain
        assert world.record("shared").owner == one.id

    play(story)


# --- clocks


@pytest.mark.parametrize("seed", range(20))
def test_r7_forward_clock_jump_near_expiry_is_safe(seed: int):
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        one.wire.cut = True
        await asyncio.sleep(world.random.uniform(1, 5))
        world.database.step_clock(world.random.uniform(0.5, 4))
        for _ in range(200):
            await two.call("x")
            await one.call("x")
            await asyncio.sleep(0.05)

    play(story, seed=seed)


def test_member_with_slow_clock_stops_in_time():
    """A tenth too slow: the margin pays for it."""

    async def stage() -> World:
        world = World()
        one = await world.member("one", rate=0.9)
        two = await world.member("two")
        await world.opened()
        assert await one.call("x") == "ok"
        watch = asyncio.create_task(world.watch())
        one.wire.cut = True
        await call_until_ok(world, two, "x", 7)
        watch.cancel()
        return world

    assert virtual_clock.run(stage()).violations == []


def test_backward_clock_jump_costs_at_most_one_quarantine():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        world.database.step_clock(-3600)

        await calls_fail_never(world, one, "x", 5)
        await call_until_ok(world, two, "new", LEASE.quarantine_s + 1)

    play(story)


# --- what is lost on the way


def test_claim_with_lost_reply_is_granted_once():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        one.wire.deaf_to.add("claim")
        calling = asyncio.create_task(one.call("new"))
        await world.until(lambda: world.record("new") is not None)
        token = world.record("new").token
        one.wire.deaf_to.clear()

        assert await calling == "ok"
        assert one.active["new"].token == token
        requests = {
            args[3][0][1] for verb, args in one.wire.calls if verb == "claim" and args[3][0][0] == "counter/new"
        }
        assert len(requests) == 1

    play(story)


def test_own_orphan_record_is_reclaimed():
    """All replies to a claim were lost; the record names us, and the next request for it comes to us."""

    async def story(world: World, one: TestMember, two: TestMember) -> None:
        one.wire.deaf_to.add("claim")
        assert await one.call("new") == "refused"
        token = world.record("new").token
        one.wire.deaf_to.clear()

        assert await two.call("new") == f"moved:{one.id}"
        assert await one.call("new") == "ok"
        assert one.active["new"].token > token

    play(story)


def test_lost_release_is_retried():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        one.wire.losing.add("release")
        await one.deactivate("x")
        assert world.record("x") is not None
        one.wire.losing.clear()

        await world.until(lambda: world.record("x") is None, 3)

    play(story)


def test_grant_after_lapse_is_released_unused():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        calling = asyncio.create_task(one.call("new"))
        await asyncio.sleep(0)
        one.pause(LEASE.ttl_s - LEASE.margin_s)
        answer = await calling

        assert answer in ("refused", "fenced")
        assert "new" not in one.active
        await world.until(lambda: world.record("new") is None, 5)

    play(story)


def test_deleted_record_drops_grain_within_minute():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(30)))
        del world.database.shard(CLUSTER, 0).records["counter/x"]

        await world.until(lambda: one.dropped, 60)
        assert [grain.name for grain, _ in one.dropped] == ["x"]
        assert len(one.active) == 30

    play(story)


def test_orphans_are_released_within_minute():
    """
    Goal: no identity is blocked by a member that lives but does not run it.
    Method: the answers to a claim get lost, and so do releases until they are given up.
    """

    async def story(world: World, one: TestMember, two: TestMember) -> None:
        names = [f"y{n}" for n in range(20)]
        await asyncio.gather(*(one.call(name) for name in names))
        one.wire.deaf_to.add("claim")
        assert await one.call("z") == "refused"
        one.wire.deaf_to.clear()
        one.wire.losing.add("release")
        await asyncio.gather(*(one.deactivate(name) for name in names))
        await asyncio.sleep(6)
        one.wire.losing.clear()
        assert all(world.record(name) for name in ("z", *names))

        await world.until(lambda: not any(world.record(name) for name in ("z", *names)), 60)
        assert world.record("x").token == one.active["x"].token
        assert await two.call("z") == "ok"

    play(story)


def test_audit_during_rollback_drops_no_grain():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(30)))
        for _ in range(40):
            shard = world.database.shard(CLUSTER, 0)
            shard.records.clear()
            shard.indexes.clear()
            world.database.restart()
            await asyncio.sleep(world.random.uniform(9, 12))

        assert one.dropped == []
        assert len(one.active) == 31

    play(story)


@pytest.mark.thorough
def test_audit_runs_in_slices(monkeypatch):
    looked = [0]
    era_of = Shard.era_of

    def counted(shard: Shard, fence: Fence | None) -> Era | None:
        if not looked[-1]:
            asyncio.get_running_loop().call_soon(looked.append, 0)
        looked[-1] += 1
        return era_of(shard, fence)

    async def story(world: World, one: TestMember, two: TestMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(600)))
        monkeypatch.setattr(Shard, "era_of", counted)
        await asyncio.sleep(AUDIT_PERIOD_S)

    play(story)

    assert sum(looked) > 0
    assert max(looked) < 300  # a page of records has 256


def test_lost_grains_are_dropped_in_slices(monkeypatch):
    monkeypatch.setattr(Wire, "batch_max", 256)
    dropped = [0]
    drop = TestMember.drop

    def counted(member: TestMember, grain: Grain, reason: str) -> None:
        if not dropped[-1]:
            asyncio.get_running_loop().call_soon(dropped.append, 0)
        dropped[-1] += 1
        drop(member, grain, reason)

    async def story(world: World, one: TestMember, two: TestMember) -> None:
        await asyncio.gather(*(one.call(f"y{n}") for n in range(300)))
        monkeypatch.setattr(TestMember, "drop", counted)
        world.database.flush()
        one.pause(LEASE.ttl_s + 1)
        await world.until(lambda: not one.active)

    play(story)

    assert sum(dropped) > 300
    assert max(dropped) <= 32


def test_renewals_survive_unexpected_error():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        world.database.failure = KeyError("a defect")
        await asyncio.sleep(2)
        assert await one.call("new") == "refused"
        world.database.failure = None

        await call_until_ok(world, one, "new", 3)

    play(story)


def test_largest_token_survives_incarnation():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        token = one.active["x"].token
        world.database.shard(CLUSTER, 0).kill(world.database.moment, [one.id, two.id], None)
        await world.until(lambda: one.losses and two.losses)
        world.database.flush()
        world.database.step_clock(-3600)
        await asyncio.sleep(30)

        await call_until_ok(world, one, "x", 20)
        assert one.active["x"].token > token

    play(story)


def test_lookup_restarts_after_stop():
    async def story(world: World, one: TestMember, two: TestMember) -> None:
        await one.stop()
        assert isinstance(one.lookup, DbIdentityLookup)

        await one.start()
        assert await one.call("x") == "ok"

    play(story)
