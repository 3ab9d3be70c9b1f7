"""A turn's context variables and exceptions do not affect other code."""

import asyncio
import contextvars
import decimal
import signal
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar, copy_context
from typing import Any

import pytest

from dbgrains.actor.context import Context
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.actor.scheduler.turn_context import StartContext
from dbgrains.actor.system import ActorSystem
from dbgrains.errors import ActorFailedError
from dbgrains.errors.failure import is_failure
from tests.support.waiting import until
from tests.unit.support.actors import cell_of

TENANT: ContextVar[str] = ContextVar("TENANT", default="nobody")
DEEP: ContextVar[str] = ContextVar("DEEP")


def sets(context: Context) -> object:
    """A synchronous handler that sets context variables and returns their previous values."""
    found = TENANT.get(), DEEP.get("nothing"), decimal.getcontext().prec
    TENANT.set("tenant 7")
    DEEP.set("seven")
    decimal.getcontext().prec = 4
    if context.message == "fail":
        raise ValueError(context.message)
    return found


async def sets_at_once(context: Context) -> object:
    return sets(context)


async def sets_and_waits(context: Context) -> object:
    found = sets(context)
    await asyncio.sleep(0)
    assert (TENANT.get(), DEEP.get(), decimal.getcontext().prec) == ("tenant 7", "seven", 4)
    return found


async def sets_after_waiting(context: Context) -> object:
    await asyncio.sleep(0)
    return sets(context)


CLEAN = ("nobody", "nothing", 28)


@pytest.mark.parametrize("handler", [sets, sets_at_once, sets_and_waits, sets_after_waiting])
async def test_context_variables_reset_after_turn(system: ActorSystem, handler: Callable[[Context], Any]) -> None:
    pids = [system.root.spawn(Props.from_function(handler)) for _ in range(3)]
    decimal.setcontext(decimal.Context(prec=28))
    mine = copy_context()

    for ask in (ask_and_wait, ask_by_future):
        assert [await ask(system, pid, "go") for pid in pids * 3] == [CLEAN] * 9
        with pytest.raises(ActorFailedError):
            await ask(system, pids[0], "fail")
        assert await asyncio.gather(*(ask(system, pid, "go") for pid in pids)) == [CLEAN] * 3

    assert copy_context() == mine
    assert decimal.getcontext().prec == 28


async def ask_and_wait(system: ActorSystem, pid: PID, message: object) -> Any:
    return await system.root.request_async(pid, message)


async def ask_by_future(system: ActorSystem, pid: PID, message: object) -> Any:
    return await system.root.request_future(pid, message)


async def test_startup_variables_do_not_reach_spawner(
    system: ActorSystem,
) -> None:
    class Made:
        def __init__(self) -> None:
            TENANT.set("made")

        def receive(self, context: Context) -> object:
            found = TENANT.get()
            TENANT.set("started")
            return found

    pid = system.root.spawn(Props.from_producer(Made))

    assert TENANT.get() == "nobody"
    assert await system.root.request_async(pid, "go") == "nobody"


async def test_continuation_has_own_variables(system: ActorSystem) -> None:
    def receive(context: Context) -> object:
        if context.message != "go":
            return None
        TENANT.set("tenant 7")
        context.reenter_after(asyncio.sleep(0), lambda _: context.respond(TENANT.get()))
        return None

    pid = system.root.spawn(Props.from_function(receive))

    assert await system.root.request_async(pid, "go") == "nobody"


async def test_turns_inherit_initial_context() -> None:
    async def program() -> object:
        TENANT.set("whole program")
        decimal.setcontext(decimal.Context(prec=50))
        async with ActorSystem() as system:
            TENANT.set("a caller")
            pid = system.root.spawn(Props.from_function(sets_and_waits))
            at_once = system.root.spawn(Props.from_function(sets))
            return [await system.root.request_async(one, "go") for one in (pid, pid, at_once, at_once)]

    assert await asyncio.create_task(program()) == [("whole program", "nothing", 50)] * 4


def test_default_decimal_context_is_not_copied() -> None:
    def compute() -> StartContext:
        assert decimal.Decimal(1) / 3
        return StartContext()

    start = contextvars.Context().run(compute)

    assert not any(isinstance(value, decimal.Context) for value in start.new().values())


@pytest.mark.parametrize(
    "raised",
    [
        SystemExit(3),
        KeyboardInterrupt(),
        GeneratorExit(),
        asyncio.CancelledError(),
        BaseExceptionGroup("", [SystemExit()]),
    ],
)
@pytest.mark.parametrize("wait_first", [False, True])
async def test_any_turn_error_reaches_caller(system: ActorSystem, raised: BaseException, wait_first: bool) -> None:
    async def receive(context: Context) -> object:
        if context.message == "fail":
            if wait_first:
                await asyncio.sleep(0)
            raise raised
        return "alive"

    pid = system.root.spawn(Props.from_function(receive))

    with pytest.raises(ActorFailedError, match=type(raised).__name__) as failed:
        await system.root.request_async(pid, "fail")
    assert failed.value.__cause__ is raised
    assert await system.root.request_async(pid, "alive") == "alive"


