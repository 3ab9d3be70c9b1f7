"""A deterministic scheduler for several simulated processes in virtual time.

Each process has its own event loop, and the timeline runs them all in one thread, in a fixed order. When every loop is
idle, time jumps to the next timer or event. A paused process is not scheduled: it keeps its memory, its timers do not
fire, and its clock has advanced when it resumes. A crashed process never runs again.

Activity between processes, such as a packet's arrival or a database operation, is a timeline event. It belongs to no
process, so it happens even while the sender is paused.

Execution order depends only on the code and its seeds, never on memory addresses, hashes or the wall clock.
"""

import asyncio
import heapq
import itertools
import weakref
from asyncio import events as asyncio_events
from asyncio.tasks import _enter_task, _leave_task
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, Final

from dbgrains.testing.virtual_clock import EPOCH_S, NEVER, RESOLUTION_S, DeadlockError, RoundLoop

ROUNDS_MAX: Final = 20_000
"""Limit on event-loop iterations at one instant, to detect livelocks."""


class ProcessCrashedError(RuntimeError):
    """The process that was asked to run a coroutine has crashed."""


class TimelineEvent:
    """A scheduled callback that runs outside any process."""

    __slots__ = ("act", "at", "is_cancelled")

    def __init__(self, at: float, act: Callable[[], object]) -> None:
        self.at = at
        self.act = act
        self.is_cancelled = False

    def cancel(self) -> None:
        """Prevent the callback from running."""
        self.is_cancelled = True


class Timeline:
    """The simulated time, and the scheduler of all processes and events."""

    def __init__(self) -> None:
        self.now = 0.0
        """The true time in seconds. The clocks of processes may drift from it."""
        self.processes: list[SimulatedProcess] = []
        """Running and paused processes, oldest first."""
        self.on_round: Callable[[SimulatedProcess], object] | None = None
        """Called after a process has run, before any other process runs or time advances."""
        self._events: list[tuple[float, int, TimelineEvent]] = []
        self._numbers = itertools.count()
        self._hashes = itertools.count()
        self._gone: list[SimulatedProcess] = []

    def after(self, seconds: float, act: Callable[[], object]) -> TimelineEvent:
        """Schedule `act` to run after `seconds`, outside any process."""
        event = TimelineEvent(self.now + max(0.0, seconds), act)
        heapq.heappush(self._events, (event.at, next(self._numbers), event))
        return event

    def process(self, name: str, *, rate: float = 1.0, offset_s: float = 0.0) -> SimulatedProcess:
        """Create a process. Its clock starts `offset_s` ahead of the true time, and runs `rate` times as fast."""
        process = SimulatedProcess(self, name, rate=rate, offset_s=offset_s)
        self.processes.append(process)
        return process

    def run[T](self, process: SimulatedProcess, story: Coroutine[Any, Any, T]) -> T:
        """Run the simulation until the coroutine `story` finishes in `process`, and return its result."""
        task = process.loop.create_task(story, name="story")
        while True:
            self._run_all()
            if task.done():
                return task.result()
            self._advance_time()

    def close(self) -> None:
        """Cancel the tasks of every process and close their loops, without advancing the time."""
        self.on_round = None
        self._events.clear()
        for process in [*self._gone, *self.processes]:
            process._dispose()
        self.processes.clear()
        self._gone.clear()

    def _run_all(self) -> None:
        """Run all processes at the current instant until all are idle."""
        now = self.now
        ran = True
        for _ in range(ROUNDS_MAX):
            if not ran:
                return
            ran = False
            for process in self.processes[:]:
                if (process.loop._ready or process.wakes_at <= now) and process.is_running:
                    ran = True
                    if not process._run_until_idle():
                        raise self._livelock_error()
                    if self.on_round is not None:
                        self.on_round(process)
        raise self._livelock_error()

    def _advance_time(self) -> None:
        """Advance to the next timer or event, and run the events that are due."""
        events = self._events
        at = events[0][0] if events else NEVER
        for process in self.processes:
            if process.wakes_at < at and process.is_running:
                at = process.wakes_at
        if at == NEVER:
            raise DeadlockError(f"stuck at {self.now:.6f} s, no timer is left: {self._waiting()}")
        if at > self.now:
            self.now = at
        while events and events[0][0] <= self.now:
            event = heapq.heappop(events)[2]
            if not event.is_cancelled:
                event.act()

    def _livelock_error(self) -> DeadlockError:
        return DeadlockError(f"time stands still at {self.now:.6f} s: {self._waiting()}")

    def _waiting(self) -> str:
        tasks = sorted(
            f"{process.name}: {task!r}" for process in self.processes for task in asyncio.all_tasks(process.loop)
        )
        return "\n  ".join(["", *tasks]) if tasks else "no task is left"

    def _ended(self, process: SimulatedProcess) -> None:
        self.processes.remove(process)
        self._gone.append(process)


