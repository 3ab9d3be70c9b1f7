"""Mailbox ordering, overflow and backpressure."""

import asyncio
from typing import Any

import pytest

from dbgrains.actor.context import Context
from dbgrains.actor.dead_letter import DeadLetter
from dbgrains.actor.mailbox import BoundedMailbox, Mailbox, MailboxFactory, Overflow, WaitingMailbox, bounded
from dbgrains.actor.mailbox.batching import MessageBatch, batching
from dbgrains.actor.messages import POISON_PILL, Lifecycle
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.actor.router import RoundRobin, group, pool
from dbgrains.actor.system import ActorSystem
from dbgrains.errors import ConfigError, NoReplyError, NotHereError, Outcome, OverloadedError, RequestTimeoutError
from tests.support.waiting import until
from tests.unit.support.actors import cell_of, echo, name_of


class Blocked:
    """Handles its first message until `go`; then everything."""

    def __init__(self) -> None:
        self.go = asyncio.Event()
        self.seen: list[Any] = []

    async def receive(self, context: Context) -> object:
        if isinstance(context.message, Lifecycle):
            return None
        if not self.seen:
            self.seen.append(context.message)
            await self.go.wait()
        else:
            self.seen.append(context.message)
        return context.message


async def blocked(system: ActorSystem, overflow: str, capacity: int = 2) -> tuple[Blocked, PID]:
    """Spawn a busy actor with an empty bounded mailbox."""
    actor = Blocked()
    pid = system.root.spawn(Props.from_producer(lambda: actor).with_mailbox(bounded(capacity, overflow)))
    system.root.send(pid, "busy")
    await until(lambda: actor.seen == ["busy"])
    return actor, pid


async def test_full_mailbox_rejects_requests(system: ActorSystem) -> None:
    actor, pid = await blocked(system, "error")
    kept = [system.root.request_future(pid, n) for n in range(2)]
    with pytest.raises(OverloadedError, match=r"is full \(2 messages\)") as caught:
        await system.root.request_async(pid, "too many")
    actor.go.set()

    assert [await request for request in kept] == [0, 1]
    assert caught.value.retryable
    assert caught.value.outcome is Outcome.NOT_STARTED
    assert caught.value.retry_after_s > 0


