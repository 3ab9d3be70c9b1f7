"""Actors that receive their messages in batches."""

import asyncio
from typing import Any

import pytest

from dbgrains.actor.context import Context
from dbgrains.actor.dead_letter import DeadLetter
from dbgrains.actor.mailbox import Overflow, bounded
from dbgrains.actor.mailbox.batching import MessageBatch, batching
from dbgrains.actor.messages import NotInfluenceReceiveTimeout, ReceiveTimeout, Started, Stopped
from dbgrains.actor.process import ReplyTo
from dbgrains.actor.props import Props
from dbgrains.actor.router import Broadcast, group
from dbgrains.actor.system import ActorSystem
from dbgrains.errors import (
    ActorFailedError,
    ConfigError,
    DbgrainsError,
    NoReplyError,
    NotHereError,
    Outcome,
    OverloadedError,
    RequestTimeoutError,
)
from tests.support.waiting import until
from tests.unit.support.actors import in_virtual_time


class Collector:
    """Keeps the batches that it was given; waits before each while `hold` is not set."""

    def __init__(self) -> None:
        self.batches: list[list[object]] = []
        self.others: list[str] = []
        self.hold = asyncio.Event()
        self.answer: object = None
        self.error: Exception | None = None

    async def receive(self, context: Context) -> object:
        message = context.message
        if not isinstance(message, MessageBatch):
            self.others.append(repr(message))
            return None
        self.batches.append(message.messages)
        await self.hold.wait()
        if self.error is not None:
            raise self.error
        return self.answer


def spawn(system: ActorSystem, collector: Collector, batch_max: int, **kwargs: Any) -> Any:
    mailbox = batching(batch_max, **kwargs)
    return system.root.spawn(Props.from_producer(lambda: collector).with_mailbox(mailbox))


def test_batch_resets_receive_timeout_like_its_messages() -> None:
    class Quiet(NotInfluenceReceiveTimeout):
        pass

    async def scenario(system: ActorSystem) -> None:
        timeouts = 0

        def receive(context: Context) -> None:
            nonlocal timeouts
            if isinstance(context.message, Started):
                context.set_receive_timeout(8.0)
            timeouts += isinstance(context.message, ReceiveTimeout)

        pid = system.root.spawn(Props.from_function(receive).with_mailbox(batching(10)))
        for messages, is_idle in (([Quiet(), "busy"], False), ([Quiet()], True)):
            for _ in range(7):
                for message in messages:
                    system.root.send(pid, message)
                await asyncio.sleep(5.0)
            assert bool(timeouts) is is_idle

    in_virtual_time(scenario)


async def test_backlog_arrives_as_one_ordered_batch(system: ActorSystem) -> None:
    collector = Collector()
    pid = spawn(system, collector, 100)
    system.root.send(pid, 0)
    await until(lambda: collector.batches)

    for number in range(1, 21):
        system.root.send(pid, number)
    collector.hold.set()

    await until(lambda: len(collector.batches) == 2)
    assert collector.batches == [[0], list(range(1, 21))]


async def test_batch_size_is_limited(system: ActorSystem) -> None:
    collector = Collector()
    collector.hold.set()
    pid = spawn(system, collector, 8)

    for number in range(20):
        system.root.send(pid, number)

    await until(lambda: sum(map(len, collector.batches)) == 20)
    assert [len(batch) for batch in collector.batches] == [8, 8, 4]
    assert [number for batch in collector.batches for number in batch] == list(range(20))


async def test_single_message_is_batch_of_one(system: ActorSystem) -> None:
    collector = Collector()
    collector.hold.set()

    system.root.send(spawn(system, collector, 8), "only")

    await until(lambda: collector.batches == [["only"]])


async def test_one_response_serves_whole_batch(system: ActorSystem) -> None:
    collector = Collector()
    collector.answer = "done"
    pid = spawn(system, collector, 8)
    requests = [system.root.request_future(pid, number) for number in range(5)]
    system.root.send(pid, "no request")

    collector.hold.set()

    assert await asyncio.gather(*requests) == ["done"] * 5


