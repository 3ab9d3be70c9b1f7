"""Claims, lookups and releases are batched, deduplicated per identity, and safe to cancel."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from dbgrains.errors import OverloadedError, StorageCorruptError, StorageUnavailableError
from dbgrains.interfaces.plugins import Elsewhere, Granted, Later
from dbgrains.lookups.batching import CALLS_MAX
from dbgrains.lookups.db import claims as claims_module
from dbgrains.lookups.db.storage import Corrupt, NoLease, StaleRequest
from dbgrains.model.identity import shard_of
from dbgrains.testing import virtual_clock
from tests.simulation.support.lookup_database import LEASE, DbLookupCluster, DbMember
from tests.simulation.support.lookup_members import identity


def run_with_member(
    scenario: Callable[[DbLookupCluster, DbMember], Awaitable[None]], *, shards: int = 1, calls_wait: bool = True
) -> None:
    async def stage() -> None:
        cluster = DbLookupCluster()
        if not calls_wait:
            cluster.config = replace(cluster.config, waiting_line=None)
        member = await cluster.member("one", shards=shards)
        await cluster.opened()
        member.wire.calls.clear()
        await scenario(cluster, member)

    virtual_clock.run(stage())


def calls(member: DbMember, verb: str) -> list[tuple[Any, ...]]:
    return [args for called, args in member.wire.calls if called == verb]


def test_claims_are_batched_per_iteration():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        admissions = await asyncio.gather(*(member.lookup.admit(identity(f"x{n}")) for n in range(8)))

        assert all(isinstance(admission, Granted) for admission in admissions)
        assert len({admission.token for admission in admissions}) == 8
        assert [len(args[3]) for args in calls(member, "claim")] == [8]

    run_with_member(scenario)


def test_batch_size_and_concurrency_are_limited():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        running, most = 0, 0
        inner = member.wire.inner.claim

        async def claim(*args: Any, **named: Any) -> Any:
            nonlocal running, most
            running += 1
            most = max(most, running)
            await asyncio.sleep(0.05)
            running -= 1
            return await inner(*args, **named)

        member.wire.inner.claim = claim  # type: ignore[method-assign]
        await asyncio.gather(*(member.lookup.admit(identity(f"x{n}")) for n in range(100)))

        sizes = [len(args[3]) for args in calls(member, "claim")]
        assert max(sizes) == member.wire.batch_max
        assert sum(sizes) == 100
        assert most == CALLS_MAX

    run_with_member(scenario)


def test_shards_are_claimed_concurrently():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        names = [f"x{n}" for n in range(8)]
        admissions = await asyncio.gather(*(member.lookup.admit(identity(name)) for name in names))

        assert all(isinstance(admission, Granted) for admission in admissions)
        asked = {args[0]: [key for key, _ in args[3]] for args in calls(member, "claim")}
        assert asked == {
            shard: [f"counter/{name}" for name in names if shard_of(f"counter/{name}", 4) == shard] for shard in asked
        }
        assert len(asked) > 1
        assert len({id(admission.gate) for admission in admissions}) == len(asked)

    run_with_member(scenario, shards=4)


def test_callers_of_one_identity_share_claim():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        first, second = await asyncio.gather(member.lookup.admit(identity("x")), member.lookup.admit(identity("x")))

        assert first == second
        assert [len(args[3]) for args in calls(member, "claim")] == [1]

    run_with_member(scenario)


def test_excess_claims_fail_fast_without_wait_queue(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(claims_module, "QUEUED_REQUESTS_MAX", 20)

    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        results = await asyncio.gather(
            *(member.lookup.admit(identity(f"x{n}")) for n in range(25)), return_exceptions=True
        )

        assert sum(isinstance(result, Granted) for result in results) == 20
        assert all(isinstance(result, OverloadedError) for result in results[20:])

    run_with_member(scenario, calls_wait=False)


def test_abandoned_claim_is_not_sent():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        under_way = []
        for number in range(CALLS_MAX):
            under_way.append(asyncio.create_task(member.lookup.admit(identity(f"x{number}"))))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        late, patient = (asyncio.create_task(member.lookup.admit(identity(name))) for name in ("late", "patient"))
        await asyncio.sleep(0)
        late.cancel()
        await asyncio.gather(*under_way, patient)

        claimed = [key for args in calls(member, "claim") for key, _ in args[3]]
        assert len(claimed) == CALLS_MAX + 1
        assert not any("late" in key for key in claimed)

    run_with_member(scenario)


@pytest.mark.parametrize("after_s", [0.0, 0.001, 0.004, 0.02])
def test_abandoned_grant_is_released(after_s: float):
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        asking = asyncio.create_task(member.lookup.admit(identity("x")))
        await asyncio.sleep(after_s)
        asking.cancel()
        await asyncio.wait({asking})

        await cluster.until(lambda: not calls(member, "claim") or calls(member, "release") or not asking.cancelled(), 1)
        await asyncio.sleep(0.1)
        assert (cluster.record("x") is None) == asking.cancelled()

    run_with_member(scenario)


def test_cancellation_racing_reply_leaks_nothing(monkeypatch: pytest.MonkeyPatch):
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        asking = asyncio.create_task(member.lookup.admit(identity("x")))
        claims = member.lookup._incarnation._sessions[0].claims
        settle = claims._deliver

        def settle_and_cancel(*args: Any) -> None:
            settle(*args)
            asking.cancel()  # the result is ready, but the caller has not received it yet

        monkeypatch.setattr(claims, "_deliver", settle_and_cancel)
        await asyncio.wait({asking})

        assert asking.cancelled()
        await cluster.until(lambda: cluster.record("x") is None, 1)

    run_with_member(scenario)


def test_shared_claim_outlives_first_caller():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        first = asyncio.create_task(member.lookup.admit(identity("x")))
        await asyncio.sleep(0.001)
        first.cancel()

        admission = await member.lookup.admit(identity("x"))

        assert isinstance(admission, Granted)
        assert len(calls(member, "claim")) == 1
        assert cluster.record("x").token == admission.token

    run_with_member(scenario)


def test_owned_identity_returns_owner():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        other = await cluster.member("two")
        assert await other.call("x") == "ok"

        assert await member.lookup.admit(identity("x")) == Elsewhere(other.id, "two:1")

    run_with_member(scenario)


def test_closed_shard_returns_delay():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        cluster.database.flush()
        await asyncio.sleep(1)

        later = await member.lookup.admit(identity("x"))

        assert isinstance(later, Later)
        assert 0 < later.retry_after_s <= LEASE.renew_interval_s
        assert "no new activations" in later.reason

    run_with_member(scenario)


def test_unknown_member_renews_before_claiming():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        answers: list[Any] = [[NoLease()]]
        inner = member.wire.inner.claim

        async def claim(*args: Any, **named: Any) -> Any:
            return answers.pop() if answers else await inner(*args, **named)

        member.wire.inner.claim = claim  # type: ignore[method-assign]
        await cluster.until(lambda: calls(member, "renew"), 1)
        member.wire.calls.clear()

        assert isinstance(await member.lookup.admit(identity("x")), Granted)
        assert [verb for verb, _ in member.wire.calls][:3] == ["claim", "renew", "claim"]

    run_with_member(scenario)


def test_superseded_claim_retries_with_higher_number():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        answers: list[Any] = [[StaleRequest(5)]]
        inner = member.wire.inner.claim

        async def claim(*args: Any, **named: Any) -> Any:
            return answers.pop() if answers else await inner(*args, **named)

        member.wire.inner.claim = claim  # type: ignore[method-assign]

        assert isinstance(await member.lookup.admit(identity("x")), Granted)
        first, second = (args[3][0][1] for args in calls(member, "claim"))
        assert second > first

    run_with_member(scenario)


def test_claim_after_data_loss_is_not_duplicate():
    """A record with the old claim number may survive in a snapshot from before another member owned the identity."""

    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        member.wire.deaf_to.add("claim")
        asking = asyncio.create_task(member.lookup.admit(identity("x")))
        await cluster.until(lambda: cluster.record("x") is not None)
        cluster.database.restart()
        member.wire.deaf_to.clear()

        assert isinstance(await asking, Later)
        first, *_, last = (args[3][0][1] for args in calls(member, "claim"))
        assert last > first

    run_with_member(scenario)


def test_corrupt_record_fails_only_its_claim():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        inner = member.wire.inner.claim

        async def claim(*args: Any, **named: Any) -> Any:
            replies = await inner(*args, **named)
            replies[1] = Corrupt("A:counter/x1 is a list, expected a hash")
            return replies

        member.wire.inner.claim = claim  # type: ignore[method-assign]
        fine, corrupt = await asyncio.gather(
            member.lookup.admit(identity("x0")), member.lookup.admit(identity("x1")), return_exceptions=True
        )

        assert isinstance(fine, Granted)
        assert isinstance(corrupt, StorageCorruptError)

    run_with_member(scenario)


def test_invalid_reply_fails_all_callers():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        async def claim(*args: Any, **named: Any) -> Any:
            return []

        member.wire.inner.claim = claim  # type: ignore[method-assign]

        with pytest.raises(StorageUnavailableError, match="0 answers to 1"):
            await member.lookup.admit(identity("x"))

    run_with_member(scenario)


def test_claims_time_out_within_deadline():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        member.wire.losing.add("claim")
        began = cluster.now

        with pytest.raises(StorageUnavailableError):
            await member.lookup.admit(identity("x"))

        assert cluster.now - began <= LEASE.ttl_s - LEASE.margin_s
        assert len(calls(member, "claim")) == 3

    run_with_member(scenario)


def test_releases_are_batched():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        names = [f"x{n}" for n in range(8)]
        granted = await asyncio.gather(*(member.lookup.admit(identity(name)) for name in names))

        await asyncio.gather(
            *(member.lookup.release(identity(name), one.token) for name, one in zip(names, granted, strict=True))
        )

        assert all(cluster.record(name) is None for name in names)
        assert [len(args[2]) for args in calls(member, "release")] == [8]

    run_with_member(scenario)


def test_release_waits_one_attempt_and_never_raises():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        granted = await member.lookup.admit(identity("x"))
        member.wire.losing.add("release")
        began = cluster.now

        await member.lookup.release(identity("x"), granted.token)

        assert cluster.now - began <= LEASE.storage_timeout_s + 0.01

    run_with_member(scenario)


def test_stale_release_keeps_newer_record():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        old = await member.lookup.admit(identity("x"))
        new = await member.lookup.admit(identity("x"))

        await asyncio.gather(member.lookup.release(identity("x"), old.token), member.lookup.release(identity("y"), 1))
        assert cluster.record("x").token == new.token

        await asyncio.gather(
            member.lookup.release(identity("x"), new.token), member.lookup.release(identity("x"), old.token)
        )
        assert cluster.record("x") is None

    run_with_member(scenario)


def test_finds_are_batched():
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        assert await member.call("x") == "ok"
        found, again, nothing = await asyncio.gather(
            member.lookup.find(identity("x")), member.lookup.find(identity("x")), member.lookup.find(identity("y"))
        )

        assert found == again
        assert (found.member_id, found.address, found.live) == (member.id, "one:1", True)
        assert found.token == member.active["x"].token
        assert nothing is None
        assert len(calls(member, "lookup")) == 1

    run_with_member(scenario)


class FaultyAsker:
    is_waiting = True

    def admitted(self, _):
        raise RuntimeError("bug")

    refused = admitted


def test_faulty_result_handler_keeps_record(caplog):
    """The handler may have activated the grain before it raised."""

    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        member.lookup.ask(identity("x"), FaultyAsker())

        assert isinstance(await member.lookup.admit(identity("y")), Granted)
        await asyncio.sleep(0.1)
        assert cluster.record("x").owner == member.id
        assert "claim result handler failed" in caplog.text

    run_with_member(scenario)


def test_faulty_error_handler_spares_other_callers(caplog):
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        member.wire.losing.add("claim")
        member.lookup.ask(identity("x"), FaultyAsker())

        with pytest.raises(StorageUnavailableError, match="had no answer"):
            await member.lookup.admit(identity("x"))
        assert "claim error handler failed" in caplog.text

    run_with_member(scenario)


def test_faulty_release_callback_spares_batch(caplog):
    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        first, second = [await member.lookup.admit(identity(name)) for name in "xy"]

        member.lookup.give_back(identity("x"), first.token, lambda: 1 / 0)
        await member.lookup.release(identity("y"), second.token)

        assert cluster.record("x") is cluster.record("y") is None
        assert "release callback failed" in caplog.text

    run_with_member(scenario)


def test_skipped_release_allows_new_claim(monkeypatch):
    monkeypatch.setattr(claims_module, "RELEASES_WAITING_MAX", 1)

    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        tokens = {name: (await member.lookup.admit(identity(name))).token for name in "xy"}

        await asyncio.gather(*(member.lookup.release(identity(name), token) for name, token in tokens.items()))

        assert (cluster.record("x"), cluster.record("y").token) == (None, tokens["y"])
        assert (await member.lookup.admit(identity("y"))).token > tokens["y"]

    run_with_member(scenario, calls_wait=False)


def test_retry_fails_on_full_queue(monkeypatch):
    monkeypatch.setattr(claims_module, "QUEUED_REQUESTS_MAX", 1)

    async def scenario(cluster: DbLookupCluster, member: DbMember) -> None:
        member.wire.losing.add("claim")
        first = asyncio.create_task(member.lookup.admit(identity("x")))
        await cluster.until(lambda: calls(member, "claim"))
        member.wire.losing.clear()
        member.wire.answers_after_s["claim"] = 2 * LEASE.storage_timeout_s

        others = []
        while not first.done():
            others.append(asyncio.create_task(member.call(f"y{len(others)}")))
            await asyncio.sleep(0.01)
        await asyncio.gather(*others)

        with pytest.raises(OverloadedError, match="the queue is full"):
            await first
        assert await member.call("x") == "ok"

    run_with_member(scenario, calls_wait=False)
