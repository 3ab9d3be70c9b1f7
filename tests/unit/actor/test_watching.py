"""Watching: exactly one `Terminated` when an actor is gone."""

import asyncio

import pytest

from dbgrains.actor.context import Context
from dbgrains.actor.messages import Lifecycle, Stopping, Terminated, TerminatedWhy, Unwatch, Watch
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Process
from dbgrains.actor.props import Props
from dbgrains.actor.system import ActorSystem
from tests.support.waiting import until
from tests.unit.support.actors import cell_of, echo


class Watcher:
    def __init__(self) -> None:
        self.heard: list[Terminated] = []

    def receive(self, context: Context) -> object:
        match context.message:
            case ("watch", PID() as pid):
                context.watch(pid)
            case ("unwatch", PID() as pid):
                context.unwatch(pid)
            case Terminated() as terminated:
                self.heard.append(terminated)
        return "ok"


def watcher(system: ActorSystem) -> tuple[Watcher, PID]:
    actor = Watcher()
    return actor, system.root.spawn(Props.from_producer(lambda: actor))


async def test_watcher_is_notified_once(system: ActorSystem) -> None:
    actor, pid = watcher(system)
    target = system.root.spawn(Props.from_function(echo))
    for _ in range(3):
        await system.root.request_async(pid, ("watch", target))
    await system.root.stop_and_wait(target)
    await until(lambda: actor.heard)
    await system.root.request_async(pid, "settle")

    assert actor.heard == [Terminated(target, TerminatedWhy.STOPPED)]


async def test_watching_missing_actor_gives_not_found(system: ActorSystem) -> None:
    actor, pid = watcher(system)
    never, target = PID("local", "never"), system.root.spawn(Props.from_function(echo))
    await system.root.stop_and_wait(target)
    for gone in (never, target):
        await system.root.request_async(pid, ("watch", gone))
    await until(lambda: len(actor.heard) == 2)

    assert actor.heard == [Terminated(gone, TerminatedWhy.NOT_FOUND) for gone in (never, target)]


async def test_unwatch_stops_notification(system: ActorSystem) -> None:
    actor, pid = watcher(system)
    target = system.root.spawn(Props.from_function(echo))
    await system.root.request_async(pid, ("watch", target))
    await system.root.request_async(pid, ("unwatch", target))
    await system.root.stop_and_wait(target)
    await system.root.request_async(pid, "settle")

    assert actor.heard == []


async def test_unwatch_drops_in_flight_termination(
    system: ActorSystem,
) -> None:
    heard: list[Terminated] = []
    go = asyncio.Event()
    target = system.root.spawn(Props.from_function(echo))

    async def receive(context: Context) -> object:
        if context.message == "watch":
            context.watch(target)
        elif context.message == "unwatch late":
            await go.wait()
            context.unwatch(target)
        elif isinstance(context.message, Terminated):
            heard.append(context.message)
        return 1

    pid = system.root.spawn(Props.from_function(receive))
    await system.root.request_async(pid, "watch")
    late = system.root.request_future(pid, "unwatch late")
    await until(lambda: system.workers.waiting_turns == 1)
    await system.root.stop_and_wait(target)
    go.set()
    await late
    await system.root.request_async(pid, "settle")

    assert heard == []


async def test_termination_overtakes_queue(system: ActorSystem) -> None:
    order: list[str] = []
    go = asyncio.Event()
    target = system.root.spawn(Props.from_function(echo))

    async def receive(context: Context) -> object:
        if context.message == "block":
            context.watch(target)
            await go.wait()
        elif not isinstance(context.message, Lifecycle):
            order.append(type(context.message).__name__)
        return 1

    pid = system.root.spawn(Props.from_function(receive))
    system.root.send(pid, "block")
    await until(lambda: system.workers.waiting_turns == 1)
    last = system.root.request_future(pid, "after")
    await system.root.stop_and_wait(target)
    go.set()
    await last

    assert order == ["Terminated", "str"]


