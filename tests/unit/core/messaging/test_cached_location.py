"""Calls to a cached location, which may be stale."""

import asyncio

import pytest

from dbgrains import ActorFailedError, ConnectionLostError, NotHereError, Outcome
from dbgrains.errors import InvalidIdentityError, RequestTimeoutError
from tests.support.waiting import until
from tests.unit.core.messaging.dispatcher_fakes import Caller, call_of, running


@pytest.fixture
async def caller():
    async with running(Caller()) as caller:
        yield caller


async def test_cached_location_is_used_directly(caller):
    asked = caller.ask("hello")
    await until(lambda: caller.sent.sent)

    (sent,) = caller.sent.take()
    assert (sent.member_id, sent.target) == ("b.0", "@place/user/1")
    sent.call.reply("done")
    assert await asked == "done"
    sent.call.reply("again")
    assert caller.cache.statistics().hits == 1


async def test_stale_location_reroutes_calls_in_order(caller):
    asked = [caller.ask(number) for number in range(3)]
    await until(lambda: len(caller.sent.sent) == 3)
    for sent in reversed(caller.sent.take()):
        sent.call.fail(NotHereError("it has gone"))

    await until(lambda: len(caller.sent.sent) == 3)
    again = caller.sent.take()

    assert [(sent.member_id, sent.target, sent.message) for sent in again] == [
        ("a.0", "@place/user/1", number) for number in range(3)
    ]
    for sent in again:
        sent.call.reply(sent.message)
    assert await asyncio.gather(*asked) == [0, 1, 2]


@pytest.mark.parametrize("request_of", [str, call_of], ids=["message", "method"])
async def test_unknown_outcome_is_not_retried(caller, request_of):
    asked = caller.ask(request_of("pay"))
    await until(lambda: caller.sent.sent)

    caller.sent.take()[0].call.fail(ConnectionLostError("cut"))

    with pytest.raises(ConnectionLostError):
        await asked
    assert caller.sent.sent == []


@pytest.mark.parametrize("method", ["total", "close"])
async def test_idempotent_method_retries_unknown_outcome(caller, method):
    asked = caller.ask(call_of(method))
    await until(lambda: caller.sent.sent)

    caller.sent.take()[0].call.fail(ConnectionLostError("cut"))

    await until(lambda: caller.sent.sent)
    (again,) = caller.sent.take()
    again.call.reply("done")
    assert await asked == "done"


@pytest.mark.gate
async def test_unstarted_retry_keeps_unknown_outcome(caller):
    asked = caller.ask(call_of("close"), 0.3)
    await until(lambda: caller.sent.sent)
    caller.sent.take()[0].call.fail(ConnectionLostError("cut"))

    with pytest.raises(ConnectionLostError) as caught:
        while not asked.done():
            for sent in caller.sent.take():
                sent.call.fail(NotHereError("nobody there"))
            await asyncio.sleep(0.001)
        await asked

    assert caught.value.outcome is Outcome.MAY_HAVE_RUN
    assert "nobody there" in caught.value.__notes__[0]


async def test_grain_error_keeps_location(caller):
    asked = caller.ask("divide")
    await until(lambda: caller.sent.sent)

    caller.sent.take()[0].call.fail(ActorFailedError("by zero", type_name="ZeroDivisionError", text=""))

    with pytest.raises(ActorFailedError):
        await asked
    assert caller.cache.get("user", "1").member_id == "b.0"


async def test_timeout_names_kind_identity_and_member(caller):
    asked = caller.ask("slow")
    await until(lambda: caller.sent.sent)

    caller.sent.take()[0].call.fail(RequestTimeoutError("swept"))

    with pytest.raises(RequestTimeoutError, match=r"user/1 got no response from b\.0 within 5 s"):
        await asked


async def test_cancellation_reaches_sent_call(caller):
    asked = caller.ask("never mind")
    await until(lambda: caller.sent.sent)
    sent = caller.sent.take()[0]

    asked.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asked

    assert sent.call.abandoned
    assert caller.sent.cancelled == [sent.call.request_id]
    sent.call.reply("late")


async def test_down_member_triggers_new_lookup(caller):
    asked = caller.ask(0)
    await until(lambda: caller.sent.sent)
    caller.sent.take()[0].call.reply(0)
    await asked
    caller.sent.dead = {"b.0"}

    asked = caller.ask(1)
    await until(lambda: caller.sent.sent)

    (sent,) = caller.sent.take()
    assert (sent.member_id, sent.target) == ("a.0", "@place/user/1")
    sent.call.reply(1)
    assert await asked == 1


async def test_cancellation_reaches_rerouted_call(caller):
    asked = caller.ask("wait")
    await until(lambda: caller.sent.sent)
    caller.sent.take()[0].call.fail(NotHereError("it has gone"))
    await until(lambda: caller.sent.sent)
    again = caller.sent.take()[0].call

    asked.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asked

    await until(lambda: again.abandoned)
    assert again.request_id in caller.sent.cancelled
    assert not caller.dispatcher.routes


@pytest.mark.parametrize(
    ("kind", "identity", "error"),
    [
        ("user", "", InvalidIdentityError),
        ("user", "1\n", InvalidIdentityError),
        ("user\n", "1", InvalidIdentityError),
        ("user", ["1"], TypeError),
        (["user"], "1", TypeError),
    ],
)
async def test_names_are_validated_unless_both_are_cached(caller, kind, identity, error):
    with pytest.raises(error, match=r"^(kind|identity)\b"):
        await caller.request(identity, kind, "hello")
    assert not caller.sent.sent
