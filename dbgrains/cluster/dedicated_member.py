"""Run a dedicated member process: join, serve until a signal arrives, then shut down gracefully.

The first SIGTERM or SIGINT starts `Cluster.shutdown`, which drains within `ClusterConfig.shutdown_timeout_s`. A second
signal exits immediately, with code 128 + the signal number, unless it is a duplicate (`StopRequest`). A service manager
should wait a little longer than that timeout before it sends SIGKILL (`stop_grace_period`,
`terminationGracePeriodSeconds`).
"""

import asyncio
import inspect
import os
import signal
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import replace
from typing import Any, Final, NoReturn

from dbgrains.cluster.cluster import Cluster
from dbgrains.concurrency.event_loop import loop_factory
from dbgrains.concurrency.tasks import new_task
from dbgrains.config import described
from dbgrains.core.cluster.garbage_collection.freezer import freezing
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.lifecycle import StopReason
from dbgrains.errors import ConfigError, DbgrainsError, HandshakeError
from dbgrains.errors.failure_text import failure_fields, summary_of
from dbgrains.errors.transient import is_transient
from dbgrains.logs.logger import get_logger
from dbgrains.process.signals import FirstHandler
from dbgrains.util.stacks import ThreadStack

log = get_logger(__name__)

_MISCONFIGURED = (ConfigError, HandshakeError)

EXIT_LEFT = 0
"""The member shut down on request."""

EXIT_STOPPED = 1
"""The member stopped unexpectedly: its incarnation died and `ClusterConfig.rejoin` is off. Restart the process."""

EXIT_UNAVAILABLE = 69
"""The member could not join because a dependency such as Redis was unavailable. A later restart may succeed."""

EXIT_WORK_LOST = 74
"""The member shut down after a signal, but lost pending saves or `on_stopping` hooks. Its log has the cause."""

EXIT_GAVE_UP = 75
"""The member lost too many incarnations (`ClusterConfig.rejoins_max`), or failed to rejoin."""

EXIT_MISCONFIGURED = 78
"""The member cannot join or stay with its configuration, and a restart will not help. Examples: a port in use, a wrong
password, settings that are incompatible with other members.
"""

FRAMES_MAX: Final = 4
"""Number of stack frames logged for a thread that does not exit."""

LAST_TASKS_S: Final = 1.0
"""Time that remaining tasks get to finish after the member has left."""


def run_member(
    cluster: Cluster, *, until: Callable[[Cluster], Awaitable[object]] | None = None, is_worker: bool = False
) -> int:
    """Run a member until it shuts down, and return the exit code. Implements `dbgrains.run`.

    `is_worker` means that `dbgrains run` supervises this process; see `Signals`.
    """
    _check_arguments(cluster, until)
    manages_gc = cluster.config.manage_gc and not cluster.is_client
    with freezing() if manages_gc else nullcontext() as freezer, asyncio.Runner(loop_factory=loop_factory()) as runner:
        internals(cluster).lifecycle.freezer = freezer
        failure: Exception | None = None
        try:
            code = runner.run(serve(cluster, until=until, is_worker=is_worker))
        except Exception as error:  # noqa: BLE001  re-raised below, or logged as the reason for the failed join
            has_failed_to_join = isinstance(error, DbgrainsError) and not cluster.joined.is_reached
            failure = None if has_failed_to_join else error
            code = EXIT_STOPPED if failure else _report_failed_start(cluster, error)
        if stuck := runner.run(_cancel_remaining_tasks()):
            _force_exit("ending the process, tasks ignore their cancellation", code, failure, tasks=stuck)
        if busy := runner.run(_busy_threads(cluster)):
            _force_exit("ending the process, worker threads still run", code, failure, threads=busy)
        if failure is not None:
            raise failure
        return code


def _check_arguments(cluster: object, until: object) -> None:
    if not isinstance(cluster, Cluster):
        call = f": call it, run({cluster.__name__}())" if inspect.isfunction(cluster) else ""
        raise ConfigError(f"run: got {described(cluster)}; expected a Cluster{call}")
    if until is not None and not callable(until):
        raise ConfigError(f"run: until is {described(until)}; expected the function itself, which gets the cluster")