async def test_each_caller_gets_own_response(system: ActorSystem) -> None:
    collector = Collector()
    collector.answer = ["done"]
    pid = spawn(system, collector, 8)
    requests = [system.root.request_future(pid, number) for number in range(3)]
    collector.hold.set()

    first, *others = await asyncio.gather(*requests)
    first.append("read")

    assert others == [["done"]] * 2


async def test_requests_can_get_individual_responses(system: ActorSystem) -> None:
    def square(context: Context) -> None:
        if isinstance(context.message, MessageBatch):
            for envelope in context.message.envelopes:
                if isinstance(envelope.sender, ReplyTo) and envelope.message != 3:
                    envelope.sender.reply(envelope.message**2)  # type: ignore[operator]

    pid = system.root.spawn(Props.from_function(square).with_mailbox(batching(8)))
    requests = [system.root.request_future(pid, number) for number in range(5)]

    answers = await asyncio.gather(*requests, return_exceptions=True)

    assert [a for a in answers if isinstance(a, int)] == [0, 1, 4, 16]
    assert isinstance(answers[3], NoReplyError)


async def test_failed_batch_fails_all_requests(system: ActorSystem) -> None:
    collector = Collector()
    collector.error = ValueError("no room on disk")
    collector.hold.set()
    pid = spawn(system, collector, 8)
    requests = [system.root.request_future(pid, number) for number in range(3)]

    answers = await asyncio.gather(*requests, return_exceptions=True)

    assert all(isinstance(answer, ActorFailedError) for answer in answers)


async def test_poison_pill_stays_between_batches(system: ActorSystem) -> None:
    collector = Collector()
    pid = spawn(system, collector, 8)
    system.root.send(pid, 0)
    await until(lambda: collector.batches)
    system.root.send(pid, 1)
    system.root.poison(pid)
    late = system.root.request_future(pid, 2)

    collector.hold.set()

    with pytest.raises(NotHereError):
        await late
    assert collector.batches == [[0], [1]]
    await until(lambda: repr(Stopped()) in collector.others)


async def test_receive_timeout_is_not_wrapped(system: ActorSystem) -> None:
    seen: list[object] = []

    def receive(context: Context) -> None:
        seen.append(context.message)
        context.set_receive_timeout(0.01)

    system.root.spawn(Props.from_function(receive).with_mailbox(batching(8)))

    await until(lambda: any(isinstance(message, ReceiveTimeout) for message in seen))
    assert not any(isinstance(message, MessageBatch) for message in seen)


async def test_expired_request_is_not_batched(system: ActorSystem) -> None:
    collector = Collector()
    pid = spawn(system, collector, 8)
    system.root.send(pid, 0)
    await until(lambda: collector.batches)
    hasty = system.root.request_future(pid, "hasty", 0.01)
    withdrawn = system.root.request_future(pid, "withdrawn")
    system.root.send(pid, "patient")

    withdrawn.cancel()
    with pytest.raises(RequestTimeoutError):
        await hasty
    collector.hold.set()

    await until(lambda: len(collector.batches) == 2)
    assert collector.batches[1] == ["patient"]


async def test_capacity_counts_messages_not_batches(system: ActorSystem) -> None:
    collector = Collector()
    pid = spawn(system, collector, 8, inner=bounded(3, Overflow.ERROR))
    system.root.send(pid, 0)
    await until(lambda: collector.batches)
    requests = [system.root.request_future(pid, number) for number in range(1, 6)]
    collector.answer = "done"
    collector.hold.set()

    answers = await asyncio.gather(*requests, return_exceptions=True)

    assert answers[:3] == ["done"] * 3
    assert all(isinstance(answer, OverloadedError) for answer in answers[3:])


