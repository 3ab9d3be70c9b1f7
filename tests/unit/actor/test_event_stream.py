"""EventStream: subscriptions by type, and handlers whose errors do not reach the publisher."""

import asyncio
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Protocol, runtime_checkable

import pytest
from structlog.testing import capture_logs

from dbgrains.actor.messages import Started
from dbgrains.actor.props import Props
from dbgrains.actor.system import ActorSystem
from dbgrains.errors import ConfigError
from tests.support.waiting import until


@dataclass(frozen=True)
class Event:
    number: int


@dataclass(frozen=True)
class Special(Event):
    """A more special event."""


async def test_handler_gets_only_its_type_and_subtypes(system: ActorSystem) -> None:
    events: list[Event] = []
    special: list[Special] = []
    both: list[object] = []
    system.event_stream.subscribe(Event, events.append)
    system.event_stream.subscribe(Special, special.append)
    system.event_stream.subscribe((str, Special), both.append)
    for event in (Event(1), Special(2), "text", 3.0):
        system.event_stream.publish(event)

    assert events == [Event(1), Special(2)]
    assert special == [Special(2)]
    assert both == [Special(2), "text"]


async def test_predicate_filters_events(system: ActorSystem) -> None:
    odd: list[Event] = []
    system.event_stream.subscribe(Event, odd.append, where=lambda event: event.number % 2 == 1)
    for number in range(4):
        system.event_stream.publish(Event(number))

    assert odd == [Event(1), Event(3)]


async def test_unsubscribe_stops_delivery(system: ActorSystem) -> None:
    heard: list[Event] = []
    subscription = system.event_stream.subscribe(Event, heard.append)
    system.event_stream.publish(Event(1))
    subscription.unsubscribe()
    system.event_stream.unsubscribe(subscription)
    system.event_stream.publish(Event(2))

    assert heard == [Event(1)]
    assert len(system.event_stream) == 0


async def test_handler_can_change_subscriptions(system: ActorSystem) -> None:
    heard: list[str] = []

    def first(event: Event) -> None:
        heard.append("first")
        second.unsubscribe()
        system.event_stream.subscribe(Event, lambda event: heard.append("third"))

    system.event_stream.subscribe(Event, first)
    second = system.event_stream.subscribe(Event, lambda event: heard.append("second"))
    system.event_stream.publish(Event(1))

    assert heard == ["first"]


@pytest.mark.parametrize("broken", ["handler", "predicate", "async handler"])
async def test_handler_error_is_logged_and_isolated(system: ActorSystem, broken: str) -> None:
    heard: list[Event] = []

    def fails(event: Any) -> bool:
        raise ValueError("broken")

    async def fails_later(event: Event) -> None:
        raise ValueError("broken")

    where = fails if broken == "predicate" else None
    handler: Any = {"handler": fails, "predicate": heard.append, "async handler": fails_later}[broken]
    system.event_stream.subscribe(Event, handler, where=where)
    good: list[Event] = []
    system.event_stream.subscribe(Event, good.append)
    with capture_logs() as logs:
        for number in range(2):
            system.event_stream.publish(Event(number))
        await until(lambda: len(logs) == 2)

    assert good == [Event(0), Event(1)]
    assert {entry["event"] for entry in logs} == {"event handler failed"}


async def test_async_handler_gets_events_in_order(system: ActorSystem) -> None:
    heard: list[int] = []
    running: list[bool] = []

    async def handler(event: Event) -> None:
        assert not running
        running.append(True)
        await asyncio.sleep(0)
        heard.append(event.number)
        running.pop()

    system.event_stream.subscribe(Event, handler)
    for number in range(50):
        system.event_stream.publish(Event(number))
    await until(lambda: len(heard) == 50)

    assert heard == list(range(50))


async def test_slow_handler_drops_are_counted(system: ActorSystem) -> None:
    go = asyncio.Event()
    heard: list[int] = []

    async def slow(event: Event) -> None:
        await go.wait()
        heard.append(event.number)

    subscription = system.event_stream.subscribe(Event, slow, queue_max=3)
    system.event_stream.publish(Event(0))
    await asyncio.sleep(0)
    for number in range(1, 10):
        system.event_stream.publish(Event(number))
    go.set()
    await until(lambda: len(heard) == 4)

    assert heard == [0, 1, 2, 3]
    assert subscription.dropped == 6
    with pytest.raises(ConfigError, match="queue_max"):
        system.event_stream.subscribe(Event, slow, queue_max=0)


