"""The ready queue of an actor system, and the reusable tasks that run its turns.

A worker takes scheduled cells from the ready queue in order, and runs their turns. One worker is enough as long as no
turn waits. When a turn waits, its worker waits with it, and other workers are woken or created for the remaining cells.
So there is one worker per waiting turn, plus some parked ones.

A handler that can wait always runs inside a task, so `asyncio.timeout`, `TaskGroup` and `current_task()` work as usual.
That also holds when `WorkerPool.begin` starts a turn inline: see the comment there.
"""

import asyncio
import contextvars
from asyncio import current_task, isfuture
from asyncio.tasks import _enter_task, _leave_task
from collections import deque
from collections.abc import Awaitable, Callable
from enum import Enum
from functools import partial
from itertools import islice
from typing import Any, Final, Protocol

from dbgrains.actor.scheduler.turn_context import StartContext, WaitingTurnRunner
from dbgrains.concurrency.tasks import is_cancelled, new_task
from dbgrains.concurrency.time_slice import SLICE_S, TURNS_PER_STEP
from dbgrains.util.clock import CoarseClock

WORKER_NAME: Final = "dbgrains worker"

PARKED_MAX: Final = 1024
"""Most idle workers to keep for the next burst. Creating one takes longer than most turns; a thousand need 3 MB."""

STEP_TURNS_MAX: Final = 1024
"""Most turns that a worker runs before it yields to the event loop."""


BEGUN_MAX: Final = 256
"""Most waiting turns that `begin` starts in one event-loop iteration. More would delay sockets and timers."""


NESTED_MAX: Final = 8
"""Most inline starts that nest in each other. Each takes about a dozen stack frames."""


class Begun(Enum):
    WAITS = "waits"


WAITS: Final = Begun.WAITS
"""Returned by `begin` if the turn is waiting."""

type Waiting = Awaitable[object]
"""The rest of a turn that has started and is waiting. Await it for the turn's result."""


class Runnable(Protocol):
    """What a worker runs: a cell, or an interleaved turn."""

    @property
    def task_name(self) -> str:
        """The name of the worker while it awaits a turn. `python -m asyncio ps` cannot see the turn's own frames."""
        ...

    def drain(self) -> Waiting | None:
        """Run turns until none is left, the cell has used its share, or a turn waits. Returns the waiting turn."""

    def resume(self, result: object, error: BaseException | None) -> None:
        """Finish a turn that had to wait."""


class Worker:
    """A reusable task that runs turns (calls of an actor's handler). While it is parked, it waits for `wakeup`. A
    caller may start a turn *inline*: it calls the handler directly, while `asyncio.current_task()` returns this task.
    If the handler suspends, this worker runs the rest of it.
    """

    __slots__ = ("after_turn", "inline_cell", "is_awake", "loop", "runner", "shares_slice", "task", "wakeup", "yielded")

    def __init__(self, pool: WorkerPool, loop: asyncio.AbstractEventLoop, start: StartContext) -> None:
        self.inline_cell: Runnable | None = None
        """The owner of a turn that was started on this worker's behalf, and that the worker must take over."""
        self.yielded: object = None
        """The future that this turn awaits, or None if it has only yielded to the event loop."""
        self.after_turn: Callable[[], None] | None = None
        """Called once when the current turn ends, for example to release its Django connections."""
        self.is_awake = False
        """True if this worker is serving the ready queue, or will in this event-loop iteration."""
        self.shares_slice = False
        """True if it was woken behind another worker, whose time slice it continues."""
        self.loop = loop
        self.wakeup: asyncio.Future[None] = loop.create_future()
        self.runner = WaitingTurnRunner(start)
        work = pool._work(self)
        # An inline turn may be cancelled before this task's first step, and a coroutine that has not started cannot
        # catch anything. So advance `_work` into its `try` block, where a `sleep(0)` stops it.
        work.send(None)
        self.task = new_task(work, name=WORKER_NAME, context=contextvars.Context())

    def take_over_inline_turn(self) -> tuple[Runnable, Waiting] | None:
        """Return the cell of the waiting inline turn, and an awaitable for the rest of that turn. None if there is
        none.

        `await future` works by yielding the future to the running task, and `sleep(0)` by yielding None. An inline turn
        has yielded to its caller instead, which saved the value in `yielded`. The awaitable passes it to this task.
        """
        cell, yielded = self.inline_cell, self.yielded
        if cell is None:
            return None
        self.inline_cell = self.yielded = None
        waiting = self.runner.finish(yielded)
        if yielded is not None and isfuture(yielded):
            # A task accepts a future only with this flag, which `await` sets. `WorkerPool.begin` has cleared it, so
            # that other tasks could await the same future until now.
            yielded._asyncio_future_blocking = True
        elif yielded is None and not is_cancelled(self.task):
            # The iteration that `sleep(0)` asked for has passed, so skip that yield. A cancelled task keeps it,
            # because that is where the cancellation reaches the turn.
            waiting.send(None)  # pyright: ignore[reportAttributeAccessIssue]
        return cell, waiting


