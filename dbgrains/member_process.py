"""A process whose purpose is to be a member: start, serve until a signal, leave in good order.

The first SIGTERM or SIGINT begins `Cluster.shutdown`, which drains within `ClusterConfig.shutdown_timeout_s`; a second
one ends the process at once, with exit code 128 + its number. A service manager should allow a little more
than that budget before SIGKILL (`stop_grace_period`, `terminationGracePeriodSeconds`).
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import os
import signal
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from types import FrameType
from typing import Any, Final, NoReturn

from dbgrains.api.cluster import Cluster
from dbgrains.cluster.garbage_collection import THRESHOLD as GC_THRESHOLD  # noqa: F401  old name, in released docs
from dbgrains.config import described
from dbgrains.errors import ConfigError, DbgrainsError, HandshakeError
from dbgrains.logger import get_logger
from dbgrains.signals import FirstHandler
from dbgrains.util.failure_text import failure_fields, summary_of
from dbgrains.util.tasks import new_task

log = get_logger(__name__)

_MISCONFIGURED = (ConfigError, HandshakeError)

EXIT_LEFT = 0
"""Asked to leave, and left."""

EXIT_STOPPED = 1
"""The system stopped by itself: the member's incarnation died and `ClusterConfig.rejoin` is off. Start it again."""

EXIT_UNAVAILABLE = 69
"""The member could not join because something did not answer, such as Redis. Starting it again later may help."""

EXIT_GAVE_UP = 75
"""The member gave up: its incarnations were lost too often (`ClusterConfig.rejoins_max`), or it could not join again.
"""

EXIT_MISCONFIGURED = 78
"""The member could not join or stay as it is configured, and won't: a port in use, a wrong password, settings unlike
the others'."""

FRAMES_MAX: Final = 4
"""Calls that the log shows of a thread that does not end."""

LAST_TASKS_S: Final = 1.0
"""Time that tasks that are still there may take to end when the member has left."""


def run_member(cluster: Cluster, *, until: Callable[[Cluster], Awaitable[object]] | None = None) -> int:
    """Run a member from its start to its end, and return the exit code: see `dbgrains.run`."""
    _check_arguments(cluster, until)
    with _without_earlier_objects(), asyncio.Runner(loop_factory=loop_factory()) as runner:
        failure: Exception | None = None
        try:
            code = runner.run(serve(cluster, until=until))
        except Exception as error:  # noqa: BLE001  raised below, or told as the reason why the member did not join
            failure = None if isinstance(error, DbgrainsError) and not cluster.joined.is_reached else error
            code = EXIT_STOPPED if failure else _tell_failed_start(cluster, error)
        if deaf := runner.run(_still_running()):
            _end_process("ending the process, tasks ignore their cancellation", code, failure, tasks=deaf)
        if busy := runner.run(_busy_threads(cluster)):
            _end_process("ending the process, worker threads still run", code, failure, threads=busy)
        if failure is not None:
            raise failure
        return code


def _check_arguments(cluster: object, until: object) -> None:
    if not isinstance(cluster, Cluster):
        call = f": call it, run({cluster.__name__}())" if inspect.isfunction(cluster) else ""
        raise ConfigError(f"run: got {described(cluster)}; expected a Cluster{call}")
    if until is not None and not callable(until):
        raise ConfigError(f"run: until is {described(until)}; expected the function itself, which gets the cluster")


def _end_process(event: str, code: int, failure: Exception | None, **fields: object) -> NoReturn:
    """End without waiting for what the runner, and then the interpreter, would wait for without a limit."""
    log.error(event, exit_code=code, **fields, **(failure_fields(failure) if failure else {}))
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def _tell_failed_start(cluster: Cluster, error: Exception) -> int:
    log.error("member could not join", cluster=cluster.name, error=summary_of(error))
    return code_of_failed_start(error)


def code_of_failed_start(error: Exception) -> int:
    """True if it helps to start the process again later."""
    return EXIT_MISCONFIGURED if isinstance(error, _MISCONFIGURED) else EXIT_UNAVAILABLE


async def _still_running() -> list[str]:
    """Cancel what is left, and name what does not end."""
    left = asyncio.all_tasks() - {asyncio.current_task()}
    for task in left:
        task.cancel()
    if not left:
        return []
    _, running = await asyncio.wait(left, timeout=LAST_TASKS_S)
    return sorted(task.get_name() for task in running)


def _left_s(cluster: Cluster) -> float:
    """Time that the shutdown has left for code of the application that still runs."""
    now = cluster.system.clock.now()
    began_at = now if cluster.shutdown_began_at is None else cluster.shutdown_began_at
    return max(LAST_TASKS_S, began_at + cluster.config.shutdown_timeout_s - LAST_TASKS_S - now)


