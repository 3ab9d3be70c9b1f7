"""Dead letters are counted, published and logged at a limited rate. A waiting sender is notified."""

from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains.actor.context import Context
from dbgrains.actor.dead_letter import DeadLetter, DeadLetterResponse
from dbgrains.actor.messages import Lifecycle, Stop, Unwatch
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.actor.system import ActorSystem
from dbgrains.config import ActorSystemConfig
from dbgrains.errors import NotHereError
from tests.support.waiting import until

NOBODY = PID("local", "nobody")


async def test_dead_letter_is_counted_and_published(system: ActorSystem) -> None:
    letters: list[DeadLetter] = []
    system.event_stream.subscribe(DeadLetter, letters.append)
    system.root.send(NOBODY, "hello", {"key": "value"})

    assert letters == [DeadLetter(NOBODY, "hello", None, {"key": "value"})]
    assert system.dead_letters.count == 1


async def test_requesting_actor_is_notified(system: ActorSystem) -> None:
    told: list[Any] = []

    def receive(context: Context) -> None:
        if context.message == "ask":
            context.request(NOBODY, "question")
        elif not isinstance(context.message, Lifecycle):
            told.append(context.message)

    system.root.send(system.root.spawn(Props.from_function(receive)), "ask")
    await until(lambda: told)

    assert told == [DeadLetterResponse(NOBODY)]


async def test_stopped_actors_cause_no_reply_loop(system: ActorSystem) -> None:
    system.root.request(NOBODY, "hello", PID("local", "nobody either"))

    assert system.dead_letters.count == 2


async def test_log_is_throttled_and_omits_content() -> None:
    config = ActorSystemConfig(dead_letter_log_count_max=2, dead_letter_log_interval_s=30.0)
    async with ActorSystem("test", config) as system:
        with capture_logs() as logs:
            for _ in range(10):
                system.root.send(NOBODY, "a secret")

    assert [entry["event"] for entry in logs].count("dead letter") == 2
    assert "secret" not in str(logs)


async def test_content_is_logged_if_configured() -> None:
    async with ActorSystem("test", ActorSystemConfig(diagnostics=repr)) as system:
        with capture_logs() as logs:
            system.root.send(NOBODY, "no secret")

    assert "no secret" in str(logs)


async def test_failing_description_is_harmless() -> None:
    def describe(message: object) -> str:
        raise AttributeError("user_id")

    async with ActorSystem("test", ActorSystemConfig(diagnostics=describe)) as system:
        with capture_logs() as logs, pytest.raises(NotHereError):
            await system.root.request_async(NOBODY, "hello")

    assert "str (diagnostics raised AttributeError)" in str(logs)


async def test_system_messages_are_not_dead_lettered(system: ActorSystem) -> None:
    for message in (Stop(), Unwatch(NOBODY)):
        system.registry.resolve(NOBODY).post_system(message)

    assert system.dead_letters.count == 0


async def test_poisoning_missing_actor_is_harmless(system: ActorSystem) -> None:
    system.root.poison(NOBODY)
    await system.root.poison_and_wait(NOBODY)


async def test_request_fails_with_not_here(system: ActorSystem) -> None:
    with pytest.raises(NotHereError) as caught:
        await system.root.request_future(NOBODY, "hello")

    assert caught.value.retryable