def _force_exit(event: str, code: int, failure: Exception | None, **fields: object) -> NoReturn:
    """Exit immediately. The runner and the interpreter would wait forever for stuck tasks and threads."""
    log.error(event, exit_code=code, **fields, **(failure_fields(failure) if failure else {}))
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def _report_failed_start(cluster: Cluster, error: Exception) -> int:
    log.error("member could not join", cluster=cluster.name, error=summary_of(error))
    return code_of_failed_start(error)


def code_of_failed_start(error: Exception) -> int:
    """Return the exit code for a failed join, which indicates whether a restart can help."""
    return EXIT_MISCONFIGURED if isinstance(error, _MISCONFIGURED) and not is_transient(error) else EXIT_UNAVAILABLE


async def _cancel_remaining_tasks() -> list[str]:
    """Cancel the remaining tasks, and return the names of those that do not finish."""
    left = asyncio.all_tasks() - {asyncio.current_task()}
    for task in left:
        task.cancel()
    if not left:
        return []
    _, running = await asyncio.wait(left, timeout=LAST_TASKS_S)
    return sorted(task.get_name() for task in running)


def _remaining_s(cluster: Cluster) -> float:
    """Return how much of the shutdown timeout remains for application code that is still running."""
    now = cluster.system.clock.now()
    lifecycle = internals(cluster).lifecycle
    began_at = now if lifecycle.shutdown_began_at is None else lifecycle.shutdown_began_at
    # Reserve the end of the timeout for `_cancel_remaining_tasks`, but allow a short wait even after the deadline.
    deadline = began_at + cluster.config.shutdown_timeout_s - LAST_TASKS_S
    return max(LAST_TASKS_S, deadline - now)


async def _busy_threads(cluster: Cluster) -> list[str]:
    """Shut down the default executor, and return the stacks of threads that do not exit in time."""
    loop = asyncio.get_running_loop()
    await loop.shutdown_asyncgens()  # first, like `asyncio.Runner`: their cleanup may need a thread
    threads = [thread for thread in threading.enumerate() if thread is not threading.main_thread()]
    ending = asyncio.ensure_future(loop.shutdown_default_executor())
    # Do not cancel this on timeout: it would then block the event loop while it joins the threads.
    done, _ = await asyncio.wait((ending,), timeout=_remaining_s(cluster))
    if done:
        return []
    return [
        f"{thread.name}: {_format_stack(stack)}"
        for thread in threads
        if not thread.daemon and (stack := ThreadStack(thread.ident))
    ]


def _format_stack(stack: ThreadStack) -> str:
    """Format the innermost frames of a thread, most recent first."""
    calls = stack.summary(FRAMES_MAX)
    return ", called by ".join(f"{call.name} ({call.filename}:{call.lineno})" for call in reversed(calls))


async def serve(
    cluster: Cluster, *, until: Callable[[Cluster], Awaitable[object]] | None = None, is_worker: bool = False
) -> int:
    """Like `run`, but on the running event loop. A failure to join is raised instead of logged.

    Runs the member until a signal arrives, `until` returns, or the member stops itself. Returns the exit code. Installs
    signal handlers while it runs, so call it from the main thread.
    """
    _check_arguments(cluster, until)
    asked = asyncio.Event()
    _decide_hard_fence(cluster)
    application_s = 0.0 if until is None else cluster.config.shutdown_timeout_s
    signals = Signals(asked, application_s, is_worker=is_worker, on_signal=internals(cluster).start_pending_saves)
    with signals:
        signalled = new_task(asked.wait())
        if not await _join_unless_stopped(cluster, signalled):
            return EXIT_LEFT
        system_stopped = new_task(cluster.system.shutdown_event.wait())
        reasons: list[asyncio.Future[Any]] = [signalled, system_stopped]
        if until is not None:
            reasons.append(asyncio.ensure_future(until(cluster)))
        try:
            await asyncio.wait(reasons, return_when=asyncio.FIRST_COMPLETED)
            stopped_itself = system_stopped.done()  # read it now, because the cleanup below ends this task too
        finally:
            for reason in reasons:
                reason.cancel()
            await cluster.shutdown()
            await asyncio.wait(reasons, timeout=_remaining_s(cluster))
    for reason in reasons:  # raise an error of `until`, now that the member has shut down
        if not reason.done() or reason.cancelled():
            continue
        error = reason.exception()
        if isinstance(error, Exception):
            raise error
    code = _exit_code_for(internals(cluster).lifecycle.stop_reason) if stopped_itself else EXIT_LEFT
    node = internals(cluster).node
    has_lost_work = node is not None and node.leaving.has_lost_work  # such as pending saves
    if code == EXIT_LEFT and signals.has_received and has_lost_work:
        return EXIT_WORK_LOST
    return code


