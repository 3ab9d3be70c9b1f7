"""Children, timers and continuations of an actor stop with its lease. After that the actor only cleans up."""

import asyncio
from typing import Any

import pytest

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.context import Context
from dbgrains.actor.fence import Fence
from dbgrains.actor.messages import Lifecycle, Started, Stopped
from dbgrains.actor.pid import PID
from dbgrains.actor.process import ReplyTo
from dbgrains.actor.props import Props
from dbgrains.actor.router import BroadcastMessage, RoundRobin, group, pool
from dbgrains.actor.supervision import AlwaysRestart
from dbgrains.actor.system import ActorSystem
from dbgrains.errors import FencedError, Outcome
from tests.support.waiting import until
from tests.unit.actor.fences import Lease, fenced
from tests.unit.support.actors import name_of


@pytest.fixture
def lease() -> Lease:
    return Lease()


class Parent:
    """Spawns what it is given."""

    def __init__(self, props: Props) -> None:
        self.props = props
        self.child: PID | None = None

    def receive(self, context: Context) -> Any:
        if isinstance(context.message, Started):
            self.child = context.spawn(self.props)
        return None


def child_of(cell: ActorCell) -> PID:
    return cell.children[0]


def spawned(system: ActorSystem, props: Props, fence: Fence) -> ActorCell:
    """A started actor behind `fence` with one child."""
    return fenced(system, Parent(props).receive, fence)


def recording(seen: list[object]) -> Props:
    def receive(context: Context) -> object:
        if not isinstance(context.message, Lifecycle):
            seen.append(context.message)
        return "answered"

    return Props.from_function(receive)


@pytest.mark.parametrize("shape", ["child", "grandchild", "pool", "group"])
async def test_children_suspend_and_resume_with_parent(system: ActorSystem, lease: Lease, shape: str) -> None:
    seen: list[object] = []
    worker = recording(seen)
    props = {
        "child": lambda: worker,
        "grandchild": lambda: Props.from_function(Parent(worker).receive),
        "pool": lambda: pool(worker, 3, RoundRobin()),
        "group": lambda: group([system.root.spawn(worker)], RoundRobin()),
    }[shape]()
    parent = spawned(system, props, lease.fence)
    target = child_of(parent)
    if shape == "grandchild":
        cell = system.registry.get(target.id)
        assert isinstance(cell, ActorCell)
        await until(lambda: cell.children)
        target = child_of(cell)
    assert await system.root.request_async(target, 0) == "answered"

    lease.run_out()
    requests = [system.root.request_future(target, number) for number in range(1, 4)]
    await asyncio.sleep(0.01)
    assert seen == [0]

    lease.renew()
    assert [await request for request in requests] == ["answered"] * 3
    assert sorted(seen) == [0, 1, 2, 3]


async def test_children_follow_parent_to_new_fence(system: ActorSystem, lease: Lease) -> None:
    seen: list[object] = []
    parent = spawned(system, Props.from_function(Parent(recording(seen)).receive), lease.fence)
    middle = system.registry.get(child_of(parent).id)
    assert isinstance(middle, ActorCell)
    await until(lambda: middle.children)
    lease.run_out()
    request = system.root.request_future(child_of(middle), "hello")

    other = Lease()
    parent.change_fence(other.fence)

    assert await request == "answered"
    lease.renew()
    other.run_out()
    system.root.send(child_of(middle), "too late")
    await asyncio.sleep(0.01)
    assert seen == ["hello"]


async def test_child_is_fenced_outside_its_turns(system: ActorSystem, lease: Lease) -> None:
    contexts: list[Context] = []
    seen: list[object] = []
    other = system.root.spawn(recording(seen))

    def receive(context: Context) -> None:
        contexts.append(context)
        if not isinstance(context.message, Lifecycle):
            kept.append(context.sender)

    kept: list[Any] = []
    parent = spawned(system, Props.from_function(receive), lease.fence)
    first, second = (system.root.request_future(child_of(parent), n) for n in range(2))
    await until(lambda: len(kept) == 2)
    assert contexts[0].may_act

    lease.run_out()
    assert not contexts[0].may_act
    with pytest.raises(FencedError):
        contexts[0].send(other, "late")
    kept[0].reply("late")
    with pytest.raises(FencedError):
        await first

    lease.renew()
    await system.root.stop_and_wait(child_of(parent))
    kept[1].reply("the child has ended, and what it belongs to lives")
    assert "lives" in await second
    assert seen == []


async def test_fenced_actor_only_cleans_up(system: ActorSystem, lease: Lease) -> None:
    told: dict[str, list[str]] = {"parent": [], "child": []}

    def diary(name: str) -> Any:
        def receive(context: Context) -> None:
            told[name].append(name_of(context.message))
            if name == "parent" and isinstance(context.message, Started):
                context.spawn(Props.from_function(diary("child")))

        return receive

    cell = fenced(system, diary("parent"), lease.fence)
    await until(lambda: told["child"])
    lease.run_out()
    await system.root.stop_and_wait(cell.self)

    assert told == {"parent": ["Started", "Stopped"], "child": ["Started", "Stopped"]}


