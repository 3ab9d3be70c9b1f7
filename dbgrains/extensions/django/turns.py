"""Finds the session of each `sync_to_async` call from its task, so turns that do not query cost nothing."""

import asyncio
import time
import weakref
from collections.abc import Callable, Sized
from concurrent.futures import Executor, Future
from contextlib import suppress
from contextvars import Context, ContextVar
from functools import partial
from typing import Any, Final

from dbgrains.actor.process import Headers
from dbgrains.actor.system import ActorSystem
from dbgrains.core.activation.turns.call_chain import CALLS_MAX
from dbgrains.core.activation.turns.queries import concurrent_turns, recorded_mailbox_turn
from dbgrains.core.activation.turns.turn import CURRENT_TURN, HOOK_TURN, Turn
from dbgrains.extensions.django.hooks import STEP_TASK
from dbgrains.extensions.django.pool import Pool
from dbgrains.extensions.django.sessions import Call, Scheduler, Session, this_thread
from dbgrains.model.headers import CHAIN_HEADER, REMINDER_HEADER

CHECK_S: Final = 0.05
"""How often the queue is checked while turns wait for a connection."""

WARN_AFTER_S: Final = 5.0

CONNECT_WAIT_S: Final = 30.0
"""How long code without a deadline waits at the database's connection limit."""

BACKGROUND: Final = 0

_INHERITED: Final = ContextVar[Session | None]("dbgrains_query_session", default=None)
"""Passes a session on to new tasks in code without a `Turn`, such as a plain actor."""

type _Task = asyncio.Task[Any]


def awaited_tasks_of(function: object) -> Sized:
    """asgiref binds a list to the function that it submits, to which `async_to_sync` adds its task."""
    return next((bound for bound in getattr(function, "args", ()) if isinstance(bound, list)), ())


def headers_of_blocking_call() -> Headers | None:
    """Marks a call of a `SyncCluster` as nested if it blocks the thread of a turn, as in a `post_save` receiver."""
    session = this_thread.session
    if session is None:
        return None
    # A call chain of this length ranks the call above the session. Its entries name no member, so they close no cycle.
    return {CHAIN_HEADER: "\n".join(["sync_to_async\t"] * max(1, session.priority))}


