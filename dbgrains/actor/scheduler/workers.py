"""Workers: a few reusable Tasks that run turns, shared by all actors of a system.

A worker takes a cell that has messages, and runs turn after turn. While no turn has to wait, one worker is enough for
all cells. When a turn waits, its worker waits with it, and another worker is woken (or created) for the cells that are
still ready. So there are as many workers as turns that wait at the same time, and a few parked ones.

A handler that may wait always runs inside a Task: `asyncio.timeout`, TaskGroup and `current_task()` work as usual. That
is also true when `begin` makes the first step of a turn in the step of its caller, which saves a round of the event
loop. The Task of a parked worker is the current one meanwhile, and goes on with the turn if it waits.
"""

from __future__ import annotations

import asyncio
import contextvars
from asyncio import current_task, isfuture
from asyncio.tasks import _enter_task, _leave_task
from collections import deque
from collections.abc import Awaitable, Callable
from enum import Enum
from functools import partial
from itertools import islice
from typing import Any, Final, Protocol, TypeAlias

from dbgrains.actor.scheduler.turn_context import StartContext, WaitingTurnRunner
from dbgrains.util.clock import CoarseClock
from dbgrains.util.tasks import is_cancelled, new_task
from dbgrains.util.time_slice import SLICE_S

PARKED_MAX: Final = 1024
"""Parked workers that are kept for the next burst. To make a new one takes longer than most turns; a thousand
need 3 MB."""

STEP_TURNS_MAX: Final = 1024
"""Turns that a worker runs before it lets the event loop handle sockets and timers."""


BEGUN_MAX: Final = 256
"""Turns that `begin` begins in one iteration of the event loop, and that wait. More of them would keep it from sockets
and timers for too long."""


NESTED_MAX: Final = 8
"""Turns whose first steps run inside one another. Each takes about a dozen frames of Python's stack."""


class Begun(Enum):
    WAITS = "waits"


WAITS: Final = Begun.WAITS
"""Result of a first step after which the turn waits."""

Waiting: TypeAlias = Awaitable[Any]
"""Turn that has made its first step and waits. Await it for its result."""


class Runnable(Protocol):
    """Part of a cell that a worker needs."""

    def drain(self) -> Waiting | None:
        """Run turns until none is left, the share is used up (the cell is scheduled again), or a turn waits."""

    def resume(self, result: Any, error: BaseException | None) -> None:
        """End a turn that has waited."""


class Worker:
    """Task that runs turns. Between turns it is parked, and waits for `wakeup`."""

    __slots__ = ("begun", "is_awake", "runner", "task", "wakeup", "yielded")

    def __init__(self, pool: WorkerPool, loop: asyncio.AbstractEventLoop, start: StartContext) -> None:
        self.begun: Runnable | None = None
        """Has a turn that was begun in the name of this worker, and for which it will wait."""
        self.yielded: Any = None
        """Future for which that turn waits; None if it only lets others run."""
        self.is_awake = False
        """True if this worker runs the cells that are ready, or will do so in this round of the loop."""
        self.wakeup: asyncio.Future[None] = loop.create_future()
        self.runner = WaitingTurnRunner(start)
        work = pool._work(self)
        work.send(None)  # a Task that is cancelled before its first step says so only to a coroutine that has started
        self.task = new_task(work, name="dbgrains worker", context=contextvars.Context())

    def take_begun(self) -> tuple[Runnable, Waiting] | None:
        """The turn that was begun in the name of this worker, to be awaited in its Task."""
        cell, yielded = self.begun, self.yielded
        if cell is None:
            return None
        self.begun = self.yielded = None
        waiting = self.runner.finish(yielded)
        if yielded is not None:
            if isfuture(yielded):
                yielded._asyncio_future_blocking = True  # `begin` has removed the mark
        elif not is_cancelled(self.task):
            # The turn only let others run, and they have. So it is a coroutine.
            waiting.send(None)  # pyright: ignore[reportAttributeAccessIssue]
        return cell, waiting


