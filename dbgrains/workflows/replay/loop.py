"""WorkflowLoop: an event loop without I/O, whose clock is the time of the journal.

The same inputs give the same schedule. So `asyncio.sleep`, timeouts, locks and tasks are durable. Only the expiry of
a timer is recorded. A waiting run is a loop that nothing drives.
"""

import asyncio
import gc
import itertools
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context, copy_context
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn, cast

from dbgrains.errors import ConfigError
from dbgrains.errors.failure import is_exit_by_signal
from dbgrains.errors.failure_text import failure_fields
from dbgrains.jobs.reminders.schedule import NEVER_US, SECOND_US
from dbgrains.logs.logger import get_logger
from dbgrains.workflows.records import Fired
from dbgrains.workflows.replay import cpython
from dbgrains.workflows.replay.branches import Branches
from dbgrains.workflows.replay.task import GroupExit, WorkflowTask
from dbgrains.workflows.replay.timers import Timers

CALLBACKS_MAX: Final = 200_000
"""Callbacks after one input: enough for a full journal of concurrent steps. More means a busy loop."""

_PYTHON_CALLABLES: Final = (FunctionType, MethodType)
"""The callbacks of `gather` and `timeout` are among these. Most others resume a task, and are written in C."""

_NO_IO: Final = "a workflow cannot use threads or I/O directly. Move this code into a `workflow.step`"

log = get_logger(__name__)


class _IdleCall(NamedTuple):
    callback: Callable[[], object]
    is_delayed: Callable[[], bool]


if TYPE_CHECKING:
    _EventLoop = object  # its stub, unlike the class, makes each I/O method abstract
else:
    _EventLoop = asyncio.AbstractEventLoop