async def test_restart_waits_for_open_fence(system: ActorSystem, lease: Lease) -> None:
    told: list[str] = []

    def receive(context: Context) -> object:
        told.append(name_of(context.message))
        if context.message == "fail":
            lease.run_out()
            raise ValueError("broken")
        return "fine"

    props = Props.from_function(receive).with_guardian_supervisor(AlwaysRestart())
    cell = ActorCell(system, props, "failing", fence=lease.fence)
    system.registry.add(cell.id, cell)
    cell.start()
    system.root.send(cell.self, "fail")
    request = system.root.request_future(cell.self, "hello")
    await asyncio.sleep(0.01)
    assert told == ["Started", "fail"]

    lease.renew()

    assert await request == "fine"
    assert told == ["Started", "fail", "Restarting", "Started", "hello"]


async def test_stop_before_restart_runs_cleanup(system: ActorSystem, lease: Lease) -> None:
    told: list[str] = []

    def receive(context: Context) -> None:
        told.append(name_of(context.message))
        if context.message == "fail":
            lease.run_out()
            raise ValueError("broken")

    cell = fenced(system, receive, lease.fence)
    system.root.send(cell.self, "fail")
    await asyncio.sleep(0.01)

    await system.root.stop_and_wait(cell.self)
    lease.renew()
    await asyncio.sleep(0.01)

    assert told == ["Started", "fail", "Stopped"]


async def test_aborted_actor_cleans_up_after_its_turn(system: ActorSystem) -> None:
    told: list[str] = []
    go = asyncio.Event()

    async def stubborn(context: Context) -> None:
        told.append(name_of(context.message))
        while context.message == "wait" and not go.is_set():
            try:
                await go.wait()
            except asyncio.CancelledError:
                told.append("ignored")

    async def with_a_child(context: Context) -> None:
        if isinstance(context.message, Started):
            context.spawn(Props.from_function(lambda context: children.append(name_of(context.message))))
        await stubborn(context)

    children: list[str] = []
    pid = system.root.spawn(Props.from_function(with_a_child))
    cell = system.registry.get(pid.id)
    assert isinstance(cell, ActorCell)
    system.root.send(pid, "wait")
    await until(lambda: system.workers.waiting_turns == 1)
    cell.stop_cell()
    cell.abort(FencedError("over"))
    await until(lambda: told[-1] == "ignored")

    cell.cut_off()
    assert cell.is_stopped
    await until(lambda: children == ["Started", "Stopping", "Stopped"])
    assert told == ["Started", "wait", "ignored"]
    go.set()

    await until(lambda: told == ["Started", "wait", "ignored", "Stopped"])
    assert cell.actor is None


async def test_abort_cancels_child_turns_but_not_cleanup(system: ActorSystem, lease: Lease) -> None:
    log: list[str] = []
    go = asyncio.Event()

    async def works(context: Context) -> None:
        if context.message == "work":
            try:
                await asyncio.Event().wait()
            finally:
                log.append("the child's turn ended")

    async def parent(context: Context) -> None:
        if isinstance(context.message, Started):
            context.spawn(Props.from_function(works))
        if isinstance(context.message, Stopped):
            log.append("cleaning up")
            await go.wait()
            log.append("clean")

    cell = fenced(system, parent, lease.fence)
    await until(lambda: cell.children)
    request = system.root.request_future(child_of(cell), "work")
    await until(lambda: system.workers.waiting_turns == 1)

    cell.change_fence(Fence(lambda: 0.0))
    cell.stop_cell()
    cell.abort(FencedError("the lease is lost"))
    with pytest.raises(FencedError) as lost:
        await request
    assert lost.value.outcome is Outcome.MAY_HAVE_RUN
    await until(lambda: log[-1] == "cleaning up")
    cell.abort(FencedError("the lease is lost"))
    go.set()

    await until(lambda: cell.is_stopped)
    assert log == ["the child's turn ended", "cleaning up", "clean"]


@pytest.mark.parametrize("repeats", [False, True])
async def test_timer_due_while_fenced_is_not_lost(system: ActorSystem, lease: Lease, repeats: bool) -> None:
    ticks: list[object] = []

    def receive(context: Context) -> None:
        if isinstance(context.message, Started):
            if repeats:
                context.timers.send_repeatedly(0.01, context.self, "tick")
            else:
                context.timers.send_once(0.01, context.self, "tick")
        elif not isinstance(context.message, Lifecycle):
            ticks.append(context.message)

    cell = fenced(system, receive, lease.fence)
    lease.run_out()
    await asyncio.sleep(0.05)
    assert ticks == []
    lease.renew()

    await until(lambda: ticks)
    assert cell.may_act
    assert isinstance(cell.sender, ReplyTo | None)


async def test_response_via_router_turn_is_copied(system: ActorSystem, lease: Lease) -> None:
    def flush(context: ActorCell) -> None:
        if context.message == "flush":
            rows = [1]
            context.send(context.sender, rows)
            rows.clear()

    router = child_of(spawned(system, pool(Props.from_function(flush), 1, RoundRobin()), lease.fence))

    assert await system.root.request_async(router, BroadcastMessage("flush")) == [1]