class WorkerPool:
    """Runs the turns of scheduled cells in first-in, first-out order, on reusable tasks. Each such worker is
    *awake* and serves the ready queue, awaits one turn, or is *parked* until it is needed.
    """

    def __init__(
        self,
        coarse: CoarseClock,
        stopwatch: Callable[[], float],
        start: StartContext,
        loop_ended: Callable[[], None],
    ) -> None:
        """`loop_ended` is called when a worker is cancelled from outside, as `asyncio.run` does on exit."""
        self._coarse = coarse
        self.stopwatch = stopwatch
        self._start = start
        self._loop_ended = loop_ended
        self.turns = 0
        self._slice_ends_at = 0.0
        """The end of the current time slice, in `stopwatch` time."""
        self._yield_at = 0
        """The value of `turns` at which the current time slice ends."""
        self._ready: deque[Runnable] = deque()
        self._awake = 0
        """The number of awake workers. `schedule` wakes another one only if this is zero."""
        self.draining_worker: Worker | None = None
        """The worker that is draining a cell right now."""
        self._parked: list[Worker] = []
        self._workers: dict[asyncio.Task[object], Worker] = {}
        self._waiting: dict[Runnable, asyncio.Task[None]] = {}
        """The worker task of each waiting turn, in the order in which the turns began to wait."""
        self._cancelled: set[asyncio.Task[None]] = set()
        """The tasks that `cancel_turn` has cancelled."""
        self._nested = 0
        """The current nesting depth of `begin`."""
        self._inline_turns_pending = 0
        """The number of turns from `begin` that their workers have not taken over yet."""
        self.ahead_s = 0.0
        """The time that posted requests have run ahead of the ready queue since a worker last woke up."""
        self.is_closed = False

    def schedule(self, cell: Runnable) -> None:
        """Append `cell` to the ready queue. It must not be scheduled or running already."""
        self._ready.append(cell)
        if self._awake == 0:
            self._wake()

    @property
    def may_begin(self) -> bool:
        """True if a turn may start inline. Otherwise it must be scheduled."""
        return self._inline_turns_pending < BEGUN_MAX and self._nested < NESTED_MAX and not self.is_closed

    @property
    def may_run_ahead(self) -> bool:
        """True if a posted request may start inline. It overtakes no ready cell, and after one time slice the rest of
        a burst is queued, where load shedding and deadlines apply.
        """
        return not self._ready and self.ahead_s < SLICE_S and self.may_begin

    def stop_running_ahead(self) -> None:
        """Queue posted requests until a worker wakes up. Call this before posting several that have waited for a grain.

        If the first started inline, a call that its method makes to that grain would overtake the others.
        """
        self.ahead_s = SLICE_S

    def next_context(self) -> contextvars.Context:
        """The context in which the next `begin` will run its handler."""
        worker = self._next_worker()
        self._parked.append(worker)
        return worker.runner.context

    # Why `begin` uses private asyncio functions
    #
    # Starting a turn inline saves an event-loop iteration per call, and many turns that could wait never do. But the
    # turn must not run in its caller's task: an `asyncio.timeout` or a TaskGroup in the handler would bind to that
    # task, and later cancel the caller instead of the turn. Eager tasks would solve this, but need a new task per
    # turn. So `begin` borrows the task of a parked worker:
    #
    # 1. `_leave_task` and `_enter_task` make the worker's task the `current_task()` while the first step runs, and then
    #    switch back. asyncio makes the same calls around each step of a task, and typeshed declares them.
    # 2. If the turn finishes, the worker is still parked and has noticed nothing.
    # 3. If the turn awaits a future, `Future.__await__` sets `_asyncio_future_blocking`. A task normally clears that
    #    flag immediately, but our worker only gets the future in the next iteration. Until then the flag would break
    #    other tasks that await the same future. So `begin` clears it, and `Worker.take_over_inline_turn` sets it
    #    again just before it yields the future to the worker's task, which would reject a future without the flag.
    #
    # If the turn is cancelled between the two, the cancellation hits the worker's wait for `wakeup`. `_work` passes it
    # on to the turn.

    def begin[T](self, cell: Runnable, handler: Callable[[T], object], argument: T) -> object:
        """Call `handler(argument)` now, as an eager task would, so that a turn that never suspends needs no scheduling.

        Returns the result, or `WAITS` if the handler suspends. A worker then runs the rest, and calls `cell.resume`.
        The handler sees that worker as its `current_task()` from the start. Otherwise an `asyncio.timeout` in it would
        cancel the caller's task.
        """
        worker = self._next_worker()
        task, runner, loop = worker.task, worker.runner, worker.loop
        # Make the worker's task the `current_task()` for the first step, with the calls that asyncio itself uses.
        caller = current_task(loop)
        if caller is not None:
            _leave_task(loop, caller)
        _enter_task(loop, task)
        self._nested += 1
        try:
            result = runner.run(runner.send, (handler, argument))  # until it returns or suspends (`first_step`)
        except BaseException:
            runner.reset()
            self._parked.append(worker)
            raise
        finally:
            self._nested -= 1
            _leave_task(loop, task)
            if caller is not None:
                _enter_task(loop, caller)
        if runner.turns.gi_yieldfrom is None:  # the turn has finished without waiting (`not runner.waits`, inlined)
            if runner.context:  # the next turn must not see this turn's context variables
                runner.renew()
            self._parked.append(worker)
            return result
        # The turn is suspended, and `result` is what it awaits. Hand both to the worker, and wake it.
        if result is not None and isfuture(result):
            # `await` has set this flag for a task to clear. While it is set, other tasks could not await the future.
            result._asyncio_future_blocking = False
        worker.inline_cell = cell
        worker.yielded = result
        self._inline_turns_pending += 1
        self._waiting[cell] = task
        if not worker.wakeup.done():
            worker.wakeup.set_result(None)
        return WAITS

    def cancel_turn(self, cell: Runnable) -> bool:
        """Cancel the waiting turn of `cell`. Returns False if it has none."""
        task = self._waiting.get(cell)
        if task is None:
            return False
        self._cancelled.add(task)
        return task.cancel()

    def cancels(self, task: asyncio.Task[object] | None) -> bool:
        """True if the system itself is cancelling the turn that runs in `task`."""
        return task in self._cancelled or (self.is_closed and self.is_worker(task))

    def lend(self, cell: Runnable, owner: Runnable) -> bool:
        """Make the running task that of `cell`'s turn too, until `take_back`. False unless `owner` has waited in it."""
        if owner not in self._waiting or self._waiting[owner] is not current_task():
            return False
        self._waiting[cell] = self._waiting[owner]
        return True

    def take_back(self, cell: Runnable) -> None:
        del self._waiting[cell]

    def task_of(self, cell: Runnable) -> asyncio.Task[None] | None:
        return self._waiting.get(cell)

    def move(self, loop: asyncio.AbstractEventLoop) -> None:
        self._parked = [worker for worker in self._parked if worker.loop is loop]

    def renew_contexts(self) -> None:
        """Give each parked worker a fresh context for its next turn."""
        for worker in self._parked:
            worker.runner.renew()

    def call_after_turn(self, task: asyncio.Task[object], callback: Callable[[], None]) -> None:
        """Call `callback` when the current turn of a worker ends. That turn must wait, and can have one callback."""
        self._workers[task].after_turn = callback

    def is_worker(self, task: asyncio.Task[object] | None) -> bool:
        return task in self._workers

    @property
    def runner(self) -> WaitingTurnRunner:
        """The runner of the worker that is draining a cell right now."""
        assert self.draining_worker is not None
        return self.draining_worker.runner

    @property
    def ready_count(self) -> int:
        return len(self._ready)

    @property
    def waiting_turns(self) -> int:
        return len(self._waiting)

    def waiting_cells(self) -> list[Runnable]:
        return list(self._waiting)

    def longest_waiting(self, count: int) -> list[Runnable]:
        """The owners of the `count` turns that have waited longest, longest first."""
        return list(islice(self._waiting, count))

    def awaited_by(self, cell: Runnable) -> Any:
        """The coroutine of the waiting turn of `cell`, or None."""
        task = self._waiting.get(cell)
        worker = None if task is None else self._workers.get(task)
        return None if worker is None else worker.runner.turns.gi_yieldfrom

    async def close(self, grace_s: float) -> int:
        """Cancel all workers, and return how many are still running after `grace_s`."""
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
        """True if the current worker's task was cancelled. It must not run another turn then."""
        return self.draining_worker is not None and is_cancelled(self.draining_worker.task)

    @property
    def must_yield(self) -> bool:
        """True if the current worker must stop draining: its time slice is used up, or its task was cancelled."""
        return self.stopwatch() > self._slice_ends_at or self.is_turn_cancelled()

    def _wake(self, *, shares_slice: bool = False) -> None:
        if not self.is_closed:
            worker = self._next_worker()
            self._awake += 1
            worker.is_awake = True
            worker.shares_slice = shares_slice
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

    # A worker can start only one turn that waits, and a woken worker runs in the next event-loop iteration. If each
    # worker woke a single successor, a burst of such turns would start at one per iteration, and their database
    # requests could not be batched. So a worker whose turn waits wakes several. They share one time slice.

    def _mark_unavailable(self, worker: Worker, *, successors: int = 1) -> None:
        """Take a waiting or parking worker off the ready queue. If it was the last, wake others for the ready cells."""
        worker.is_awake = False
        self._awake -= 1
        if self._ready and self._awake == 0:
            for number in range(min(successors, len(self._ready))):
                self._wake(shares_slice=number > 0)

    def _ended(self, worker: Worker, task: asyncio.Task[None]) -> None:
        """Unregister a worker whose task has finished, and let another take over the ready queue."""
        is_cancelled_from_outside = task.cancelled() and not self.cancels(task)
        self._workers.pop(task, None)
        self._cancelled.discard(task)
        if worker.is_awake:
            self._mark_unavailable(worker)  # wakes a successor if cells are ready and no other worker is awake
        if is_cancelled_from_outside:
            # `asyncio.run` cancels every task just before it closes the loop, and gives no other notice. A wrong guess
            # is harmless: it only makes the next call check its event loop.
            self._loop_ended()
        if not task.cancelled() and (error := task.exception()) is not None:
            # Errors of turns never get here, so this is a bug in a cell. The other cells must keep running.
            task.get_loop().call_exception_handler(
                {"message": "a worker task failed", "exception": error, "task": task}
            )

    async def _work(self, worker: Worker) -> None:
        """A worker's loop: wait to be woken, run and await turns until none is ready, and park again."""
        runner = worker.runner
        cell: Runnable | None
        waiting: Waiting | None
        is_new = True
        while True:
            try:
                if is_new:
                    is_new = False
                    await asyncio.sleep(0)  # `Worker.__init__` runs up to here, and the task continues
                await worker.wakeup
            except asyncio.CancelledError as cancelled:
                if worker.inline_cell is None:
                    if worker in self._parked:
                        self._parked.remove(worker)
                    raise
                # The cancellation is meant for the turn that `begin` has started in this task. Request it again, so
                # that it reaches the turn's own await. `uncancel` keeps it from being counted twice.
                worker.task.uncancel()
                worker.task.cancel(*cancelled.args)
            self.ahead_s = 0.0
            turn = worker.take_over_inline_turn()
            if turn is not None:
                self._inline_turns_pending -= 1
            elif self._ready:
                turn = self._run_ready(worker, shares_slice=worker.shares_slice)
            while turn is not None:
                cell, waiting = turn
                worker.task.set_name(cell.task_name)
                result = error = None
                try:
                    # If the turn's future fails with GeneratorExit, Python closes `waiting` and raises it here, while
                    # the turn itself is still suspended. Resume that turn with an error that it can catch.
                    while True:
                        try:
                            result = await waiting
                            break
                        except GeneratorExit as raised:
                            if not runner.waits:
                                raise
                            waiting = runner.finish(None, _instead_of(raised))
                except BaseException as raised:
                    if runner.is_closed:  # this coroutine is being closed, so the exception is not the turn's
                        raise
                    error = raised
                finally:
                    self._waiting.pop(cell, None)
                    self._awake += 1
                    worker.is_awake = True
                if runner.context:
                    runner.renew()
                if worker.after_turn is not None:
                    after_turn, worker.after_turn = worker.after_turn, None
                    after_turn()
                cell.resume(result, error)
                turn = self._run_ready(worker) if self._ready else None
            cell = waiting = result = error = None  # a parked worker keeps nothing alive
            worker.task.set_name(WORKER_NAME)
            if is_cancelled(worker.task):  # the cancellation must not reach another actor's turn
                return
            if len(self._parked) >= PARKED_MAX or self.is_closed:
                return
            worker.wakeup = worker.loop.create_future()
            self._parked.append(worker)
            self._mark_unavailable(worker)
            if worker.wakeup.done():  # woken again immediately, because cells are still ready
                await asyncio.sleep(0)

    def _run_ready(self, worker: Worker, *, shares_slice: bool = False) -> tuple[Runnable, Waiting] | None:
        """Run the queued turns of ready cells until a turn waits, and return that cell and turn.

        Returns None if no cell is ready, if the worker was cancelled, or if its *time slice* is used up: the time and
        the number of turns after which it must yield to the event loop. Workers that were woken together share one
        slice (`shares_slice`), so that together they block the loop no longer than one would.
        """
        ready = self._ready
        task = worker.task
        if not shares_slice:  # start a new slice
            self._coarse.refresh()  # turns read `last_used` from it
            self._yield_at = self.turns + STEP_TURNS_MAX
            self._slice_ends_at = self.stopwatch() + SLICE_S
        yield_at = self._yield_at
        while ready and self.turns < yield_at and not is_cancelled(task) and self.stopwatch() < self._slice_ends_at:
            cell = ready.popleft()
            self.draining_worker = worker
            waiting = cell.drain()
            self.draining_worker = None
            if waiting is not None:
                self._waiting[cell] = task
                # This worker now waits with the turn, so other workers must take the remaining cells.
                self._mark_unavailable(worker, successors=TURNS_PER_STEP)
                return cell, waiting
        return None


def _instead_of(raised: GeneratorExit) -> RuntimeError:
    """The error to throw into a turn in place of GeneratorExit, which would close its coroutines uncatchably."""
    error = RuntimeError("an awaited task or future raised GeneratorExit")
    error.__cause__ = raised
    return error
