"""`reenter_after`: a later turn with the current message."""

import asyncio
from typing import Any

import pytest

from dbgrains.actor.context import Context
from dbgrains.actor.fence import Fence
from dbgrains.actor.messages import Lifecycle
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.actor.system import ActorSystem
from dbgrains.errors import ActorFailedError, NoReplyError, RequestCancelledError, StoppedError
from tests.support.waiting import until
from tests.unit.support.actors import cell_of, echo


class Reenters:
    """Waits for `future` outside of its turns, then runs `callback`."""

    def __init__(self, callback: Any) -> None:
        self.future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.callback = callback
        self.seen: list[object] = []

    def receive(self, context: Context) -> object:
        if isinstance(context.message, Lifecycle):
            return None
        if context.message == "fail":
            raise ValueError("told to")
        if context.message in ("one", "two"):
            context.reenter_after(self.future, lambda done: self.callback(context, done))
            return None
        self.seen.append(context.message)
        return context.message


def spawn(system: ActorSystem, actor: Any) -> PID:
    return system.root.spawn(Props.from_producer(lambda: actor))


async def test_callback_keeps_message_sender_and_headers(system: ActorSystem) -> None:
    actor = Reenters(lambda context, done: (context.message, context.headers["key"], done.result()))
    pid = spawn(system, actor)
    first = system.root.request_future(pid, "one", headers={"key": "1"})
    second = system.root.request_future(pid, "two", headers={"key": "2"})
    assert await system.root.request_async(pid, "between") == "between"  # other turns run during the wait
    actor.future.set_result("done")

    assert await first == ("one", "1", "done")
    assert await second == ("two", "2", "done")


async def test_callback_can_await_respond_and_reenter(system: ActorSystem) -> None:
    async def again(context: Context, done: asyncio.Future[Any]) -> None:
        await asyncio.sleep(0)
        context.reenter_after(
            asyncio.sleep(0, "second"), lambda later: context.respond((done.result(), later.result()))
        )

    actor = Reenters(again)
    request = system.root.request_future(spawn(system, actor), "one")
    actor.future.set_result("first")

    assert await request == ("first", "second")


async def test_coroutine_error_reaches_callback(system: ActorSystem) -> None:
    async def fails() -> None:
        raise ValueError("inside")

    def receive(context: Context) -> None:
        if not isinstance(context.message, Lifecycle):
            context.reenter_after(fails(), lambda done: f"handled {done.exception()}")

    assert await system.root.request_async(
        spawn(system, type("A", (), {"receive": staticmethod(receive)})()), "go"
    ) == ("handled inside")


async def test_callback_error_fails_request_and_actor(system: ActorSystem) -> None:
    actor = Reenters(lambda context, done: done.result())
    pid = spawn(system, actor)
    request = system.root.request_future(pid, "one")
    await system.root.request_async(pid, "settle")
    actor.future.set_exception(ValueError("inside"))

    with pytest.raises(ActorFailedError, match="ValueError: inside"):
        await request


async def test_callback_without_response_is_error(system: ActorSystem) -> None:
    actor = Reenters(lambda context, done: None)
    request = system.root.request_future(spawn(system, actor), "one")
    actor.future.set_result(None)

    with pytest.raises(NoReplyError):
        await request


@pytest.mark.parametrize("end", ["stop", "restart"])
async def test_callback_does_not_outlive_incarnation(system: ActorSystem, end: str) -> None:
    called: list[object] = []
    actor = Reenters(lambda context, done: called.append(done))
    pid = spawn(system, actor)
    request = system.root.request_future(pid, "one")
    await system.root.request_async(pid, "settle")
    if end == "stop":
        await system.root.stop_and_wait(pid)
    else:
        with pytest.raises(ActorFailedError):
            await system.root.request_async(pid, "fail")
        await system.root.request_async(pid, "hello")
    with pytest.raises(RequestCancelledError, match="stopped before it responded to str"):
        await request
    actor.future.set_result(1)
    await asyncio.sleep(0)

    assert called == []


async def test_stop_cancels_only_owned_task(system: ActorSystem) -> None:
    cancelled: list[str] = []

    async def work() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.append("coroutine")
            raise

    theirs = asyncio.get_running_loop().create_future()

    def receive(context: Context) -> object:
        if context.message == "go":
            context.reenter_after(work(), lambda done: None)
            context.reenter_after(theirs, lambda done: None)
            context.respond("started")
        return None

    pid = spawn(system, type("A", (), {"receive": staticmethod(receive)})())
    await system.root.request_async(pid, "go")
    await asyncio.sleep(0)
    await system.root.stop_and_wait(pid)
    await until(lambda: cancelled == ["coroutine"])

    assert not theirs.cancelled()


async def test_awaited_request_does_not_block_actor(system: ActorSystem) -> None:
    target = system.root.spawn(Props.from_function(echo))

    def receive(context: Context) -> object:
        if context.message == "ask":
            context.reenter_after(
                context.request_future(target, "question"), lambda done: f"{context.message}: {done.result()}"
            )
            return None
        return None if isinstance(context.message, Lifecycle) else context.message

    pid = spawn(system, type("A", (), {"receive": staticmethod(receive)})())

    assert await system.root.request_async(pid, "ask") == "ask: question"


async def test_callback_waits_for_open_fence(system: ActorSystem) -> None:
    fence = Fence(lambda: 0.0, 1.0)
    actor = Reenters(lambda context, done: done.result())
    pid = spawn(system, actor)
    cell = cell_of(system, pid)
    cell.change_fence(fence)
    request = system.root.request_future(pid, "one")
    await system.root.request_async(pid, "settle")
    fence.shut()
    actor.future.set_result("late")
    await until(lambda: "parked=1" in repr(fence))
    assert not request.done
    fence.extend(1.0)

    assert await request == "late"