async def test_actor_subscribes_by_pid(system: ActorSystem) -> None:
    heard: list[Any] = []
    pid = system.root.spawn(Props.from_function(lambda context: heard.append(context.message)))
    await until(lambda: heard)
    heard.clear()
    system.event_stream.subscribe(Event, pid)
    system.event_stream.publish(Event(1))
    await until(lambda: heard == [Event(1)])


@pytest.mark.gate
async def test_nothing_runs_after_shutdown() -> None:
    system = ActorSystem()
    cancelled: list[bool] = []

    async def never_ends(event: Event) -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.append(True)
            raise

    system.event_stream.subscribe(Event, never_ends)
    system.event_stream.publish(Event(1))
    system.event_stream.publish(Event(2))
    await asyncio.sleep(0)
    await system.shutdown()

    assert cancelled == [True]
    assert len(system.event_stream) == 0


async def test_swapped_arguments_are_rejected(system: ActorSystem):
    events: list[Event] = []
    system.event_stream.subscribe(Event, events.append)

    with pytest.raises(TypeError, match="expected a class"):
        system.event_stream.subscribe(events.append, Event)
    system.event_stream.publish(Event(1))

    assert events == [Event(1)]


async def test_reused_name_inherits_no_subscription(system: ActorSystem) -> None:
    heard = []

    def audit(context: Any) -> str:
        if isinstance(context.message, Started):
            system.event_stream.subscribe(Event, context.self)
        elif isinstance(context.message, Event):
            heard.append(context.message)
        return "ok"

    await system.root.stop_and_wait(system.root.spawn_named(Props.from_function(audit), "audit"))
    pid = system.root.spawn_named(Props.from_function(audit), "audit")
    await system.root.request_async(pid, "started?")
    system.event_stream.publish(Event(7))
    await system.root.request_async(pid, "done?")

    assert heard == [Event(7)]


async def test_failed_task_group_loses_no_later_event(system: ActorSystem) -> None:
    heard = []

    async def fail() -> None:
        raise ValueError("one task fails")

    async def handler(event: Event) -> None:
        heard.append(event.number)
        if event.number == 1:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        if event.number == 2:
            raise asyncio.CancelledError

    system.event_stream.subscribe(Event, handler)
    for number in range(4):
        system.event_stream.publish(Event(number))

    await until(lambda: heard == [0, 1, 2, 3])


@pytest.mark.gate
async def test_shutdown_drains_events_and_warns_if_stuck() -> None:
    heard = []

    async def handler(event: Event) -> None:
        await (asyncio.Event().wait() if event.number == 3 else asyncio.sleep(0))
        heard.append(event.number)

    with capture_logs() as logs:
        async with ActorSystem() as system:
            system.event_stream.subscribe(Event, handler)
            for number in range(6):
                system.event_stream.publish(Event(number))

    assert heard == [0, 1, 2]
    assert [log["count"] for log in logs if log["event"] == "event handler cancelled: events dropped"] == [2]


async def test_data_protocol_is_checked_per_event(system: ActorSystem) -> None:
    @runtime_checkable
    class HasUser(Protocol):
        user: str

    got = []
    system.event_stream.subscribe(HasUser, lambda event: got.append(event.user))

    for fields in ({}, {"user": "ada"}, {}, {"user": "bob"}):
        system.event_stream.publish(SimpleNamespace(**fields))

    assert got == ["ada", "bob"]


async def test_method_protocol_is_checked_per_event(system: ActorSystem) -> None:
    @runtime_checkable
    class Undoable(Protocol):
        def undo(self) -> str: ...

    got = []
    system.event_stream.subscribe((int, Undoable | float), lambda event: got.append(event.undo()))

    for fields in ({}, {"undo": lambda: "undone"}, {}):
        system.event_stream.publish(SimpleNamespace(**fields))

    assert got == ["undone"]