class SimulatedProcess:
    """A simulated operating system process with its own event loop and clock."""

    def __init__(self, timeline: Timeline, name: str, *, rate: float, offset_s: float) -> None:
        self.timeline = timeline
        self.name = name
        self.rate = rate
        self.is_paused = False
        self.has_crashed = False
        self.wakes_at = NEVER
        """True time of the earliest timer. May be too early if that timer was cancelled."""
        self.loop = ProcessLoop(self)
        self.clock = ProcessClock(self.loop)
        self.errors: list[str] = []
        """Unhandled exceptions reported by the event loop."""
        self.on_pause: list[Callable[[SimulatedProcess], object]] = []
        self.on_crash: list[Callable[[SimulatedProcess], object]] = []
        # `local_now` applies the rate from time 0, so subtract the drift from before this process existed.
        self._offset_s = offset_s - timeline.now * (rate - 1.0)
        self._held: set[asyncio.Task[Any]] = set()
        self._callers: dict[asyncio.Future[Any], None] = {}
        self._resumes_at = 0.0

    # --- clock

    @property
    def local_now(self) -> float:
        """The current time on this process's clock."""
        return self.timeline.now * self.rate + self._offset_s

    def true_time(self, local: float) -> float:
        """Convert a time on this process's clock to true time, assuming that its rate does not change."""
        return (local - self._offset_s) / self.rate

    def change_rate(self, rate: float) -> None:
        """Change the clock's rate from now on, without a jump."""
        self._offset_s += self.timeline.now * (self.rate - rate)
        self.rate = rate
        self._update_wakes_at()

    # --- lifecycle

    @property
    def is_running(self) -> bool:
        return not self.is_paused and not self.has_crashed

    def pause(self, seconds: float) -> None:
        """Pause the process like SIGSTOP, and resume it after `seconds`."""
        if self.has_crashed:
            return
        self.is_paused = True
        self._resumes_at = max(self._resumes_at, self.timeline.now + seconds)
        self.timeline.after(seconds, self._resume_if_due)
        for notify in self.on_pause:
            notify(self)

    def resume(self) -> None:
        """Resume a paused process immediately."""
        self.is_paused = False
        self._resumes_at = 0.0

    def crash(self) -> None:
        """Kill the process without any cleanup. Pending `run` calls raise ProcessCrashedError."""
        if self.has_crashed:
            return
        self.has_crashed = True
        self.timeline._ended(self)
        for notify in self.on_crash:
            notify(self)
        callers, self._callers = self._callers, {}
        for caller in callers:
            if not caller.done():
                caller.set_exception(ProcessCrashedError(f"process {self.name} has crashed"))

    def _resume_if_due(self) -> None:
        if self.is_paused and self.timeline.now >= self._resumes_at:
            self.resume()

    # --- tasks

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start `work` as a task in this process."""
        task = self.loop.create_task(work)
        self._held.add(task)
        task.add_done_callback(self._held.discard)
        return task

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` in this process and await it from any process. Raises ProcessCrashedError if this one crashes."""
        if self.has_crashed:
            work.close()
            raise ProcessCrashedError(f"process {self.name} has crashed")
        if asyncio.get_running_loop() is self.loop:
            return await work
        caller: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._callers[caller] = None

        def notify(task: asyncio.Task[T]) -> None:
            self._callers.pop(caller, None)
            if task.cancelled():
                caller.cancel()
            elif caller.done():
                task.exception()  # retrieve it, or the loop would report it as unhandled
            elif (error := task.exception()) is not None:
                caller.set_exception(error)
            else:
                caller.set_result(task.result())

        self.spawn(work).add_done_callback(notify)
        return await caller

    def _update_wakes_at(self) -> None:
        """Recompute `wakes_at` from the loop's timers."""
        due_at = self.true_time(self.loop.wakes_at)
        # Treat a nearly due timer as due, or a rounding error between the clocks could postpone it forever.
        self.wakes_at = due_at if due_at > self.timeline.now + RESOLUTION_S else 0.0

    def _run_until_idle(self) -> bool:
        """Run everything that is ready at this instant. Return False on a livelock.

        Each simulated process has its own event loop, but all share one thread. asyncio allows a thread one running
        loop, so this sets the caller's loop and task aside, and restores them afterwards.
        """
        loop = self.loop
        around = asyncio_events._get_running_loop()  # from an async test or another simulation
        caller = asyncio.current_task(around) if around is not None else None
        if caller is not None:  # a thread has one current task for all of its loops
            _leave_task(caller.get_loop(), caller)
        asyncio_events._set_running_loop(loop)
        try:
            loop.run_round()
            rounds = 0
            while loop._ready and rounds < ROUNDS_MAX:
                loop.run_round()
                rounds += 1
        finally:
            asyncio_events._set_running_loop(around)
            if caller is not None:
                _enter_task(caller.get_loop(), caller)
            self._update_wakes_at()
        return not loop._ready

    def _dispose(self) -> None:
        """Cancel all tasks, repeatedly if they resist, and close the loop."""
        self.loop.set_exception_handler(lambda loop, context: None)
        for _ in range(100):
            tasks = self.loop.unfinished()
            if not tasks:
                break
            for task in tasks:
                task.cancel()
            self._run_until_idle()
            self.loop._skipped_s += 60.0  # expire any timeouts that tasks are waiting for
        self.loop.close()

    def __repr__(self) -> str:
        if self.has_crashed:
            state = "crashed"
        elif self.is_paused:
            state = "paused"
        else:
            state = "running"
        return f"Process({self.name!r}, {state})"


