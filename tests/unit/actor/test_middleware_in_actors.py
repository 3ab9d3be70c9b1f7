"""Middleware, context decorators and behaviors in a running actor system."""

import asyncio
from contextlib import nullcontext
from typing import Any

import pytest

from dbgrains.actor.behavior import Behavior
from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.cells.status import MAY_WAIT
from dbgrains.actor.context import Context
from dbgrains.actor.mailbox import Envelope
from dbgrains.actor.messages import Lifecycle, Started
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props, SpawnCall
from dbgrains.actor.system import ActorSystem
from dbgrains.errors import ActorFailedError, ConfigError, NoReplyError
from tests.support.waiting import until


def cell_of(system: ActorSystem, pid: PID) -> ActorCell:
    cell = system.registry.get(pid.id)
    assert isinstance(cell, ActorCell)
    return cell


def counting(seen: list[object]) -> Any:
    def count(context: Context, next: Any) -> object:
        seen.append(context.message)
        return next(context)

    return count


async def echo(context: Context) -> object:
    if isinstance(context.message, Lifecycle):
        return None
    if context.message == "fail":
        raise ValueError("as asked")
    return context.message


async def slow_echo(context: Context) -> object:
    await asyncio.sleep(0)
    return await echo(context)


@pytest.mark.parametrize("receive", [echo, slow_echo])
async def test_receive_middleware_is_transparent(system: ActorSystem, receive: Any) -> None:
    seen: list[object] = []
    plain = system.root.spawn(Props.from_function(receive))
    wrapped = system.root.spawn(Props.from_function(receive).with_receive_middleware(counting(seen)))

    assert await system.root.request_async(wrapped, "hello") == "hello"
    with pytest.raises(ActorFailedError):
        await system.root.request_async(wrapped, "fail")
    assert await system.root.request_async(wrapped, "again") == "again"

    assert [m for m in seen if isinstance(m, str)] == ["hello", "fail", "again"]
    assert [type(m).__name__ for m in seen if isinstance(m, Lifecycle)] == ["Started", "Restarting", "Started"]
    await until(lambda: cell_of(system, plain).is_idle and cell_of(system, wrapped).is_idle)
    assert cell_of(system, plain)._status & MAY_WAIT == cell_of(system, wrapped)._status & MAY_WAIT


async def test_async_middleware_wraps_sync_actor(system: ActorSystem) -> None:
    async def patient(context: Context, next: Any) -> object:
        await asyncio.sleep(0)
        result = await next(context)
        await asyncio.sleep(0)
        return result

    pid = system.root.spawn(Props.from_function(echo).with_receive_middleware(patient))

    assert await system.root.request_async(pid, "hello") == "hello"
    with pytest.raises(ActorFailedError, match="as asked"):
        await system.root.request_async(pid, "fail")


async def test_swallowed_request_raises_no_reply(
    system: ActorSystem,
) -> None:
    pid = system.root.spawn(Props.from_function(echo).with_receive_middleware(lambda context, next: None))

    with pytest.raises(NoReplyError):
        await system.root.request_async(pid, "hello")


async def test_actor_sees_decorated_context(system: ActorSystem) -> None:
    class Traced:
        def __init__(self, context: Context, name: str) -> None:
            self._context = context
            self.name = name

        def __getattr__(self, attribute: str) -> Any:
            return getattr(self._context, attribute)

    class Named:
        def receive(self, context: Any) -> object:
            return None if isinstance(context.message, Lifecycle) else (context.name, context.actor is self)

    def decorate(name: str) -> Any:
        return lambda context: Traced(context, name + getattr(context, "name", ""))

    pid = system.root.spawn(Props.from_producer(Named).with_context_decorator(decorate("outer "), decorate("inner")))

    assert await system.root.request_async(pid, "who?") == ("outer inner", True)