async def test_abandoned_messages_are_purged(system: ActorSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dbgrains.actor.cells.turns.PURGE_INTERVAL_S", 0.01)
    actor, pid = await blocked(system, "wait", 10)
    cell = cell_of(system, pid)

    patient = system.root.request_future(pid, "patient")
    impatient = [system.root.request_async(pid, n, 0.05) for n in range(9)]
    answers = await asyncio.gather(*impatient, return_exceptions=True)
    await until(lambda: len(cell.box or ()) == 1)
    actor.go.set()

    assert {type(answer) for answer in answers} == {RequestTimeoutError}
    assert await patient == "patient"
    assert actor.seen == ["busy", "patient"]


async def test_overflow_drops_newest(system: ActorSystem) -> None:
    lost: list[object] = []
    system.event_stream.subscribe(DeadLetter, lambda letter: lost.append(letter.message))
    actor, pid = await blocked(system, "drop_newest")
    for number in range(4):
        system.root.send(pid, number)
    actor.go.set()
    await until(lambda: len(actor.seen) == 3)

    assert actor.seen == ["busy", 0, 1]
    assert lost == [2, 3]


async def test_overflow_drops_oldest_and_notifies_sender(system: ActorSystem) -> None:
    actor, pid = await blocked(system, Overflow.DROP_OLDEST.value)
    requests = [system.root.request_future(pid, n) for n in range(4)]
    actor.go.set()

    assert [await request for request in requests[2:]] == [2, 3]
    for dropped in requests[:2]:
        with pytest.raises(OverloadedError):
            await dropped
    assert actor.seen == ["busy", 2, 3]


async def test_overflowing_send_is_dead_lettered(system: ActorSystem) -> None:
    actor, pid = await blocked(system, "error", capacity=1)
    before = system.dead_letters.count
    for number in range(3):
        system.root.send(pid, number)

    assert system.dead_letters.count == before + 2
    actor.go.set()


async def test_blocked_senders_resume_in_order(system: ActorSystem) -> None:
    actor, pid = await blocked(system, "wait")
    requests = [asyncio.create_task(system.root.request_async(pid, n)) for n in range(6)]
    sends = [asyncio.create_task(system.root.send_wait(pid, n)) for n in range(6, 9)]
    await until(lambda: len(cell_of(system, pid).box.line or ()) == 7)
    assert not any(task.done() for task in sends)
    last = system.root.request_future(pid, 9)
    actor.go.set()
    await asyncio.gather(*sends)

    assert await asyncio.gather(*requests) == list(range(6))
    assert await last == 9
    assert actor.seen == ["busy", *range(10)]


@pytest.mark.parametrize("way", ["sender middleware", "group", "pool"])
async def test_backpressure_crosses_middleware_and_routers(system: ActorSystem, way: str) -> None:
    actor = Blocked()
    props = Props.from_producer(lambda: actor).with_mailbox(bounded(2, "wait"))
    root = system.root
    if way == "pool":
        pid = root.spawn(pool(props, 1, RoundRobin()))
    elif way == "group":
        pid = root.spawn(group([root.spawn(props)], RoundRobin()))
    else:
        pid = root.spawn(props)
        root = root.with_sender_middleware(lambda context, to, envelope, send: send(context, to, envelope))
    busy = asyncio.create_task(root.request_async(pid, "busy"))
    await until(lambda: actor.seen == ["busy"])

    requests = [asyncio.create_task(root.request_async(pid, n)) for n in range(6)]
    sends = [asyncio.create_task(root.send_wait(pid, n)) for n in range(6, 9)]
    await asyncio.sleep(0)
    actor.go.set()

    assert await asyncio.gather(busy, *requests) == ["busy", *range(6)]
    await asyncio.gather(*sends)
    await until(lambda: actor.seen == ["busy", *range(9)])


async def test_blocked_send_times_out_as_unstarted(system: ActorSystem) -> None:
    actor, pid = await blocked(system, "wait", capacity=1)
    system.root.send(pid, "waits")
    with pytest.raises(RequestTimeoutError, match=r"was full \(1 messages\)") as caught:
        await system.root.send_wait(pid, "no room", timeout=0.05)
    with pytest.raises(RequestTimeoutError):
        await system.root.request_async(pid, "no room", 0.05)
    actor.go.set()
    await system.root.poison_and_wait(pid)

    assert caught.value.outcome is Outcome.NOT_STARTED
    assert actor.seen == ["busy", "waits"]


@pytest.mark.parametrize("mailbox", [bounded(2, "wait"), batching(2)])
async def test_enqueued_message_outlives_send_timeout(system: ActorSystem, mailbox: MailboxFactory) -> None:
    handled: list[object] = []
    go = asyncio.Event()

    async def work(context: Context) -> None:
        batch = context.message
        messages = batch.messages if isinstance(batch, MessageBatch) else [batch]
        if "busy" in messages:
            await go.wait()
        handled.extend(message for message in messages if isinstance(message, str))

    pid = system.root.spawn(Props.from_function(work).with_mailbox(mailbox))
    system.root.send(pid, "busy")
    await asyncio.sleep(0)
    await system.root.send_wait(pid, "patient", timeout=0.01)
    its_end = system.now() + 0.01
    await until(lambda: system.now() > its_end)

    go.set()

    await until(lambda: handled == ["busy", "patient"])


async def test_cancelled_sender_leaves_wait_queue(system: ActorSystem) -> None:
    actor, pid = await blocked(system, "wait", capacity=1)
    system.root.send(pid, "waits")
    first = asyncio.create_task(system.root.send_wait(pid, "first"))
    second = asyncio.create_task(system.root.send_wait(pid, "second"))
    await asyncio.sleep(0)
    first.cancel()
    actor.go.set()
    await second
    await until(lambda: actor.seen == ["busy", "waits", "second"])


async def test_stop_releases_blocked_senders(system: ActorSystem) -> None:
    actor, pid = await blocked(system, "wait", capacity=1)
    system.root.send(pid, "waits")
    line = [asyncio.create_task(system.root.send_wait(pid, n)) for n in range(3)]
    request = asyncio.create_task(system.root.request_async(pid, "hello"))
    await asyncio.sleep(0)
    system.root.stop(pid)
    actor.go.set()
    await asyncio.gather(*line)

    with pytest.raises(NotHereError):
        await request
    assert actor.seen == ["busy"]


async def test_send_wait_without_backpressure_is_plain_send(system: ActorSystem) -> None:
    pid = system.root.spawn(Props.from_function(echo))
    await system.root.send_wait(pid, "hello")
    before = system.dead_letters.count
    await system.root.send_wait(PID("local", "nobody"), "hello")

    assert system.dead_letters.count == before + 1


async def test_poison_pill_ignores_capacity(system: ActorSystem) -> None:
    for overflow in ("error", "drop_newest", "drop_oldest", "wait"):
        actor, pid = await blocked(system, overflow, capacity=1)
        system.root.send(pid, "waits")
        system.root.poison(pid)
        system.root.send(pid, "more")
        actor.go.set()
        await until(lambda pid=pid: system.registry.get(pid.id) is None)  # type: ignore[misc]


async def test_poison_pill_follows_blocked_senders(system: ActorSystem) -> None:
    actor, pid = await blocked(system, "wait")
    requests = [system.root.request_future(pid, number) for number in range(6)]

    system.root.poison(pid)
    assert cell_of(system, pid).will_stop
    late = system.root.request_future(pid, "late")
    actor.go.set()

    assert [await request for request in requests] == list(range(6))
    with pytest.raises(NotHereError):
        await late


async def test_handed_off_message_uses_capacity(system: ActorSystem) -> None:
    pid = system.root.spawn(Props.from_function(echo).with_mailbox(bounded(1)))
    cell = cell_of(system, pid)
    await until(lambda: cell.is_idle)
    system.in_turn = True  # as inside a turn: everything is queued
    first, second = system.root.request_future(pid, 1), system.root.request_future(pid, 2)
    system.in_turn = False

    assert await first == 1
    with pytest.raises(OverloadedError):
        await second


async def test_handed_off_message_causes_backpressure(system: ActorSystem) -> None:
    pid = system.root.spawn(Props.from_function(echo).with_mailbox(bounded(1, "wait")))
    cell = cell_of(system, pid)
    await until(lambda: cell.is_idle)
    system.in_turn = True  # as inside a turn: everything is queued
    first = system.root.request_future(pid, 1)
    system.in_turn = False

    assert await system.root.request_async(pid, 2) == 2
    assert await first == 1


async def test_mailbox_exists_only_while_needed(system: ActorSystem) -> None:
    actor, pid = await blocked(system, "error")
    cell = cell_of(system, pid)
    system.root.send(pid, "waits")
    assert len(cell.box or ()) == 1
    actor.go.set()
    await until(lambda: cell.is_idle)

    assert cell.box is None


async def test_permanent_mailbox_sees_every_message(system: ActorSystem) -> None:
    pushed: list[object] = []

    class Sees(Mailbox):
        def push(self, item: Any) -> Any:
            pushed.append(item[0])
            return super().push(item)

    pid = system.root.spawn(Props.from_function(echo).with_mailbox(Sees, always=True))
    for number in range(3):
        assert await system.root.request_async(pid, number) == number

    assert pushed == [0, 1, 2]
    assert isinstance(cell_of(system, pid).box, Sees)


async def test_system_messages_take_priority(system: ActorSystem) -> None:
    seen: list[str] = []
    go = asyncio.Event()

    async def receive(context: Context) -> object:
        seen.append(name_of(context.message))
        if context.message == "block":
            await go.wait()
        return 1

    pid = system.root.spawn(Props.from_function(receive))
    system.root.send(pid, "block")
    system.root.send(pid, "never")
    await until(lambda: "block" in seen)
    system.root.stop(pid)
    go.set()
    await until(lambda: system.registry.get(pid.id) is None)

    assert seen == ["Started", "block", "Stopping", "Stopped"]


@pytest.mark.parametrize("capacity", [0, -1, 1.5, True, None])
def test_invalid_capacity_is_rejected(capacity: Any) -> None:
    with pytest.raises(ConfigError, match="mailbox capacity"):
        bounded(capacity)
    with pytest.raises(ValueError, match="sometimes"):
        bounded(1, "sometimes")


def test_mailbox_reports_contents() -> None:
    box, waiting = BoundedMailbox(2, Overflow.DROP_OLDEST), WaitingMailbox(3)
    box.push(("a", None, None, None))
    box.push((POISON_PILL, None, None, None))

    assert repr(box) == "BoundedMailbox(2/2, drop_oldest)"
    assert repr(waiting) == "WaitingMailbox(0/3, wait)"
    assert repr(Mailbox()) == "Mailbox(0)"
    assert [item[0] for item in box.drain()] == ["a", POISON_PILL]


async def test_poison_pill_request_fails_without_reply(system: ActorSystem) -> None:
    pid = system.root.spawn(Props.from_function(echo))

    with pytest.raises(NoReplyError, match="use poison_and_wait"):
        await system.root.request_async(pid, POISON_PILL)
