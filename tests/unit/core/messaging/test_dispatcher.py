"""The dispatcher sends no call twice without permission, and no call overtakes an earlier one during a search."""

import asyncio

import pytest

from dbgrains import (
    ActorFailedError,
    ActorSystem,
    ClusterConfig,
    ClusterNotRunningError,
    ConnectionLostError,
    Member,
    MovedError,
    NoMemberForKindError,
    NotHereError,
    Outcome,
    OverloadedError,
    QueueTimeoutError,
    RequestTimeoutError,
)
from dbgrains.core.grains.idempotency_key import with_key
from dbgrains.core.membership.member_list import MemberList
from dbgrains.core.messaging.call import ClusterCall
from dbgrains.core.messaging.dispatcher import Dispatcher
from dbgrains.core.messaging.location_cache import LocationCache
from tests.support.waiting import until
from tests.unit.core.messaging.dispatcher_fakes import (
    CONFIG,
    ME,
    A,
    B,
    FakeLookup,
    FakeRemote,
    NobodyHere,
    Sent,
    SlowLookup,
)


class DispatcherHarness:
    def __init__(self, lookup: FakeLookup, config: ClusterConfig = CONFIG) -> None:
        self.system = ActorSystem("test")
        self.remote = FakeRemote()
        self.lookup = lookup
        self.members = MemberList(self.system.clock.now, lambda change: None)
        self.cache = LocationCache(100, 60.0, self.system.clock.now)
        self.dispatcher = Dispatcher(
            self.system, ME, config, lookup=lookup, members=self.members, cache=self.cache,
            activator=NobodyHere(), remote=self.remote,
        )  # fmt: skip

    def call(self, message: object, *, timeout_s: float = 5.0, repeatable: bool = False) -> ClusterCall:
        call = ClusterCall(
            self.dispatcher, "user", "1", message, timeout_s, with_key(None, "k" if repeatable else None)
        )
        self.dispatcher.dispatch(call)
        return call

    async def sent(self, count: int) -> list[Sent]:
        await until(lambda: len(self.remote.sent) >= count)
        assert len(self.remote.sent) == count
        return self.remote.take()


@pytest.fixture(params=[FakeLookup, SlowLookup], ids=["at once", "slowly"])
async def harness(request):
    harness = DispatcherHarness(request.param())
    yield harness
    await harness.dispatcher.close(ClusterNotRunningError("the end"))
    await harness.system.shutdown()


def moved(member: Member) -> MovedError:
    return MovedError("elsewhere", member_id=member.id, address=member.address)


async def test_first_calls_are_pipelined_in_order(harness):
    calls = [harness.call(n) for n in range(5)]

    sent = await harness.sent(5)

    assert [s.message for s in sent] == [0, 1, 2, 3, 4]
    assert {(s.member_id, s.target) for s in sent} == {("a.0", "@place/user/1")}
    sent[0].call.reply("done")
    assert await calls[0] == "done"
    assert harness.cache.get("user", "1").member_id == "a.0"
    assert not harness.dispatcher.routes


async def test_confirmed_location_targets_activation(harness):
    harness.call(0)
    (await harness.sent(1))[0].call.reply("done")

    harness.call(1)

    assert [(s.member_id, s.target) for s in await harness.sent(1)] == [("a.0", "@place/user/1")]


async def test_redirected_calls_are_resent_in_order(harness):
    for n in range(4):
        harness.call(n)
    sent = await harness.sent(4)

    for attempt in (sent[1], sent[0], sent[3]):
        attempt.call.fail(moved(B))
        harness.call(10 + attempt.message)
    await asyncio.sleep(0.01)
    assert harness.remote.sent == []
    sent[2].call.fail(moved(B))

    again = await harness.sent(7)
    assert {s.member_id for s in again} == {"b.0"}
    assert [s.message for s in again] == [0, 1, 2, 3, 11, 10, 13]


async def test_executed_call_settles_route_for_bounced_calls(harness):
    first, second = harness.call(0), harness.call(1)
    sent = await harness.sent(2)

    sent[1].call.fail(NotHereError("just stopped"))
    sent[0].call.fail(ActorFailedError("raised", type_name="E", text=""))

    with pytest.raises(ActorFailedError):
        await first
    assert [(s.member_id, s.message) for s in await harness.sent(1)] == [("a.0", 1)]
    assert not second.done


async def test_stale_location_is_replaced(harness):
    harness.cache.put("user", "1", "b:1", "b.0")
    call = harness.call(0)
    sent = await harness.sent(1)
    assert (sent[0].member_id, sent[0].target) == ("b.0", "@place/user/1")

    sent[0].call.fail(NotHereError("gone"))

    again = await harness.sent(1)
    assert (again[0].member_id, again[0].target) == ("a.0", "@place/user/1")
    assert harness.cache.get("user", "1") is None
    again[0].call.reply("done")
    assert await call == "done"


async def test_unreachable_member_is_avoided(harness):
    harness.remote.dead = {"a.0"}
    harness.call(0)
    harness.call(1)

    assert [(s.member_id, s.message) for s in await harness.sent(2)] == [("b.0", 0), ("b.0", 1)]