async def test_stop_rejects_each_queued_message(system: ActorSystem) -> None:
    collector = Collector()
    dead: list[DeadLetter] = []
    system.event_stream.subscribe(DeadLetter, dead.append)
    pid = spawn(system, collector, 8)
    system.root.send(pid, 0)
    await until(lambda: collector.batches)
    system.root.send(pid, 1)
    request = system.root.request_future(pid, 2)

    system.root.stop(pid)
    collector.hold.set()

    with pytest.raises(NotHereError):
        await request
    assert [letter.message for letter in dead] == [1, 2]


def test_zero_batch_size_is_rejected() -> None:
    with pytest.raises(ConfigError, match="batch_max"):
        batching(0)


async def test_request_in_started_batch_may_have_run(system: ActorSystem) -> None:
    may_end = asyncio.Event()

    async def receive(context: Context) -> None:
        await may_end.wait()

    pid = system.root.spawn(Props.from_function(receive, messages_only=True).with_mailbox(batching(10)))

    with pytest.raises(RequestTimeoutError) as caught:
        await system.root.request_async(pid, "hello", 0.1)
    may_end.set()

    assert caught.value.outcome is Outcome.MAY_HAVE_RUN


@pytest.mark.parametrize("is_later", [False, True])
async def test_requesting_actors_get_response_as_message(system: ActorSystem, is_later: bool) -> None:
    got: list[object] = []

    def writes(context: Context) -> object:
        if not isinstance(context.message, MessageBatch):
            return None
        answer = f"wrote {context.message.messages}"
        if not is_later:
            return answer
        sender = context.sender
        assert isinstance(sender, ReplyTo)
        context.reenter_after(asyncio.sleep(0), lambda _: sender.reply(answer))
        return None

    writer = system.root.spawn(Props.from_function(writes).with_mailbox(batching(10)))

    def asks(context: Context) -> None:
        if context.message == "go":
            context.request(writer, 1)
            context.request(writer, 2)
        elif isinstance(context.message, str):
            got.append(context.message)

    system.root.send(system.root.spawn(Props.from_function(asks)), "go")

    await until(lambda: got == ["wrote [1, 2]"] * 2)


@pytest.mark.parametrize("way", ["forwarded and answered", "broadcast"])
async def test_batch_runs_after_another_actor_responded(system: ActorSystem, way: str) -> None:
    collector = Collector()
    collector.hold.set()
    writer = spawn(system, collector, 10)

    def accepts(context: Context) -> str:
        if way == "forwarded and answered":
            context.forward(writer)
        return "accepted"

    front = system.root.spawn(Props.from_function(accepts, messages_only=True))
    if way == "broadcast":
        front = system.root.spawn(group([front, writer], Broadcast()))

    system.root.send(front, 1)
    assert await system.root.request_async(front, 2) == "accepted"
    await system.root.poison_and_wait(writer)

    assert [message for batch in collector.batches for message in batch] == [1, 2]  # a time slice may split the batch


async def test_forwarded_batch_runs_without_its_caller(system: ActorSystem) -> None:
    collector = Collector()
    collector.hold.set()
    writer = system.root.spawn(Props.from_producer(lambda: collector))

    def passes_on(context: Context) -> None:
        context.forward(writer)
        request.cancel()

    front = system.root.spawn(Props.from_function(passes_on, messages_only=True).with_mailbox(batching(10)))
    system.root.send(front, 1)
    request = system.root.request_future(front, 2)
    await system.root.poison_and_wait(front)
    await system.root.poison_and_wait(writer)

    assert collector.batches == [[1, 2]]


async def test_rejected_mixed_batch_is_dead_lettered(system):
    may_go_on = asyncio.Event()

    async def write(context):
        await may_go_on.wait()

    writer = system.root.spawn(Props.from_function(write).with_mailbox(bounded(1, "error")))
    system.root.send(writer, "fills the mailbox")
    front = Props.from_function(lambda context: context.forward(writer), messages_only=True)
    pid = system.root.spawn(front.with_mailbox(batching(10)))
    system.root.send(pid, "sent")

    with pytest.raises(DbgrainsError, match="is full"):
        await system.root.request_future(pid, "asked")
    may_go_on.set()

    assert system.dead_letters.count == 1
