"""`FirstHandler` receives a signal first, however other handlers are installed, and forwards it on request."""

import asyncio
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from multiprocessing.connection import Connection
from types import FrameType
from typing import Any

import pytest

from dbgrains.concurrency.event_loop import loop_factory
from dbgrains.process import signals
from dbgrains.process.signals import FirstHandler
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="signals of Unix")

OURS, OTHER = signal.SIGUSR1, signal.SIGUSR2
Runner = Callable[[Coroutine[Any, Any, None]], None]
SetHandler = Callable[[signal.Signals, Callable[[int], object]], None]


@pytest.fixture(params=["asyncio", "uvloop"])
def on_loop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Runner]:
    """Run a coroutine on this kind of event loop, and restore the process's signal handlers afterwards."""
    monkeypatch.setattr(signals, "CHECK_INTERVAL_S", 0.01)
    before = {number: signal.getsignal(number) for number in (OURS, OTHER)}

    def run(scenario: Coroutine[Any, Any, None]) -> None:
        factory = asyncio.new_event_loop if request.param == "asyncio" else loop_factory()
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.run(scenario)

    yield run
    for number, handler in before.items():
        signal.signal(number, handler)


def by_python(number: signal.Signals, handler: Callable[[int], object]) -> None:
    signal.signal(number, lambda number, frame: handler(number))


def by_loop(number: signal.Signals, handler: Callable[[int], object]) -> None:
    asyncio.get_running_loop().add_signal_handler(number, handler, number)


async def put_behind() -> None:
    """Wait until our signal handler is reinstalled in front of the current one."""
    set_now = signal.getsignal(OURS)
    await until(lambda: signal.getsignal(OURS) is not set_now)


@pytest.mark.parametrize("set_handler", [by_python, by_loop])
@pytest.mark.parametrize("later", [False, True], ids=["set before", "set later"])
def test_handler_runs_once_after_forwarding(on_loop: Runner, set_handler: SetHandler, later: bool):
    async def scenario() -> None:
        first: list[int] = []
        heard: list[int] = []
        if not later:
            set_handler(OURS, heard.append)
        with FirstHandler((OURS,), first.append) as handler:
            if later:
                set_handler(OURS, heard.append)
                await put_behind()

            os.kill(os.getpid(), OURS)
            await until(lambda: first == [OURS])
            await asyncio.sleep(0)
            assert heard == []
            handler.pass_on(OURS)
            await until(lambda: heard == [OURS])
            os.kill(os.getpid(), OURS)
            await until(lambda: first == [OURS, OURS])

        assert heard == [OURS]
        os.kill(os.getpid(), OURS)
        await until(lambda: heard == [OURS, OURS])
        assert first == [OURS, OURS]

    on_loop(scenario())


def test_other_signals_reach_loop(on_loop: Runner):
    async def scenario() -> None:
        heard: list[int] = []
        by_loop(OTHER, heard.append)
        with FirstHandler((OURS,), heard.append):
            os.kill(os.getpid(), OTHER)
            await until(lambda: heard == [OTHER])

    on_loop(scenario())


def test_chained_handler_reaches_server(on_loop: Runner):
    async def scenario() -> None:
        heard: list[str] = []
        by_python(OURS, lambda _: heard.append("server"))
        with FirstHandler((OURS,), lambda _: handler.pass_on(OURS)) as handler:
            found: Any = signal.getsignal(OURS)

            def of_the_application(number: int, frame: FrameType | None) -> None:
                heard.append("application")
                found(number, frame)

            signal.signal(OURS, of_the_application)
            await put_behind()

            os.kill(os.getpid(), OURS)
            await until(lambda: heard == ["application", "server"])

    on_loop(scenario())


def test_restored_handler_is_no_replacement(on_loop: Runner):
    """A web server installs its handlers while it serves, and then restores the previous ones."""

    async def scenario() -> None:
        with FirstHandler((OURS,), lambda _: None) as handler:
            found = signal.signal(OURS, lambda number, frame: None)
            await put_behind()
            assert handler.is_replaced(OURS)
            signal.signal(OURS, found)
            assert not handler.is_replaced(OURS)
        assert signal.getsignal(OURS) == signal.SIG_DFL

    on_loop(scenario())


def wait_to_be_ended(ready: Connection) -> None:
    ready.send_bytes(b"running")
    while True:
        time.sleep(0.01)


@pytest.mark.slow
def test_signal_to_fork_spares_parent(on_loop: Runner) -> None:
    async def scenario() -> None:
        context = multiprocessing.get_context("fork")
        first: list[int] = []
        with FirstHandler((signal.SIGTERM,), first.append):
            ours, theirs = context.Pipe()
            child = context.Process(target=wait_to_be_ended, args=(theirs,), daemon=True)
            child.start()
            await asyncio.to_thread(ours.recv_bytes)
            child.terminate()
            await asyncio.to_thread(child.join, 10)

            assert child.exitcode == -signal.SIGTERM
            assert first == []

    on_loop(scenario())