async def _busy_threads(cluster: Cluster) -> list[str]:
    """End the threads of `asyncio.to_thread`, and return where those are that don't end in time."""
    loop = asyncio.get_running_loop()
    await loop.shutdown_asyncgens()  # first, as the runner does it: generators may need a thread for their end
    threads = [thread for thread in threading.enumerate() if thread is not threading.main_thread()]
    ending = asyncio.ensure_future(loop.shutdown_default_executor())
    # Not cancelled after that time: it would wait for the threads while the loop stands still.
    done, _ = await asyncio.wait((ending,), timeout=_left_s(cluster))
    if done:
        return []
    frames = sys._current_frames()
    return [
        f"{thread.name}: {_place(frames[thread.ident])}"
        for thread in threads
        if not thread.daemon and thread.ident in frames
    ]


def _place(frame: FrameType) -> str:
    """The innermost calls of a thread, the last one first."""
    calls = traceback.extract_stack(frame, limit=FRAMES_MAX)
    return ", called by ".join(f"{call.name} ({call.filename}:{call.lineno})" for call in reversed(calls))


async def serve(cluster: Cluster, *, until: Callable[[Cluster], Awaitable[object]] | None = None) -> int:
    """Do as `run` on the running loop, but raise the reason why the member could not join.

    Signal handlers are set for its duration, so call it from the main thread.
    """
    _check_arguments(cluster, until)
    asked = asyncio.Event()
    _decide_hard_fence(cluster)
    with Signals(asked, 0.0 if until is None else cluster.config.shutdown_timeout_s):
        signalled = new_task(asked.wait())
        if not await _joined_before(cluster, signalled):
            return EXIT_LEFT
        reasons: list[asyncio.Future[Any]] = [
            signalled,
            new_task(cluster.system.shutdown_event.wait()),
        ]
        if until is not None:
            reasons.append(asyncio.ensure_future(until(cluster)))
        try:
            await asyncio.wait(reasons, return_when=asyncio.FIRST_COMPLETED)
            stopped_itself = reasons[1].done()
        finally:
            for reason in reasons:
                reason.cancel()
            await cluster.shutdown()
            await asyncio.wait(reasons, timeout=_left_s(cluster))
    for reason in reasons:
        if reason.done() and not reason.cancelled() and isinstance(error := reason.exception(), Exception):
            raise error
    if not stopped_itself or cluster.asked_to_leave:
        return EXIT_LEFT
    if cluster.misfit:
        return EXIT_MISCONFIGURED
    return EXIT_GAVE_UP if cluster.gave_up else EXIT_STOPPED


async def _joined_before(cluster: Cluster, signalled: asyncio.Task[Any]) -> bool:
    """Join, unless a signal or an operator tells it to leave first."""
    starting = new_task(cluster.start_member())
    try:
        await asyncio.wait((starting, signalled), return_when=asyncio.FIRST_COMPLETED)
        if starting.done() and (starting.exception() is None or not cluster.asked_to_leave):
            starting.result()
            return True
    finally:
        if not starting.done() or starting.cancelled() or starting.exception() is not None:
            signalled.cancel()
            await cluster.shutdown()
            await asyncio.gather(starting, signalled, return_exceptions=True)
    return False


def _decide_hard_fence(cluster: Cluster) -> None:
    """This process has no other purpose: it may die for its strict grains, unless the program decided otherwise.

    The margins of tests are too tight for it: a busy machine would end members.
    """
    config = cluster.config
    if config.hard_fence is None and not config.lease.tight and hasattr(signal, "setitimer"):
        is_strict = any(kind.guarantee == "strict" for kind in cluster.kinds.values())
        cluster.config = replace(config, hard_fence="kill" if is_strict else "off")


@contextmanager
def _without_earlier_objects() -> Iterator[None]:
    """Leave out of all collections of garbage what was here before the member joined, which is modules above all."""
    gc.collect()
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Return the factory of event loops for members: uvloop, where it exists."""
    if sys.platform == "win32":
        return asyncio.new_event_loop
    import uvloop

    return uvloop.new_event_loop


class Signals:
    """Context in which the first SIGTERM or SIGINT sets `asked` and the second ends the process at once.

    With `application_s`, a handler that the application has set meanwhile gets the signal first: a web server within
    `until` ends by it. `asked` is set so much later, or with the next signal.
    """

    NUMBERS = (signal.SIGTERM, signal.SIGINT)

    def __init__(self, asked: asyncio.Event, application_s: float = 0.0) -> None:
        self._asked = asked
        self._application_s = application_s
        self._limit: asyncio.TimerHandle | None = None
        self._first = FirstHandler(self.NUMBERS, self._received)

    def __enter__(self) -> None:
        self._first.__enter__()

    def __exit__(self, *exception: object) -> None:
        if self._limit is not None:
            self._limit.cancel()
        self._first.__exit__(*exception)

    def _received(self, number: int) -> None:
        name = signal.Signals(number).name
        if self._asked.is_set():
            log.warning("second signal, ending at once", signal=name)
            os._exit(128 + number)
        if self._limit is None and self._first.is_replaced(number):
            log.info("signal, the application ends first", signal=name, limit_s=self._application_s)
            self._limit = asyncio.get_running_loop().call_later(self._application_s, self._asked.set)
            self._first.pass_on(number)
            return
        log.info("signal, leaving the cluster", signal=name)
        self._asked.set()