async def test_sender_middleware_covers_all_sends(system: ActorSystem) -> None:
    got: list[tuple[object, dict[str, str]]] = []

    def receiver(context: Context) -> object:
        if not isinstance(context.message, Lifecycle):
            got.append((context.message, dict(context.headers)))
        return "ok"

    target = system.root.spawn(Props.from_function(receiver))

    def stamp(context: Any, to: Any, envelope: Envelope, next: Any) -> None:
        next(context, to, envelope.with_header("stamp", "1"))

    async def sends(context: Context) -> object:
        if context.message == "go":
            context.send(target, "send")
            context.request(target, "request")
            await context.request_async(target, "request_async")
            await context.request_future(target, "request_future")
            context.forward(target)
        return None

    pid = system.root.spawn(Props.from_function(sends).with_sender_middleware(stamp))

    assert await system.root.request_async(pid, "go") == "ok"
    assert [message for message, _ in got] == ["send", "request", "request_async", "request_future", "go"]
    assert all(headers == {"stamp": "1"} for _, headers in got)


async def test_spawn_middleware_can_change_actor(system: ActorSystem) -> None:
    from dataclasses import replace

    def rename(call: SpawnCall, next: Any) -> PID:
        pid: PID = next(replace(call, id=f"{call.id}-renamed"))
        return pid

    pid = system.root.spawn_named(Props.from_function(echo).with_spawn_middleware(rename), "name")

    assert pid.id == "name-renamed"
    assert await system.root.request_async(pid, "hello") == "hello"


class Door:
    """Shut until it is opened; counts knocks while shut."""

    def __init__(self) -> None:
        self.behavior = Behavior(self.shut)
        self.knocks = 0

    def receive(self, context: Context) -> object:
        return self.behavior(context)

    def shut(self, context: Context) -> object:
        match context.message:
            case "open":
                self.behavior.become_stacked(self.opened)
                return "opened"
            case "knock":
                self.knocks += 1
                return self.knocks
        return None

    def opened(self, context: Context) -> object:
        match context.message:
            case "shut":
                self.behavior.unbecome_stacked()
                return "shut"
            case "knock":
                return "come in"
        return None


async def test_behavior_switches_and_resets_on_restart(system: ActorSystem) -> None:
    pid = system.root.spawn(Props.from_producer(Door))

    answers = [await system.root.request_async(pid, m) for m in ("knock", "open", "knock", "shut", "knock")]
    assert answers == [1, "opened", "come in", "shut", 2]

    cell_of(system, pid).restart(ValueError("for a change"))
    await until(lambda: cell_of(system, pid).is_idle)
    assert await system.root.request_async(pid, "knock") == 1


async def test_behavior_works_as_actor(system: ActorSystem) -> None:
    started: list[object] = []

    def make() -> Behavior:
        async def first(context: Context) -> object:
            if isinstance(context.message, Started):
                started.append(context.message)
                return None
            await asyncio.sleep(0)
            behavior.become(lambda context: "second")
            return "first"

        behavior = Behavior(first)
        return behavior

    pid = system.root.spawn(Props.from_producer(make))

    assert [await system.root.request_async(pid, "hello") for _ in range(3)] == ["first", "second", "second"]
    assert len(started) == 1


async def test_delayed_messages_arrive_while_sender_waits(system: ActorSystem):
    got = []

    def note(context):
        if isinstance(context.message, str):
            got.append(context.message)
        return len(got)

    def delay(context, target, envelope, following):
        asyncio.get_running_loop().call_soon(following, context, target, envelope)

    receiver, root = system.root.spawn(Props.from_function(note)), system.root.with_sender_middleware(delay)
    await root.send_wait(receiver, "told")
    answer = await root.request_async(receiver, "asked", 1.0)

    assert (got, answer) == (["told", "asked"], 2)


async def test_sender_middleware_gets_own_copy(system: ActorSystem):
    got = []

    def note(context):
        if isinstance(context.message, list):
            got.append(context.message)

    def stamp_and_delay(context, target, envelope, following):
        envelope.message.append("stamp")
        asyncio.get_running_loop().call_soon(following, context, target, envelope)

    receiver, root = system.root.spawn(Props.from_function(note)), system.root.with_sender_middleware(stamp_and_delay)
    message = [0]
    for number in range(3):
        message[0] = number
        root.send(receiver, message)
    await until(lambda: len(got) == 3)

    assert (got, message) == ([[0, "stamp"], [1, "stamp"], [2, "stamp"]], [2])