def _exit_code_for(reason: StopReason | None) -> int:
    match reason:
        case StopReason.OPERATOR:
            return EXIT_LEFT
        case StopReason.INCOMPATIBLE:
            return EXIT_MISCONFIGURED
        case StopReason.REJOIN_FAILED:
            return EXIT_GAVE_UP
        case None:
            return EXIT_STOPPED


async def _join_unless_stopped(cluster: Cluster, signalled: asyncio.Task[object]) -> bool:
    """Join the cluster. Return False if a signal or an operator requests shutdown first."""
    starting = new_task(cluster.start_member())
    try:
        await asyncio.wait((starting, signalled), return_when=asyncio.FIRST_COMPLETED)
        # A join that fails after an operator's drain is no error. `result` raises any other failure.
        if starting.done() and (starting.exception() is None or not cluster.asked_to_leave):
            starting.result()
            return True
    finally:
        has_joined = starting.done() and not starting.cancelled() and starting.exception() is None
        if not has_joined:  # interrupted or failed: undo the partial start, and leave no task behind
            signalled.cancel()
            await cluster.shutdown()
            await asyncio.gather(starting, signalled, return_exceptions=True)
    return False


def _decide_hard_fence(cluster: Cluster) -> None:
    """Enable the hard fence if the member hosts strict grains, unless the application has configured it.

    A dedicated process can be killed without harming anything else. The short leases used in tests are exempt, because
    a busy machine would kill healthy members.
    """
    config = cluster.config
    if config.hard_fence is None and not config.lease.tight and hasattr(signal, "setitimer"):
        is_strict = any(kind.guarantee == "strict" for kind in cluster.kinds.values())
        cluster.config = replace(config, hard_fence="kill" if is_strict else "off")


class Signals:
    """Context manager in which the first SIGTERM or SIGINT sets `asked`, and the second exits immediately.

    If the application installs its own handler, such as a web server started by `until`, that handler gets the first
    signal. `asked` is then set after `application_s` seconds, or by the next signal.

    A worker ignores even a late second signal, such as a stop during a reload. To stop a worker immediately, the
    supervisor kills it.
    """

    NUMBERS = (signal.SIGTERM, signal.SIGINT)

    def __init__(
        self,
        asked: asyncio.Event,
        application_s: float = 0.0,
        *,
        is_worker: bool = False,
        on_signal: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_signal = on_signal
        self.has_received = False
        self._is_worker = is_worker
        self._asked = asked
        self._application_s = application_s
        self._limit: asyncio.TimerHandle | None = None
        self._first = FirstHandler(self.NUMBERS, self._received, self._received_duplicate)

    def __enter__(self) -> None:
        self._first.__enter__()

    def __exit__(self, *exception: object) -> None:
        if self._limit is not None:
            self._limit.cancel()
        self._first.__exit__(*exception)
        if self._is_worker:  # it is already exiting, which its supervisor does not know
            signal.signal(signal.SIGTERM, signal.SIG_IGN)

    def _received_duplicate(self, number: int) -> None:
        """Stop waiting for an application that has removed its handler: uvicorn then re-raises the signal."""
        if not self._asked.is_set() and not self._first.is_replaced(number):
            self._received(number)

    def _received(self, number: int) -> None:
        """Start the graceful shutdown, or let the application stop first. A signal during the shutdown exits."""
        name = signal.Signals(number).name
        self.has_received = True
        self._on_signal()
        if self._asked.is_set():
            if self._is_worker:
                return
            log.warning("second signal, exiting immediately", signal=name)
            os._exit(128 + number)
        # The application, such as a web server, may have installed its own handler since. That handler gets the first
        # signal, and the shutdown starts at the latest when the `_limit` timer fires.
        application_stops_first = self._limit is None and self._first.is_replaced(number)
        if application_stops_first:
            log.info("signal, waiting for the application to stop", signal=name, limit_s=self._application_s)
            self._limit = asyncio.get_running_loop().call_later(self._application_s, self._asked.set)
            self._first.pass_on(number)
            return
        log.info("signal, leaving the cluster", signal=name)
        self._asked.set()
