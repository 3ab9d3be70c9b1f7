"""Requests to grains: responses, ordering, and the outcome of a failure."""

import asyncio
import itertools
import math
from collections.abc import AsyncIterator

import pytest

from dbgrains import (
    PID,
    ActorFailedError,
    Cluster,
    ConfigError,
    InvalidIdentityError,
    NoReplyError,
    NotHereError,
    Outcome,
    OverloadedError,
    RequestTimeoutError,
    UnknownMessageTypeError,
)
from tests.integration.support.actor_grains import Ask, Diary, Raise, Say, Self, Silent, Wait
from tests.integration.support.clusters import LAYOUTS, caller_in
from tests.support.waiting import until

pytestmark = pytest.mark.parametrize("layout", LAYOUTS)


@pytest.fixture
def diary() -> Diary:
    return Diary()


@pytest.fixture
async def caller(layout: str, diary: Diary) -> AsyncIterator[Cluster]:
    async with caller_in(layout, diary) as caller:
        yield caller


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slow", "quick"])
async def test_grain_retains_state_between_requests(caller, kind):
    assert await caller.request("1", kind, Say("a")) == ["a"]
    assert await caller.request("1", kind, Say("b")) == ["a", "b"]
    assert await caller.request("2", kind, Say("c")) == ["c"]


@pytest.mark.slow
@pytest.mark.parametrize("identity", ["", "a%0Ab", "x" * 1025])
async def test_invalid_name_from_peer_activates_nothing(caller, identity):
    member = caller.member_list.members[0]

    for way in ("@place", "@enter"):
        with pytest.raises(NotHereError):
            await caller.system.root.request_async(PID(member.address, f"{way}/slow/{identity}", member.id), Say("a"))


async def test_grain_sees_its_identity(caller):
    kind, identity, member, pid, name = await caller.request("a/b", "slow", Self())

    assert (kind, identity, name) == ("slow", "a/b", "slow/a/b")
    assert pid.endswith("/@grain/slow/a%2Fb")
    assert member in {m.id for m in caller.member_list.members}


@pytest.mark.parametrize("kind", ["slow", "quick"])
async def test_handler_error_fails_only_request(caller, kind):
    with pytest.raises(ActorFailedError, match="no such luck") as info:
        await caller.request("1", kind, Raise("no such luck"))

    assert (info.value.type_name, info.value.text, info.value.outcome) == ("ValueError", "no such luck", Outcome.RAN)
    assert await caller.request("1", kind, Say("a")) == ["a"]


@pytest.mark.parametrize("kind", ["slow", "quick"])
async def test_missing_response_is_reported_immediately(caller, kind):
    with pytest.raises(NoReplyError):
        await caller.request("1", kind, Silent(), timeout=30.0)

    assert await caller.request_or_none("1", kind, Silent(), timeout=30.0) is None


@pytest.mark.gate
async def test_timed_out_request_may_have_run(caller, diary):
    with pytest.raises(RequestTimeoutError, match=r"Wait to slow/1 got no response.*may have run") as info:
        await caller.request("1", "slow", Wait(), timeout=0.2)

    assert info.value.outcome is Outcome.MAY_HAVE_RUN
    assert await caller.request_or_none("1", "slow", Wait(), timeout=0.06) is None
    diary.door.set()
    assert await caller.request("1", "slow", Say("still there")) == ["still there"]


@pytest.mark.gate
async def test_expired_request_is_not_started(caller, diary):
    first = asyncio.create_task(caller.request("1", "slow", Wait()))
    await until(lambda: diary.waiting)
    loop = asyncio.get_running_loop()
    began = loop.time()
    with pytest.raises(RequestTimeoutError):
        await caller.request("1", "slow", Say("too late"), timeout=0.2)
    # A member counts the time from when it gets the request, at the latest when the caller gives up.
    await until(lambda: loop.time() > began + 2 * 0.2)

    diary.door.set()
    await first
    assert await caller.request("1", "slow", Say("in time")) == ["in time"]


async def test_cancel_does_not_abort_started_turn(caller, diary):
    request = asyncio.create_task(caller.request("1", "slow", Wait("w")))
    await until(lambda: diary.waiting)

    request.cancel()
    with pytest.raises(asyncio.CancelledError):
        await request
    diary.door.set()

    await until(lambda: "w done" in diary.of("1"))


async def the_word_has_arrived(caller: Cluster, diary: Diary) -> None:
    """Wait until earlier messages have reached all members: a link keeps the order of requests and withdrawals."""
    members = {member.id for member in caller.member_list.members}
    for number in itertools.count():
        _, _, member, _, _ = await caller.request(f"other {number}", "slow", Self())
        members.discard(member)
        if not members:
            return