class WorkflowLoop(_EventLoop):
    """A deterministic event loop for one workflow run, without I/O. It has the part of `asyncio.AbstractEventLoop` that
    tasks, futures and timeouts use. For a new input, timers fire when they are due. In a replay of the run's journal,
    the recorded ones fire instead.
    """

    __dbgrains_advice__: Final = (
        "A workflow runs on its own loop, so it cannot use the cluster directly. Get references from "
        "`self.context.grain(...)`, and move other uses of the cluster into a `workflow.step`"
    )
    """For `wrong_loop_advice`."""

    def __init__(self) -> None:
        self.now_us = 0
        self.tasks: dict[WorkflowTask, Context] = {}
        """The unfinished tasks, in order of creation."""
        self._numbers = itertools.count()
        self.generators: deque[tuple[AsyncGenerator[object], Context]] = deque()
        """The async generators that have started. Garbage collection must not close them: it differs in a replay."""
        self.is_stopped = False
        """Once it is set, no further callback runs."""
        self._ready: deque[asyncio.Handle] = deque()
        self._idle_calls: list[_IdleCall] = []
        """Callbacks that wait until no task can run, such as deferred cancellations."""

        self._timers = Timers()
        self._timer_kind: str | None = None
        """Set within `timer_kind`."""
        self._timers_to_replay: deque[Fired] | None = None
        """The recorded timers that have yet to fire. None while the clock fires timers."""
        self._fired: list[Fired] = []
        """Collects the timers that the clock fires, for the journal."""

        self.branches = Branches()
        self.uses_legacy_cleanup = False
        """True while cancellations follow the rules of `legacy_cleanup`, as in the replay of an unscoped decision."""
        self.ambient_error: BaseException | None = None
        """`sys.exception()` outside this loop. Tasks ignore it, or they would all seem to be in an `except` block."""

    @property
    def next_timer_us(self) -> int | None:
        return self._timers.next_us

    def set_timers(self, recorded: list[Fired] | None, fired: list[Fired]) -> None:
        """Make `run` fire exactly the `recorded` timers, or else the due ones, which it appends to `fired`."""
        self._timers_to_replay, self._fired = None if recorded is None else deque(recorded), fired

    @contextmanager
    def timer_kind(self, kind: str) -> Iterator[None]:
        """Record the timers that the block sets as this kind, for which asyncio has no argument. It must not await."""
        self._timer_kind = kind
        try:
            yield
        finally:
            self._timer_kind = None

    def spawn(self, work: Coroutine[object, None, object], **options: Any) -> WorkflowTask:
        """Create a task, and hold it in `tasks` until it ends."""
        if options.get("context") is None:
            options["context"] = copy_context()
        task = WorkflowTask(self, next(self._numbers), work, **options)
        self.tasks[task] = options["context"]
        task.add_done_callback(self.tasks.pop)
        return task

    def run(self, now_us: int) -> bool:
        """Run at `now_us` until every task waits. False for a busy loop. Call it through `call_outside_task`.

        This loop runs inside a callback of the real one. So it temporarily takes over the thread's running loop and
        async generator hooks, as `run_forever` does, and restores them before it returns.
        """
        self.now_us = now_us
        if not (self._ready or self._idle_calls or self._timers_to_replay) and self.next_timer_us is None:
            return True
        was_gc_enabled = gc.isenabled()
        self.ambient_error = sys.exception()  # set if the real loop was started in an `except` block
        hooks, outer_loop = sys.get_asyncgen_hooks(), cpython.running_loop()
        # Generators are held and closed explicitly, because the time of their collection would differ in a replay.
        sys.set_asyncgen_hooks(firstiter=self._hold_generator, finalizer=lambda _: None)
        gc.disable()  # the finalizers of unrelated objects would find this loop running
        try:
            cpython.set_running_loop(self._as_asyncio)
            for _ in range(CALLBACKS_MAX):
                has_run = not self.is_stopped and self._run_next()
                if not has_run:
                    return True
            return False
        finally:
            cpython.set_running_loop(outer_loop)
            sys.set_asyncgen_hooks(*hooks)
            if was_gc_enabled:
                gc.enable()

    def _run_next(self) -> bool:
        """Run one ready callback, or else fire one timer. False if there is nothing to do."""
        if self._idle_calls and not self._ready:
            self._release_idle_calls()  # every task waits, so deferred cancellations may become ready
        if self._ready:
            handle = self._ready.popleft()
        elif (timer := self._take_timer()) is not None:
            handle = timer
        else:
            return False
        try:
            if not handle.cancelled():
                cpython.run_callback(handle)
        except SystemExit as error:  # the task stores it as its exception, so only a real shutdown propagates
            if is_exit_by_signal(error):
                raise
        return True

    def _take_timer(self) -> asyncio.Handle | None:
        """Remove the next timer to fire. A replay fires only the recorded ones, even if others are due."""
        if self._timers_to_replay is not None:
            return self._timers.take(self._timers_to_replay.popleft()) if self._timers_to_replay else None
        if (due := self._timers.take_due(self.now_us)) is None:
            return None
        handle, fired = due
        self._fired.append(fired)
        return handle

    # --- cancellations that wait for cleanup ----------------------------------------------------------------

    def call_when_idle(self, callback: Callable[[], object], *, not_while: Callable[[], bool]) -> None:
        """Schedule `callback` for the first time that all tasks wait and `not_while` is false."""
        self._idle_calls.append(_IdleCall(callback, not_while))

    def _release_idle_calls(self) -> None:
        pending, self._idle_calls = self._idle_calls, []
        for handle in pending:
            if handle.is_delayed():
                self._idle_calls.append(handle)
            else:
                self.call_soon(handle.callback)

    def _watched(self, callback: Callable[..., object]) -> Callable[..., object]:
        """Let the current task wrap the callback that expires its timeout."""
        timeout = cpython.timeout_of(callback)
        if timeout is not None and isinstance(task := asyncio.current_task(), WorkflowTask):
            return task.watch_timeout(timeout, callback)
        return callback

    # --- called by asyncio ----------------------------------------------------------------------------------

    def call_soon(
        self, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> asyncio.Handle:
        if isinstance(callback, _PYTHON_CALLABLES):
            if (gather := cpython.gather_of(callback)) is not None:
                callback, args = self.branches.report_end, (gather, callback, *args)
            callback = self._watched(callback)
        self._ready.append(handle := asyncio.Handle(callback, args, self._as_asyncio, context))
        return handle

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, self._watched(callback), args, self._as_asyncio, context)
        due_us = round(max(0, min(when * SECOND_US, NEVER_US)))  # `when` may be infinite
        next(self._numbers)  # journals depend on it: the numbers of later tasks decide their order in sets
        kind = self._timer_kind or ("sleep" if cpython.is_end_of_sleep(callback) else "timeout")
        self._timers.add(handle, due_us, kind)
        return handle

    def create_task(self, coro: Coroutine[object, None, object], **options: Any) -> WorkflowTask:
        if cpython.is_called_by_as_completed():  # it starts coroutines in the order of their memory addresses
            coro.close()
            raise ConfigError("in a workflow, `as_completed` takes tasks: wrap each item in `asyncio.create_task`")
        options.pop("eager_start", None)
        return self.spawn(coro, **options)

    def create_future(self) -> asyncio.Future[object]:
        if (group := cpython.task_group_in(cpython.caller())) is not None:
            return GroupExit(group)
        return asyncio.Future(loop=self._as_asyncio)

    def time(self) -> float:
        return self.now_us / SECOND_US

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, object]) -> None:
        if isinstance(error := context.get("exception"), Exception):
            log.warning("a task of a workflow has failed, and was never awaited", **failure_fields(error))

    def _hold_generator(self, generator: AsyncGenerator[object]) -> None:
        self.generators.append((generator, copy_context()))

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        self._timers.remove(handle)

    def _reject_io(self, *args: object, **kwargs: object) -> NoReturn:
        raise ConfigError(_NO_IO)

    run_in_executor = getaddrinfo = create_connection = create_unix_connection = sock_connect = _reject_io
    subprocess_exec = subprocess_shell = add_reader = add_writer = _reject_io

    def _reject_unsupported(self, *args: object, **kwargs: object) -> NoReturn:
        raise NotImplementedError(_NO_IO)  # the type that the base class raises, which libraries may catch

    get_task_factory = _reject_unsupported  # anyio, and therefore httpx, calls it before it connects
    create_server = create_unix_server = create_datagram_endpoint = start_tls = getnameinfo = _reject_unsupported
    sock_accept = sock_recv = sock_recv_into = sock_recvfrom = sock_sendall = sock_sendto = _reject_unsupported
    connect_read_pipe = connect_write_pipe = call_soon_threadsafe = _reject_unsupported

    @property
    def _as_asyncio(self) -> asyncio.AbstractEventLoop:
        return cast("asyncio.AbstractEventLoop", self)


def call_outside_task[T](loop: asyncio.AbstractEventLoop, function: Callable[[], T]) -> asyncio.Future[T]:
    """Schedule `function` as a callback of the real event loop, with an empty context. The future gets its result.

    Code that runs a `WorkflowLoop` needs this, because asyncio cannot enter one task from within another. It also
    saves CPU time: concurrent runs pass through the same code one after another, probably while it is in the caches.
    """
    result: asyncio.Future[T] = loop.create_future()

    def call() -> None:
        if result.cancelled():
            return
        try:
            result.set_result(function())
        except Exception as error:  # noqa: BLE001  the caller gets it
            result.set_exception(error)

    loop.call_soon(call, context=Context())
    return result
