"""Using the sender of a request that a handler has retained."""

import pytest

from dbgrains import ActorSystem, Props
from dbgrains.actor.mailbox.batching import MessageBatch, batching
from dbgrains.errors import NotHereError, Outcome


async def test_sender_is_key_for_one_request():
    waiting = {}

    def receive(context):
        if isinstance(context.message, str):
            waiting[context.sender] = context.message
            context.respond((waiting[context.sender], len(waiting)))

    async with ActorSystem() as system:
        pid = system.root.spawn(Props.from_function(receive))

        assert [await system.root.request_async(pid, text) for text in "ab"] == [("a", 1), ("b", 2)]


async def test_error_via_envelope_sender_is_not_retryable():
    def receive(context):
        if isinstance(context.message, MessageBatch):
            context.message.envelopes[0].sender.fail(NotHereError("no mailer"))

    async with ActorSystem() as system:
        pid = system.root.spawn(Props.from_function(receive).with_mailbox(batching(5)))
        with pytest.raises(NotHereError) as raised:
            await system.root.request_async(pid, "order")

    assert (raised.value.outcome, raised.value.retryable) == (Outcome.RAN, False)


async def test_response_headers_are_copied(system) -> None:
    def answer(context) -> None:
        context.sender.reply("done", headers := {"place": "1"})
        headers["place"] = "2"

    asked = system.root.request_future(system.root.spawn(Props.from_function(answer, messages_only=True)), "go")

    assert (await asked, asked.headers) == ("done", {"place": "1"})