async def test_recovered_member_is_found(harness):
    harness.remote.dead = {"a.0", "b.0"}
    harness.call(0)
    await until(lambda: harness.lookup.asked > 4)
    harness.remote.dead = set()

    assert [s.message for s in await harness.sent(1)] == [0]


@pytest.mark.gate
async def test_redirect_loop_stops_at_deadline(harness):
    hops = 0

    def redirect(address, member_id, target, message, call, deadline, headers):
        """Respond immediately: a deadline that expires during an attempt raises a different error."""
        nonlocal hops
        hops += 1
        call.fail(moved(B if member_id == "a.0" else A))
        return 0

    harness.remote.post_request = redirect
    call = harness.call(0, timeout_s=0.5)

    with pytest.raises(RequestTimeoutError, match="was not delivered within") as info:
        await call
    assert info.value.outcome is Outcome.NOT_STARTED
    assert isinstance(info.value.__cause__, MovedError)
    assert 0 < hops < 500
    assert not harness.dispatcher.routes


async def test_unknown_outcome_is_not_resent_by_default(harness):
    plain, keyed = harness.call(0), harness.call(1, repeatable=True)
    for attempt in await harness.sent(2):
        attempt.call.fail(ConnectionLostError("broke"))

    with pytest.raises(ConnectionLostError):
        await plain
    assert [s.message for s in await harness.sent(1)] == [1]
    assert not keyed.done


async def test_full_queue_error_reaches_caller(harness):
    call = harness.call(0)
    (await harness.sent(1))[0].call.fail(OverloadedError("full", is_final=True))

    with pytest.raises(OverloadedError):
        await call
    assert not harness.dispatcher.routes


async def test_overload_without_wait_queue_is_retried(harness):
    calls = [harness.call(n) for n in range(5)]
    sent = await harness.sent(5)
    for one in sent[2:]:
        one.call.fail(OverloadedError("full"))
    await asyncio.sleep(0.05)
    assert harness.remote.sent == []  # the two in its mailbox come first

    for one in sent[:2]:
        one.call.reply("done")
    again = await harness.sent(3)

    assert [one.message for one in again] == [2, 3, 4]
    for one in again:
        one.call.reply("done")
    assert await asyncio.gather(*calls) == ["done"] * 5
    assert not harness.dispatcher.routes


@pytest.mark.gate
async def test_overload_timeout_names_full_queue(harness):
    harness.remote.is_full = True
    call = harness.call(0, timeout_s=0.2)

    with pytest.raises(QueueTimeoutError, match=r"did not start within 0.2 s.*the mailbox is full"):
        await call


async def test_call_waits_for_host(harness):
    harness.lookup.members = []
    call = harness.call(0)
    await until(lambda: harness.lookup.asked > 2)
    assert harness.remote.sent == []

    harness.lookup.members = [B]
    harness.members.update([B])

    (await harness.sent(1))[0].call.reply("done")
    assert await call == "done"


@pytest.mark.slow
async def test_timeout_reports_missing_host(harness):
    harness.lookup.members = []

    with pytest.raises(NoMemberForKindError, match="No member can host kind 'user'"):
        await harness.call(0, timeout_s=0.5)
    assert not harness.dispatcher.routes
    assert harness.dispatcher.parked.count == 0


async def test_shorter_deadline_gets_same_reason(harness):
    harness.lookup.members = []
    patient = harness.call(0, timeout_s=60.0)

    with pytest.raises(NoMemberForKindError, match="No member can host kind 'user'"):
        await harness.call(1, timeout_s=0.1)
    patient.withdraw()


async def test_cancelled_queued_call_is_never_sent(harness):
    harness.lookup.members = []
    gone, stays = harness.call(0), harness.call(1)
    await asyncio.sleep(0)

    gone.withdraw()
    harness.lookup.members = [A]
    harness.members.update([A])

    assert [s.message for s in await harness.sent(1)] == [1]
    assert harness.remote.cancelled == []
    assert not stays.done


async def test_sent_call_is_cancelled_remotely(harness):
    call = harness.call(0)
    await harness.sent(1)

    call.withdraw()

    assert harness.remote.cancelled == [call.request_id]
    assert not harness.dispatcher.routes


@pytest.mark.slow
async def test_late_response_times_out(harness):
    call = harness.call(0, timeout_s=0.5)
    await harness.sent(1)

    with pytest.raises(RequestTimeoutError, match=r"got no response from a.0 within 0.5 s; it may have run") as info:
        await call
    assert info.value.outcome is Outcome.MAY_HAVE_RUN


async def test_waiting_calls_are_limited():
    harness = DispatcherHarness(
        FakeLookup(), ClusterConfig(waiting_line=None, parked_requests_max=3, retry_min_s=10.0, retry_max_s=10.0)
    )
    harness.lookup.members = []
    calls = [harness.call(n) for n in range(5)]

    for call in calls[3:]:
        with pytest.raises(OverloadedError, match="parked_requests_max"):
            await call
    await harness.dispatcher.close(ClusterNotRunningError("the end"))
    for call in calls[:3]:
        with pytest.raises(Exception, match=r"stopped before the grain was located|the end"):
            await call
    with pytest.raises(ClusterNotRunningError):
        await harness.call(9)
    assert harness.dispatcher.parked.count == 0
    await harness.system.shutdown()