class TurnExecutor(Executor):
    """Gives each turn a session, until the turn and those of its tasks that have queried have ended."""

    def __init__(self, system: ActorSystem, pool_size: int) -> None:
        self._system = weakref.ref(system)  # its contexts hold the weak key under which asgiref stores `self`
        self._scheduler = Scheduler(Pool(pool_size), self._start_checks)
        self._sessions: dict[_Task, Session] = {}
        """The key of a turn is the worker task that runs it."""

    def submit[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        task = asyncio.current_task()
        assert task is not None
        session = self._sessions.get(task) or self._find_session(task)
        turn, result = _running_turn(), Future[T]()
        deadline = None if turn is None else turn.waits_until
        wait_s = CONNECT_WAIT_S if turn is None or deadline is None else deadline - turn.cell.system.now()
        call = Call(partial(function, *args, **kwargs), result, time.monotonic() + wait_s, awaited_tasks_of(function))
        self._scheduler.submit(session, call)
        return result

    def _find_session(self, task: _Task) -> Session:
        """Choose the session for a task that has none yet.

        If a grain method runs two queries with `asyncio.gather`, both child tasks must use the method's session. So the
        first one to query also registers the session for the method's own task, where the other finds it. The same
        applies to the tasks of a workflow step.
        """
        system = self._system()
        if system is None or system.loop is not task.get_loop():  # such as `asyncio.run` in a synchronous step
            return self._assign_if_absent(task, Session(), None)

        if (turn := _running_turn()) is not None:
            turn_task = task if system.workers.is_worker(task) else _task_of(turn) or task
            # When connections are scarce, nested calls go first, because their callers may be holding connections.
            new_session = Session(_priority_of(turn), partial(_inherited_priority_of, turn))
            session = self._assign_if_absent(turn_task, new_session, system)
        elif (step_task := _running_step_task()) is not None:
            session = self._assign_if_absent(step_task, Session(), system)
        else:
            session = _inherit_or_start_session()
        return self._assign_if_absent(task, session, system)

    def _assign_if_absent(self, task: _Task, session: Session, system: ActorSystem | None) -> Session:
        """Give `task` this session until its turn or the task ends, unless it has one. Return the task's session."""
        if task not in self._sessions:
            self._sessions[task] = session
            session.tasks += 1
            if system is not None and system.workers.is_worker(task):
                system.workers.call_after_turn(task, partial(self._end_turn, task))
            else:
                task.add_done_callback(self._leave)
        return self._sessions[task]

    def _end_turn(self, task: _Task) -> None:
        session = self._sessions[task]
        self._leave(task)
        session.priority, session.current_priority = BACKGROUND, None  # tasks of the turn may still use it

    def _leave(self, task: _Task) -> None:
        session = self._sessions.pop(task)
        session.tasks -= 1
        if not session.tasks:
            self._scheduler.end(session)

    def _start_checks(self) -> None:
        """Called in any thread."""
        if (system := self._system()) is not None:
            with suppress(RuntimeError):  # the event loop is closed
                system.loop.call_soon_threadsafe(self._check, system, context=Context())

    def _check(self, system: ActorSystem) -> None:
        if (stall_s := self._scheduler.check(CHECK_S)) is None:
            return
        system.loop.call_later(CHECK_S, self._check, system)
        if stall_s >= WARN_AFTER_S:
            system.summary.warning(
                "Django queries are waiting for a connection",
                {},
                help="long queries or sync_to_async functions hold all of them. Raise postgres_connections",
            )


def _running_turn() -> Turn | None:
    """The turn of the method or lifecycle hook that runs or has started the current task, unless that turn is over."""
    turn = CURRENT_TURN.get() or HOOK_TURN.get()
    return None if turn is None or turn.is_over else turn


def _running_step_task() -> _Task | None:
    """The task of the async step that runs or has started the current task, unless that step has finished."""
    reference = STEP_TASK.get()
    task = None if reference is None else reference()
    return None if task is None or task.done() else task


def _inherit_or_start_session() -> Session:
    """Return the parent task's session if it is still in use, or else a new one. New tasks will inherit it."""
    inherited = _INHERITED.get()
    session = Session() if inherited is None or inherited.is_over else inherited
    _INHERITED.set(session)
    return session


def _task_of(turn: Turn) -> _Task | None:
    workers = turn.cell.system.workers
    return _stream_task_of(turn) or workers.task_of(turn) or workers.task_of(turn.cell)


def _stream_task_of(turn: Turn) -> _Task | None:
    turns = concurrent_turns(turn.cell)
    if turns is None or turn in turns.interleaved_methods:
        return None
    return next((stream._task for stream in turns.streams.values() if stream.turn is turn), None)


def _priority_of(turn: Turn) -> int:
    """Jobs, reminders and streams are background work. A call has priority 1, and each level of nesting adds 1."""
    is_background = turn.is_job or REMINDER_HEADER in (turn.headers or ()) or _stream_task_of(turn)
    return BACKGROUND if is_background and turn.cause is None else _priority_of_call(turn.cause)


def _inherited_priority_of(turn: Turn) -> int:
    """A turn that blocks a mailbox inherits the priority of the nested calls in it, whose callers may be running."""
    blocks_mailbox = turn is recorded_mailbox_turn(turn.cell) or not turn.is_method
    queued = (turn.cell.box or ()) if blocks_mailbox else ()
    chains = [headers[CHAIN_HEADER] for _, _, headers, _ in queued if headers and CHAIN_HEADER in headers]
    return max([_priority_of(turn), *map(_priority_of_call, chains)])


def _priority_of_call(chain: str | None) -> int:
    depth = 0 if chain is None else chain.count("\n") + 1
    return 1 + min(depth, CALLS_MAX)
