"""A call to an unconfirmed location is sent immediately. Later calls stay in order if the location was wrong."""

import asyncio

import pytest

from dbgrains import (
    ConnectionLostError,
    InvalidIdentityError,
    MovedError,
    OverloadedError,
)
from tests.support.waiting import until
from tests.unit.core.messaging.dispatcher_fakes import ME, Caller, running


@pytest.fixture
async def caller():
    async with running(Caller()) as caller:
        caller.cache.forget("user", "1")
        yield caller


async def test_response_caches_location(caller):
    asked = caller.ask("hello")
    await until(lambda: caller.sent.sent)

    (sent,) = caller.sent.take()
    assert (sent.member_id, sent.target) == ("a.0", "@place/user/1")
    assert len(caller.cache) == 0
    sent.call.reply("done")

    assert await asked == "done"
    assert caller.cache.get("user", "1").member_id == "a.0"
    assert caller.dispatcher.routes == {}


async def test_later_calls_follow_redirect_in_order(caller):
    asked = [caller.ask(number) for number in range(3)]
    await until(lambda: len(caller.sent.sent) == 3)
    wrong = caller.sent.take()
    assert {sent.member_id for sent in wrong} == {"a.0"}

    first, *others = wrong
    for sent in [*others, first]:
        sent.call.fail(MovedError("it is there", member_id="b.0", address="b:1"))
    asked.append(caller.ask(3))
    await until(lambda: len(caller.sent.sent) == 4)

    right = caller.sent.take()
    assert [(sent.member_id, sent.message) for sent in right] == [("b.0", number) for number in range(4)]
    for sent in right:
        sent.call.reply(sent.message)
    assert await asyncio.gather(*asked) == [0, 1, 2, 3]
    assert caller.cache.get("user", "1").member_id == "b.0"


async def test_unknown_outcome_reaches_caller(caller):
    asked = caller.ask("pay")
    await until(lambda: caller.sent.sent)

    caller.sent.take()[0].call.fail(ConnectionLostError("cut"))

    with pytest.raises(ConnectionLostError):
        await asked
    assert caller.sent.sent == []
    assert caller.dispatcher.routes == {}


async def test_cancellation_resets_first_call(caller):
    asked = caller.ask("never mind")
    await until(lambda: caller.sent.sent)
    sent = caller.sent.take()[0]

    asked.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asked
    assert caller.sent.cancelled == [sent.call.request_id]
    sent.call.reply("late")
    assert len(caller.cache) == 0

    again = caller.ask("now")
    await until(lambda: caller.sent.sent)
    (sent,) = caller.sent.take()
    sent.call.reply("done")
    assert await again == "done"


async def test_send_queue_rejection_fails_fast(caller, monkeypatch):
    def refuse(address, member_id, target, message, call, deadline, headers) -> int:
        call.fail(OverloadedError("the outbox is full", is_final=True))
        return 0

    monkeypatch.setattr(caller.sent, "post_request", refuse)

    with pytest.raises(OverloadedError):
        await caller.ask("hello")
    assert caller.dispatcher.routes == {}


async def test_local_owner_needs_one_lookup(caller, monkeypatch):
    placed = []

    def place(kind, identity, message, sender, headers, deadline) -> None:
        placed.append((kind, identity, message))
        sender.reply("done")

    monkeypatch.setattr(caller.dispatcher.activator, "post_request", place, raising=False)
    caller.dispatcher.lookup.members = [ME]

    assert await caller.ask("hello") == "done"

    assert placed == [("user", "1", "hello")]
    assert caller.dispatcher.lookup.asked == 1


@pytest.mark.parametrize(("identity", "kind"), [("", "user"), ("1", ""), ("a\nb", "user"), ("1", "x" * 1025)])
async def test_names_are_validated_before_sending(caller, identity: str, kind: str):
    with pytest.raises(InvalidIdentityError):
        await caller.request(identity, kind, "hello")

    assert caller.sent.sent == []


async def test_cancelled_move_stops_waiting(caller):
    caller.dispatcher.on_rejected = lambda *_: asyncio.Event().wait()  # no newer member ever joins
    moving = asyncio.create_task(caller._move_to_newer("1", "user", ("a.0",), 5.0))
    await until(lambda: caller.dispatcher.parked.count)

    moving.cancel()
    await asyncio.wait((moving,))

    assert not caller.dispatcher.parked.count