def forgets_to_return(context: Context, next: Any) -> object:
    turn = next(context)
    return None if context.message == "forget" else turn


async def forgets_to_await(context: Context, next: Any) -> object:
    turn = next(context)
    return None if context.message == "forget" else await turn


@pytest.mark.parametrize("middleware", [forgets_to_return, forgets_to_await])
async def test_dropped_result_of_next_fails_message(system, middleware):
    pid = system.root.spawn(Props.from_function(slow_echo).with_receive_middleware(middleware))

    with pytest.raises(ActorFailedError, match=f"{middleware.__name__}.*must return or await"):
        await system.root.request_async(pid, "forget")
    assert await system.root.request_async(pid, "next") == "next"


async def test_sync_middleware_catches_around_async_actor(system):
    def translate(context, next):
        try:
            return next(context)
        except PermissionError:
            return "denied"

    def guard(context, next):
        if context.message == "secret":
            raise PermissionError
        return next(context)

    pid = system.root.spawn(Props.from_function(slow_echo).with_receive_middleware(translate, guard))

    assert [await system.root.request_async(pid, one) for one in ("secret", "open")] == ["denied", "open"]


@pytest.mark.parametrize("layers", [1, 2])
@pytest.mark.parametrize("waits", [False, True])
async def test_future_as_response_is_not_awaited(system, layers, waits):
    async def promise(context):
        return asyncio.get_running_loop().create_future()

    async def late_promise(context):
        await asyncio.sleep(0)
        return await promise(context)

    async def passes(context, next):
        return await next(context)

    props = Props.from_function(late_promise if waits else promise, messages_only=True)
    pid = system.root.spawn(props.with_receive_middleware(*[passes] * layers))

    assert asyncio.isfuture(await system.root.request_async(pid, "promise"))


async def test_async_middleware_can_return_turn_future(system):
    async def shields(context, next):
        return asyncio.shield(next(context))

    pid = system.root.spawn(Props.from_function(slow_echo).with_receive_middleware(shields))

    assert [await system.root.request_async(pid, one) for one in (1, 2)] == [1, 2]


async def test_root_rejects_async_sender_middleware(system):
    async def sign(context, target, envelope, next):
        next(context, target, envelope)

    with pytest.raises(ConfigError, match="with_sender_middleware"):
        system.root.with_sender_middleware(sign)


@pytest.mark.parametrize("way", ["send", "send_wait", "request_async", "request_future"])
async def test_mutation_after_next_is_not_delivered(system, way):
    got = []

    def note(context):
        got.append(context.message)
        return "noted"

    def change(context, target, envelope, next):
        next(context, target, envelope)
        envelope.message.append("late")

    pid = system.root.spawn(Props.from_function(note, messages_only=True))
    if sending := getattr(system.root.with_sender_middleware(change), way)(pid, ["early"]):
        await sending

    await until(lambda: got)
    assert got == [["early"]]


async def test_sender_middleware_response_is_copied(system):
    cached = [1]
    root = system.root.with_sender_middleware(lambda context, target, envelope, next: envelope.sender.reply(cached))

    (await root.request_async(system.pid_of("prices"), "all")).append(2)
    (await root.request_future(system.pid_of("prices"), "all")).append(3)

    assert cached == [1]


@pytest.mark.parametrize(("shields", "raises"), [(True, False), (True, True), (False, False), (False, True)])
async def test_abandoned_handler_causes_warning(system: ActorSystem, shields, raises, caplog):
    may_end = asyncio.Event()

    async def receive(context):
        await may_end.wait()

    async def impatient(context, next):
        if isinstance(context.message, Lifecycle):
            return await next(context)
        try:
            return await asyncio.wait_for(asyncio.shield(next(context)) if shields else next(context), 0.01)
        except TimeoutError:
            if raises:
                raise
            return "too slow"

    pid = system.root.spawn(Props.from_function(receive, messages_only=True).with_receive_middleware(impatient))

    with pytest.raises(ActorFailedError) if raises else nullcontext():
        assert await system.root.request_async(pid, "job") == "too slow"
    assert ("has left a handler running" in caplog.text) == shields
    may_end.set()
    await system.root.stop_and_wait(pid)