async def test_reenter_after_stop_raises(system: ActorSystem) -> None:
    errors: list[Exception] = []

    def receive(context: Context) -> object:
        if type(context.message).__name__ == "Stopped":
            try:
                context.reenter_after(asyncio.get_running_loop().create_future(), lambda done: None)
            except StoppedError as error:
                errors.append(error)
        return 1

    await system.root.stop_and_wait(spawn(system, type("A", (), {"receive": staticmethod(receive)})()))

    assert len(errors) == 1


async def test_captured_message_can_get_later_response(system: ActorSystem) -> None:
    kept: list[Any] = []

    async def receive(context: Context) -> object:
        if context.message == "release":
            for captured in kept:
                context.apply(captured)
                context.respond(f"late {context.message}")
            return None
        if not isinstance(context.message, Lifecycle):
            kept.append(context.capture())
        return None

    pid = system.root.spawn(Props.from_function(receive))
    requests = [system.root.request_future(pid, n) for n in range(3)]
    await until(lambda: len(kept) == 3)
    system.root.send(pid, "release")

    assert [await request for request in requests] == ["late 0", "late 1", "late 2"]


def _first_turn_returns(context: Context) -> object:
    context.reenter_after(asyncio.sleep(0), lambda _: "second")
    return "first"


def _first_turn_responds(context: Context) -> None:
    context.reenter_after(asyncio.sleep(0), lambda _: context.respond("second"))
    context.respond("first")


def _two_callbacks_answer(context: Context) -> None:
    context.reenter_after(asyncio.sleep(0), lambda _: "first")
    context.reenter_after(asyncio.sleep(0), lambda _: "second")


def _only_the_last_callback_answers(context: Context) -> None:
    context.reenter_after(asyncio.sleep(0), lambda _: None)
    context.reenter_after(asyncio.sleep(0), lambda _: "first")


def _a_captured_message_is_answered_again(context: Context) -> object:
    captured = context.capture()
    context.reenter_after(asyncio.sleep(0), lambda _: context.apply(captured) or "second")
    return "first"


def _another_actor_answers_after_the_callback(context: Context) -> None:
    async def slowly(child: Context) -> object:
        await asyncio.sleep(0.01)
        return "first"

    context.forward(context.spawn(Props.from_function(slowly)))
    context.reenter_after(asyncio.sleep(0), lambda _: None)


@pytest.mark.parametrize(
    "handle",
    [
        _first_turn_returns,
        _first_turn_responds,
        _two_callbacks_answer,
        _only_the_last_callback_answers,
        _a_captured_message_is_answered_again,
        _another_actor_answers_after_the_callback,
    ],
)
async def test_turns_of_one_request_respond_once(system: ActorSystem, handle: Any) -> None:
    answers: list[object] = []
    asker = system.root.spawn(
        Props.from_function(lambda context: answers.append(context.message) if type(context.message) is str else None)
    )
    pid = system.root.spawn(Props.from_function(lambda context: handle(context) if context.message == "ask" else None))

    system.root.request(pid, "ask", asker)
    answer = await system.root.request_async(pid, "ask")
    await until(lambda: answers and cell_of(system, pid).is_idle and not cell_of(system, pid)._rare.reentering)

    assert (answer, answers) == ("first", ["first"])


async def test_sent_requests_run_after_sender_stops(system):
    got, may_go_on = [], asyncio.Event()

    async def slow(context):
        await may_go_on.wait()
        got.append(context.message)
        return "done"

    def ask(context):
        for number in range(3):
            context.reenter_after(context.request_future(receiver, number), lambda _: None)
        context.respond("sent")

    receiver = system.root.spawn(Props.from_function(slow, messages_only=True))
    asker = system.root.spawn(Props.from_function(ask, messages_only=True))
    await system.root.request_async(asker, "go")
    await system.root.poison_and_wait(asker)
    may_go_on.set()

    await until(lambda: got == [0, 1, 2])


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt])
async def test_coroutine_exit_reaches_callback_as_error(system: ActorSystem, error) -> None:
    async def parse() -> None:
        raise error

    def receive(context: Context) -> None:
        if context.message == "parse":
            context.reenter_after(parse(), lambda done: type(done.exception().__cause__).__name__)

    pid = system.root.spawn(Props.from_function(receive))

    assert await system.root.request_async(pid, "parse", 5) == error.__name__


async def test_coroutine_bypasses_task_factory(system: ActorSystem) -> None:
    """An eager task factory would start the coroutine within the turn, and its calls would join the turn's chain."""
    made = []

    def factory(loop, work, **options):
        made.append(work)
        return asyncio.Task(work, loop=loop, **options)

    def receive(context: Context) -> None:
        if context.message == "wait":
            context.reenter_after(asyncio.sleep(0, "slept"), lambda done: done.result())

    pid = system.root.spawn(Props.from_function(receive))
    asyncio.get_running_loop().set_task_factory(factory)
    try:
        assert await system.root.request_async(pid, "wait", 5) == "slept"
    finally:
        asyncio.get_running_loop().set_task_factory(None)

    assert made == []


async def test_reused_coroutine_serves_first_callback(system: ActorSystem) -> None:
    refused = asyncio.Event()

    def receive(context: Context) -> None:
        if context.message == "wait":
            work = refused.wait()
            context.reenter_after(work, lambda done: done.result())
            context.reenter_after(work, lambda _: refused.set())

    pid = system.root.spawn(Props.from_function(receive))

    assert await system.root.request_async(pid, "wait", 5) is True