class WorkerPool:
    """Runs the scheduled cells, in the order in which they were scheduled."""

    def __init__(
        self,
        coarse: CoarseClock,
        stopwatch: Callable[[], float],
        start: StartContext,
        loop_ended: Callable[[], None],
    ) -> None:
        """`loop_ended` is called when a worker is cancelled from outside, as `asyncio.run` does at its end."""
        self._coarse = coarse
        self.stopwatch = stopwatch
        self._start = start
        self._loop_ended = loop_ended
        self.turns = 0
        self._step_ends_at = 0.0
        """Time, by `stopwatch`, at which the present step of a worker should end."""
        self._ready: deque[Runnable] = deque()
        self._awake = 0
        self.stepping: Worker | None = None
        """The worker that drains a cell at this moment."""
        self._parked: list[Worker] = []
        self._workers: dict[asyncio.Task[Any], Worker] = {}
        self._waiting: dict[Runnable, asyncio.Task[None]] = {}
        self._cancelled: set[asyncio.Task[None]] = set()
        self._nested = 0
        """Number of first steps that run inside one another at this moment."""
        self._begun = 0
        """Number of turns that were begun by `begin`, and whose workers have not run since."""
        self.is_closed = False

    def schedule(self, cell: Runnable) -> None:
        """Run `cell`, which has messages. It must not be scheduled already, nor be running."""
        self._ready.append(cell)
        if self._awake == 0:
            self._wake()

    @property
    def may_begin(self) -> bool:
        """True if a turn may begin in the step of its caller. Otherwise it has to be scheduled."""
        return self._begun < BEGUN_MAX and self._nested < NESTED_MAX and not self.is_closed

    def next_context(self) -> contextvars.Context:
        """Return the context in which the next `begin` runs its handler."""
        worker = self._next_worker()
        self._parked.append(worker)
        return worker.runner.context

    def begin(self, cell: Runnable, handler: Callable[[Any], Any], argument: Any) -> Any:
        """Begin a turn of `cell` here and now: run `handler(argument)` to its end, or until it waits.

        Returns its result. If that is `WAITS`, a worker goes on with the turn, and calls `resume`.
        """
        worker = self._next_worker()
        task, runner = worker.task, worker.runner
        loop = task.get_loop()
        caller = current_task(loop)
        if caller is not None:
            _leave_task(loop, caller)
        _enter_task(loop, task)
        self._nested += 1
        try:
            result = runner.run(runner.send, (handler, argument))  # `first_step`, without a call
        except BaseException:
            runner.reset()
            self._parked.append(worker)
            raise
        finally:
            self._nested -= 1
            _leave_task(loop, task)
            if caller is not None:
                _enter_task(loop, caller)
        if runner.turns.gi_yieldfrom is None:
            if runner.context:
                runner.renew()
            self._parked.append(worker)
            return result
        if result is not None and isfuture(result):
            # Awaiting a future sets this mark until a Task has taken the future. Here the worker takes it later, and
            # other code must be able to await it meanwhile.
            result._asyncio_future_blocking = False
        worker.begun, worker.yielded = cell, result
        self._begun += 1
        self._waiting[cell] = task
        if not worker.wakeup.done():
            worker.wakeup.set_result(None)
        return WAITS

    def cancel_turn(self, cell: Runnable) -> bool:
        """Cancel the turn of `cell` if it waits; returns False if it does not."""
        task = self._waiting.get(cell)
        if task is None:
            return False
        self._cancelled.add(task)
        return task.cancel()

    def cancels(self, task: asyncio.Task[Any] | None) -> bool:
        """True if the system itself cancels the turn that runs in `task`."""
        return task in self._cancelled or (self.is_closed and self.is_worker(task))

    def task_of(self, cell: Runnable) -> asyncio.Task[None] | None:
        return self._waiting.get(cell)

    def move(self, loop: asyncio.AbstractEventLoop) -> None:
        self._parked = [worker for worker in self._parked if worker.task.get_loop() is loop]

    def renew_contexts(self) -> None:
        """Let the next turn of each parked worker begin with a new context."""
        for worker in self._parked:
            worker.runner.renew()

    def is_worker(self, task: asyncio.Task[Any] | None) -> bool:
        return task in self._workers

    @property
    def runner(self) -> WaitingTurnRunner:
        """The runner of the worker that drains a cell at this moment."""
        assert self.stepping is not None
        return self.stepping.runner

    @property
    def ready_count(self) -> int:
        return len(self._ready)

    @property
    def waiting_turns(self) -> int:
        return len(self._waiting)

    def waiting_cells(self) -> list[Runnable]:
        return list(self._waiting)

    def longest_waiting(self, count: int) -> list[Runnable]:
        """Return the cells whose turns have waited longest, at most `count`, the longest first."""
        return list(islice(self._waiting, count))

    def awaited_by(self, cell: Runnable) -> Any:
        """Return the coroutine in which the turn of `cell` waits; None if no turn of it waits."""
        task = self._waiting.get(cell)
        worker = None if task is None else self._workers.get(task)
        return None if worker is None else worker.runner.turns.gi_yieldfrom

    async def close(self, grace_s: float) -> int:
        """Cancel all workers; returns how many have not ended within `grace_s`."""
        self.is_closed = True
        self._ready.clear()
        tasks = [task for task in self._workers if task is not asyncio.current_task()]
        for task in tasks:
            task.cancel()
        if not tasks:
            return 0
        _, stuck = await asyncio.wait(tasks, timeout=grace_s)
        return len(stuck)

    def is_turn_cancelled(self) -> bool:
        """True if the Task of the current turn has been cancelled. No other turn may run in it then."""
        return self.stepping is not None and is_cancelled(self.stepping.task)

    @property
    def is_over(self) -> bool:
        """True if the present step of a worker should end: the event loop goes on first, or another worker must."""
        return self.stopwatch() > self._step_ends_at or self.is_turn_cancelled()

    def _wake(self) -> None:
        """Let a worker run the cells that are ready."""
        if not self.is_closed:
            worker = self._next_worker()
            self._awake += 1
            worker.is_awake = True
            worker.wakeup.set_result(None)

    def _next_worker(self) -> Worker:
        while self._parked:
            worker = self._parked.pop()
            if not is_cancelled(worker.task) and not worker.wakeup.done():  # otherwise it was cancelled
                return worker
        worker = Worker(self, asyncio.get_running_loop(), self._start)
        self._workers[worker.task] = worker
        worker.task.add_done_callback(partial(self._ended, worker))
        return worker

    def _mark_unavailable(self, worker: Worker) -> None:
        """Stop counting `worker` as awake, because it waits or parks. Wake another one if cells are ready."""
        worker.is_awake = False
        self._awake -= 1
        if self._ready and self._awake == 0:
            self._wake()

    def _ended(self, worker: Worker, task: asyncio.Task[None]) -> None:
        is_cancelled_from_outside = task.cancelled() and not self.cancels(task)
        self._workers.pop(task, None)
        self._cancelled.discard(task)
        if worker.is_awake:
            self._mark_unavailable(worker)
        if is_cancelled_from_outside:
            self._loop_ended()
        if not task.cancelled() and (error := task.exception()) is not None:
            # Errors of turns never get here. So this is a defect of a cell, and the other cells must go on.
            task.get_loop().call_exception_handler({"message": "a worker broke", "exception": error, "task": task})

    async def _work(self, worker: Worker) -> None:
        runner = worker.runner
        cell: Runnable | None
        waiting: Waiting | None
        is_new = True
        while True:
            try:
                if is_new:
                    is_new = False
                    await asyncio.sleep(0)  # `Worker` runs up to here, and its Task from here on
                await worker.wakeup
            except asyncio.CancelledError as cancelled:
                if worker.begun is None:
                    if worker in self._parked:
                        self._parked.remove(worker)
                    raise
                worker.task.uncancel()
                worker.task.cancel(*cancelled.args)  # is raised where the turn waits
            turn = worker.take_begun()
            if turn is not None:
                self._begun -= 1
            elif self._ready:
                turn = self._run_ready(worker)
            while turn is not None:
                cell, waiting = turn
                result = error = None
                try:
                    while True:  # only the Task's own coroutine outlives a GeneratorExit: see `finish`
                        try:
                            result = await waiting
                            break
                        except GeneratorExit as raised:
                            if not runner.waits:
                                raise
                            waiting = runner.finish(None, _instead_of(raised))
                except BaseException as raised:
                    if runner.is_closed:
                        raise
                    error = raised
                finally:
                    self._waiting.pop(cell, None)
                    self._awake += 1
                    worker.is_awake = True
                if runner.context:
                    runner.renew()
                cell.resume(result, error)
                turn = self._run_ready(worker) if self._ready else None
            cell = waiting = result = error = None  # a parked worker keeps nothing alive
            if is_cancelled(worker.task):  # the cancellation must not reach another actor's turn
                return
            if len(self._parked) >= PARKED_MAX or self.is_closed:
                return
            worker.wakeup = worker.task.get_loop().create_future()
            self._parked.append(worker)
            self._mark_unavailable(worker)
            if worker.wakeup.done():  # woken again at once, because cells are still ready
                await asyncio.sleep(0)

    def _run_ready(self, worker: Worker) -> tuple[Runnable, Waiting] | None:
        """Run cells until a turn waits; returns that with its cell.

        Returns None when no cell is ready, when this worker's Task is cancelled, and after many turns or `SLICE_S`: the
        event loop must handle sockets and timers.
        """
        ready = self._ready
        task = worker.task
        self._coarse.refresh()  # deadlines of waiting messages are compared with it
        yield_at = self.turns + STEP_TURNS_MAX
        self._step_ends_at = self.stopwatch() + SLICE_S
        while ready and self.turns < yield_at and not is_cancelled(task) and self.stopwatch() < self._step_ends_at:
            cell = ready.popleft()
            self.stepping = worker
            waiting = cell.drain()
            self.stepping = None
            if waiting is not None:
                self._waiting[cell] = task
                self._mark_unavailable(worker)
                return cell, waiting
        return None


def _instead_of(raised: GeneratorExit) -> RuntimeError:
    """An error to throw into a turn. A GeneratorExit would close its coroutines, and no `except` could go on."""
    error = RuntimeError("an awaited task or future raised GeneratorExit")
    error.__cause__ = raised
    return error