async def test_cancel_removes_queued_request(caller, diary):
    first = asyncio.create_task(caller.request("1", "slow", Wait()))
    await until(lambda: diary.waiting)
    second = asyncio.create_task(caller.request("1", "slow", Say("withdrawn")))
    third = asyncio.create_task(caller.request("1", "slow", Say("stays")))
    await asyncio.sleep(0)

    second.cancel()
    await asyncio.wait({second})
    await the_word_has_arrived(caller, diary)
    diary.door.set()

    assert await first == "waited"
    assert await third == ["stays"]


async def test_callers_own_timeout_applies(caller, diary):
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await caller.request("1", "slow", Wait())

    diary.door.set()


@pytest.mark.parametrize("kind", ["slow", "quick"])
async def test_requests_start_in_order(caller, kind):
    await asyncio.gather(*(caller.request("1", kind, Say(str(number))) for number in range(200)))

    assert await caller.request("1", kind, Say("end")) == [*map(str, range(200)), "end"]


async def test_grain_calls_grain(caller):
    assert await caller.request("1", "slow", Ask("slow", "2", "hello")) == ["hello"]
    assert await caller.request("1", "slow", Ask("quick", "2", "hello")) == ["hello"]


async def test_response_is_handled_in_later_turn(caller, diary):
    assert await caller.request("1", "slow", Ask("slow", "2", "hello", reenter=True)) == ["hello"]


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [0, -1, 0.0, math.nan, math.inf, True, "1", 3_601])
async def test_invalid_timeout_is_rejected(caller, diary, timeout):
    for call in (caller.request, caller.request_or_none):
        with pytest.raises(ConfigError, match="timeout: got"):
            await call("1", "slow", Say("a"), timeout=timeout)
    with pytest.raises(ValueError, match="timeout: got"):
        await caller.get("1", "slow", timeout=timeout)

    assert diary.events == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "identity", "error", "text"),
    [
        ("slow", "", InvalidIdentityError, "identity: got ''"),
        ("", "1", InvalidIdentityError, "kind: got ''"),
        ("slow", "x" * 1025, InvalidIdentityError, "identity: got 1025 bytes"),
        ("k" * 1025, "1", InvalidIdentityError, "kind: got 1025 bytes"),
        ("slow", "é" * 600, InvalidIdentityError, "1200 bytes"),
        ("slow", "a\nb", InvalidIdentityError, "control character U\\+000A at character 1"),
        ("slow", "\ud800", InvalidIdentityError, "lone surrogate"),
        ("slow", 5.0, TypeError, "identity must be str, got float"),
        ("slow", None, TypeError, "identity must be str, got NoneType"),
        ("slow", ["1"], TypeError, "identity must be str, got list"),
        (b"slow", "1", TypeError, "kind must be str, got bytes"),
    ],
)
async def test_invalid_names_are_rejected(caller, kind, identity, error, text):
    with pytest.raises(error, match=text):
        await caller.request(identity, kind, Say("a"))
    with pytest.raises(error, match=text):
        await caller.get(identity, kind)


@pytest.mark.slow
@pytest.mark.parametrize("identity", ["}{", "a/b", " ", "ünï", "%2F", "x" * 1024])
async def test_any_other_string_is_valid_identity(caller, identity):
    assert await caller.request(identity, "slow", Say("a")) == ["a"]
    assert (await caller.request(identity, "slow", Self()))[1] == identity


async def test_headers_pass_through_uninterpreted(caller):
    assert await caller.request("1", "slow", Say("a"), headers={"trace": "x"}) == ["a"]


class Unregistered:
    pass


async def test_unregistered_message_fails_alone(caller, layout):
    if layout == "alone":
        pytest.skip("nothing travels here")
    others = asyncio.gather(*(caller.request(str(n), "slow", Say("a")) for n in range(20)))

    refused = 0
    for number in range(20):
        try:
            await caller.request(str(number), "slow", Unregistered())
        except UnknownMessageTypeError as error:
            assert "Unregistered" in str(error)
            refused += 1
        except NoReplyError:
            pass  # that grain is in this process

    assert refused > 0
    assert await others == [["a"]] * 20


async def test_full_mailbox_rejects_without_wait_queue(layout, diary):
    async with caller_in(layout, diary, config={"waiting_line": None}, mailbox_count_max=3) as caller:
        waiting = [asyncio.create_task(caller.request("1", "slow", Wait()))]
        await until(lambda: diary.waiting)
        waiting += [asyncio.create_task(caller.request("1", "slow", Say(str(n)))) for n in range(3)]
        await asyncio.sleep(0)  # they are in flight, in order

        with pytest.raises(OverloadedError, match="mailbox of grain slow/1 is full") as info:
            await caller.request("1", "slow", Say("too much"), timeout=30.0)

        assert info.value.outcome is Outcome.NOT_STARTED
        assert info.value.retry_after_s > 0
        diary.door.set()
        assert (await asyncio.gather(*waiting))[-1] == ["0", "1", "2"]