async def test_termination_carries_watched_pid(system: ActorSystem) -> None:
    system.address = "here:1"
    actor, pid = watcher(system)
    target = system.root.spawn(Props.from_function(echo))
    spelled = PID("local", target.id)
    assert target != spelled
    await system.root.request_async(pid, ("watch", spelled))
    await system.root.stop_and_wait(target)
    await until(lambda: actor.heard)

    assert actor.heard == [Terminated(spelled, TerminatedWhy.STOPPED)]


async def test_stopped_watcher_unwatches(system: ActorSystem) -> None:
    _, pid = watcher(system)
    target = system.root.spawn(Props.from_function(echo))
    await system.root.request_async(pid, ("watch", target))
    await system.root.stop_and_wait(pid)
    extras = cell_of(system, target)._rare

    assert extras is not None
    assert not extras.watchers


async def test_parent_is_notified_only_if_watching(system: ActorSystem) -> None:
    heard: list[object] = []

    def parent(context: Context) -> object:
        if isinstance(context.message, Terminated):
            heard.append(context.message.who)
        elif isinstance(context.message, bool):
            child = context.spawn(Props.from_function(echo))
            if context.message:
                context.watch(child)
            return child
        return 1

    pid = system.root.spawn(Props.from_function(parent))
    quiet, watched = await system.root.request_async(pid, False), await system.root.request_async(pid, True)
    await system.root.stop_and_wait(quiet)
    await system.root.stop_and_wait(watched)
    await until(lambda: heard)

    assert heard == [watched]


async def test_mutual_watchers_can_stop(system: ActorSystem) -> None:
    (_, one), (_, two) = watcher(system), watcher(system)
    await system.root.request_async(one, ("watch", two))
    await system.root.request_async(two, ("watch", one))
    system.root.stop(one)
    system.root.stop(two)

    await until(lambda: len(system.registry) == 0)


async def test_remote_watch_uses_remote_layer(system: ActorSystem) -> None:
    class Proxy(Process):
        def __init__(self) -> None:
            self.got: list[object] = []

        def post_system(self, message: object) -> None:
            self.got.append(message)

    proxy, far = Proxy(), PID("far:1", "$1")
    system.registry.remote = lambda pid: proxy
    actor, pid = watcher(system)
    await system.root.request_async(pid, ("watch", far))
    cell = cell_of(system, pid)
    cell.post_system(Terminated(far, TerminatedWhy.ADDRESS_TERMINATED))
    await until(lambda: actor.heard)
    cell.post_system(Terminated(far, TerminatedWhy.ADDRESS_TERMINATED))
    await system.root.request_async(pid, ("watch", far))
    await system.root.request_async(pid, ("unwatch", far))

    assert actor.heard == [Terminated(far, TerminatedWhy.ADDRESS_TERMINATED)]
    assert proxy.got == [Watch(pid), Watch(pid), Unwatch(pid)]


async def test_watch_during_stop_fires_once_stopped(system: ActorSystem) -> None:
    go = asyncio.Event()

    async def slow_stop(context: Context) -> object:
        if isinstance(context.message, Stopping):
            await go.wait()
        return 1

    actor, pid = watcher(system)
    target = system.root.spawn(Props.from_function(slow_stop))
    await system.root.request_async(target, "hello")
    system.root.stop(target)
    await until(lambda: system.workers.waiting_turns == 1)
    await system.root.request_async(pid, ("watch", target))
    assert actor.heard == []
    go.set()
    await until(lambda: actor.heard)

    assert actor.heard == [Terminated(target)]


@pytest.mark.parametrize("unwatches", [False, True])
async def test_termination_keeps_watch_on_successor(system: ActorSystem, unwatches) -> None:
    heard = []

    async def replace(context: Context) -> object:
        if isinstance(context.message, Terminated):
            heard.append(context.message.why)
        elif context.message == "replace":
            context.watch(first := context.spawn_named(Props.from_function(echo), "db"))
            await context.stop_and_wait(first)
            if unwatches:
                context.unwatch(first)
            context.watch(second := context.spawn_named(Props.from_function(echo), "db"))
            return second
        return len(heard)

    parent = system.root.spawn(Props.from_function(replace))
    child = await system.root.request_async(parent, "replace")
    before = await system.root.request_async(parent, "count")
    await system.root.stop_and_wait(child)

    assert (before, await system.root.request_async(parent, "count")) == ((0, 1) if unwatches else (1, 2))