async def test_escaped_generator_exit_blocks_no_actor(system: ActorSystem) -> None:
    """The GeneratorExit does not come from a `raise` statement, as when Python closes the turn's coroutine."""

    async def numbers() -> AsyncIterator[int]:
        yield 1

    async def receive(context: Context) -> object:
        if context.message == "fail":
            await asyncio.sleep(0)
            items = numbers()
            await anext(items)
            await items.athrow(GeneratorExit)  # type: ignore[attr-defined]
        return "alive"

    pid = system.root.spawn(Props.from_function(receive))

    with pytest.raises(ActorFailedError, match="GeneratorExit"):
        await system.root.request_async(pid, "fail", 5)


@pytest.mark.parametrize("start", [asyncio.create_task, asyncio.gather])
async def test_awaited_generator_exit_becomes_error(system: ActorSystem, start) -> None:
    seen = []

    async def work() -> None:
        raise GeneratorExit

    async def receive(context: Context) -> object:
        if context.message == "fail":
            try:
                await start(work())
            except RuntimeError as error:
                await asyncio.sleep(0)
                seen.append(type(error.__cause__))
            await start(work())
        return "alive"

    pid = system.root.spawn(Props.from_function(receive))

    with pytest.raises(ActorFailedError, match="raised GeneratorExit"):
        await system.root.request_async(pid, "fail", 5)
    assert seen == [GeneratorExit]
    assert await system.root.request_async(pid, "alive", 5) == "alive"


async def test_actor_survives_repeated_generator_exit(system: ActorSystem):
    async def load() -> None:
        raise GeneratorExit

    async def receive(context: Context) -> object:
        return await loading if context.message == "fail" else "alive"

    loading = asyncio.create_task(load())
    pid = system.root.spawn(Props.from_function(receive))

    for _ in range(3):  # only the first one gets the traceback of the task
        with pytest.raises(ActorFailedError, match="GeneratorExit"):
            await system.root.request_async(pid, "fail", 5)
    assert await system.root.request_async(pid, "alive", 5) == "alive"


def test_closing_coroutine_is_not_a_failure():
    failures = []

    async def handler() -> None:
        await asyncio.sleep(0)

    async def turn() -> None:
        try:
            await handler()
        except GeneratorExit as error:
            failures.append(is_failure(error))
            raise

    waiting = turn()
    waiting.send(None)
    waiting.close()

    assert failures == [False]


def test_keyboard_interrupt_is_not_a_failure(interruptible: None) -> None:
    def interrupted() -> None:
        signal.raise_signal(signal.SIGINT)

    def exits() -> None:
        raise KeyboardInterrupt

    def passes_on(number: int, frame: object) -> None:
        raise KeyboardInterrupt

    assert is_failure(raised_by(exits))
    assert not is_failure(raised_by(interrupted))
    signal.signal(signal.SIGINT, passes_on)
    assert not is_failure(raised_by(interrupted))


def raised_by(function: Callable[[], None]) -> BaseException:
    try:
        function()
    except BaseException as error:  # noqa: BLE001
        return error
    raise AssertionError


@pytest.mark.parametrize("how", ["a callback", "a task of a callback", "an actor"])
async def test_shutdown_does_not_wait_for_its_awaiter(how: str) -> None:
    system = ActorSystem()
    seen: list[str] = []

    async def stop_all(_: object = None) -> None:
        await system.shutdown()
        seen.append("goes on")

    async def in_a_task() -> None:
        await asyncio.create_task(stop_all())

    async def receive(context: Context) -> Awaitable[None] | None:
        return await stop_all() if context.message == "stop" else None

    if how == "an actor":
        system.root.send(system.root.spawn(Props.from_function(receive)), "stop")
    else:
        system.on_shutdown(stop_all if how == "a callback" else in_a_task)
        asyncio.get_running_loop().call_soon(asyncio.ensure_future, system.shutdown())

    async with asyncio.timeout(2):
        await system.shutdown_event.wait()
    assert seen == ["goes on"]


async def test_shutdown_survives_callback_exit_or_cancel(system: ActorSystem) -> None:
    async def await_cancelled() -> None:
        task = asyncio.create_task(asyncio.sleep(10))
        task.cancel()
        await task

    def leave() -> None:
        raise SystemExit

    cell = cell_of(system, system.root.spawn(Props.from_function(sets)))
    system.on_shutdown(await_cancelled)
    system.on_shutdown(leave)

    await system.shutdown()

    assert cell.is_stopped


async def test_cross_thread_message_runs_on_system_thread(system: ActorSystem) -> None:
    threads: list[int] = []

    def receive(context: Context) -> None:
        if context.message == "go":
            threads.append(threading.get_ident())

    pid = system.root.spawn(Props.from_function(receive))
    assert system.loop is asyncio.get_running_loop()

    await asyncio.to_thread(system.root.send, pid, "go")
    await until(lambda: threads)

    assert threads == [threading.get_ident()]


def test_system_works_in_successive_event_loops() -> None:
    system = ActorSystem()

    async def waits(context: Context) -> object:
        await asyncio.sleep(0)
        return context.message

    async def use() -> list[object]:
        pid = system.root.spawn(Props.from_function(waits))
        return [
            await system.root.request_async(quick, 1),
            await system.root.request_async(pid, 2),
            await system.root.request_future(pid, 3, timeout=1.0),
        ]

    quick = system.root.spawn(Props.from_function(lambda context: context.message))

    for _ in range(3):
        assert asyncio.run(use()) == [1, 2, 3]