class ProcessClock:
    """An `ActorSystem` clock that reads the time of a simulated process."""

    def __init__(self, loop: ProcessLoop) -> None:
        self.now = loop.time
        self.boottime = loop.time

    def wall(self) -> float:
        return EPOCH_S + self.now()


class ProcessLoop(RoundLoop):
    """The event loop of one simulated process, driven by the timeline."""

    def __init__(self, process: SimulatedProcess) -> None:
        super().__init__()
        self.process = process
        self._skipped_s = 0.0
        self._tasks: list[weakref.ref[asyncio.Task[Any]]] = []
        self.set_exception_handler(self._unconsumed)

    def time(self) -> float:
        process = self.process
        return process.timeline.now * process.rate + process._offset_s + self._skipped_s

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        process = self.process
        due_at = process.true_time(when)
        if due_at < process.wakes_at:
            process.wakes_at = due_at
        return super().call_at(when, callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return _NumberedFuture(loop=self)

    def create_task[T](self, coro: Coroutine[Any, Any, T], **named: Any) -> asyncio.Task[T]:
        task: asyncio.Task[T] = _NumberedTask(coro, loop=self, **named)
        self._tasks.append(weakref.ref(task))
        return task

    def unfinished(self) -> list[asyncio.Task[Any]]:
        """Return the unfinished tasks, oldest first."""
        tasks = [reference() for reference in self._tasks]
        return [task for task in tasks if task is not None and not task.done()]

    def _unconsumed(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        self.process.errors.append(f"{context.get('message')}: {error!r}" if error else str(context.get("message")))


class _NumberedFuture(asyncio.Future[Any]):
    """A future hashed by a lazily assigned sequence number, so that set order is the same in every run."""

    _number: int

    def __hash__(self) -> int:
        try:
            return self._number
        except AttributeError:
            loop: Any = self.get_loop()
            number: int = next(loop.process.timeline._hashes)
            self._number = number
            return number


class _NumberedTask(asyncio.Task[Any]):
    __hash__ = _NumberedFuture.__hash__


def running_process() -> SimulatedProcess:
    """Return the current simulated process. Raises RuntimeError outside a simulation."""
    loop = asyncio.get_running_loop()
    process: SimulatedProcess | None = getattr(loop, "process", None)
    if process is None:
        raise RuntimeError(f"{loop!r} does not belong to a simulated process: this runs outside of the simulation")
    return process
