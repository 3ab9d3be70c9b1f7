"""Gives each turn that uses Django's async queries or `sync_to_async` its own thread, and so its own connections.

`turn_context` directs these calls to `_TurnExecutor`, which learns from each call which turn has made it. So turns that
do not query are not wrapped, and hooks, timers and async steps are covered too. `query_threads` has the limits, and
`django_connections` closes the connections.
"""

from __future__ import annotations

import asyncio
import weakref
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from importlib import import_module
from typing import Any, Final, TypeAlias, TypeVar

from dbgrains.actor.process import Headers
from dbgrains.actor.system import ActorSystem
from dbgrains.core.activation.turns.call_chain import CALLS_MAX
from dbgrains.core.activation.turns.turn import CURRENT_TURN, HOOK_TURN, Turn
from dbgrains.extensions.django.connections import TurnConnections
from dbgrains.extensions.django.hooks import STEP_TASK, is_configured
from dbgrains.extensions.django.query_threads import BACKGROUND, QueryThreads, Session, session_of_this_thread
from dbgrains.model.headers import CHAIN_HEADER, REMINDER_HEADER

CHECK_S: Final = 0.05
"""How often the queue is checked while turns wait for a connection."""

WARN_AFTER_S: Final = 5.0

_INHERITED: Final = ContextVar[Session | None]("dbgrains_query_session", default=None)
"""Passes a session on to new tasks in code without a `Turn`, such as a plain actor."""

_Task: TypeAlias = asyncio.Task[Any]

T = TypeVar("T")


def turn_context(system: ActorSystem, connections_max: int) -> Context:
    """A copy of the current context, in which `sync_to_async` uses the thread of its turn."""
    context = copy_context()
    if is_configured():
        # This is what `async with ThreadSensitiveContext()` does for each request of Django's ASGI handler.
        sync = import_module("asgiref.sync")
        scope = sync.ThreadSensitiveContext()
        sync.SyncToAsync.context_to_thread_executor[scope] = _TurnExecutor(system, connections_max)
        context.run(sync.SyncToAsync.thread_sensitive_context.set, scope)
    return context


def headers_of_blocking_call() -> Headers | None:
    """Marks a call of a `SyncCluster` as nested if it blocks the thread of a turn, as in a `post_save` receiver."""
    session = session_of_this_thread()
    if session is None:
        return None
    # A call chain of this length ranks the call above the session. Its entries name no member, so they close no cycle.
    return {CHAIN_HEADER: "\n".join(["sync_to_async\t"] * max(1, session.priority))}


class _TurnExecutor(Executor):
    """Runs the `sync_to_async` calls of one cluster. A *session* is a thread with its database connections. Each turn
    gets one, and shares it with the tasks that it starts, just as a Django request would.

    The session ends when the turn has ended, and so have those of its tasks that have queried: one of them may have an
    open cursor or a lock.
    """

    def __init__(self, system: ActorSystem, connections_max: int) -> None:
        self._system = weakref.ref(system)  # its contexts hold the weak key under which asgiref stores `self`
        self._threads = QueryThreads(connections_max, TurnConnections, self._start_checks)
        self._sessions: dict[_Task, Session] = {}
        """The key of a turn is the worker task that runs it."""
        self._task_counts = Counter[Session]()
        self._is_checking = False

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        task = asyncio.current_task()
        assert task is not None
        session = self._sessions.get(task) or self._find_session(task)
        return self._threads.submit(session, partial(function, *args, **kwargs))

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
            self._task_counts[session] += 1
            if system is not None and system.workers.is_worker(task):
                system.workers.call_after_turn(task, partial(self._end_turn, task))
            else:
                task.add_done_callback(self._leave)
        return self._sessions[task]

    def _end_turn(self, task: _Task) -> None:
        session = self._sessions[task]
        self._leave(task)
        self._threads.move_to_background(session)  # tasks of the turn may still use it

    def _leave(self, task: _Task) -> None:
        session = self._sessions.pop(task)
        self._task_counts[session] -= 1
        if not self._task_counts[session]:
            del self._task_counts[session]
            self._threads.end(session)

    def _start_checks(self) -> None:
        """Called in any thread."""
        system = self._system()
        if system is not None and not self._is_checking:
            self._is_checking = True
            with suppress(RuntimeError):  # the event loop is closed
                system.loop.call_soon_threadsafe(self._check, system, context=Context())

    def _check(self, system: ActorSystem) -> None:
        """Try to unblock the sessions that wait for a connection, and repeat every `CHECK_S` while any is waiting."""
        # A query thread can queue a session and call `_start_checks` at any time. Clear the flag before reading the
        # queue, so that such a session is either seen below or schedules a check itself.
        self._is_checking = False
        stall_s = self._threads.relieve_stall(CHECK_S)  # how long the queue has not moved
        if stall_s is None:
            return  # no session is waiting
        if self._is_checking:
            return  # another thread has just scheduled the next check
        self._is_checking = True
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
    turns = turn.cell._running_turns
    if turns is None or turn in turns.interleaved_methods:
        return None
    return next((stream._task for stream in turns.streams.values() if stream.turn is turn), None)


def _priority_of(turn: Turn) -> int:
    """Jobs, reminders and streams are background work. A call has priority 1, and each level of nesting adds 1."""
    is_background = turn.job is not None or REMINDER_HEADER in (turn.headers or ()) or _stream_task_of(turn)
    return BACKGROUND if is_background and turn.cause is None else _priority_of_call(turn.cause)


def _inherited_priority_of(turn: Turn) -> int:
    """A turn that blocks a mailbox inherits the priority of the nested calls in it, whose callers may hold slots."""
    blocks_mailbox = turn is turn.cell._mailbox_turn or not turn.is_method
    queued = (turn.cell.box or ()) if blocks_mailbox else ()
    chains = [headers[CHAIN_HEADER] for _, _, headers, _ in queued if headers and CHAIN_HEADER in headers]
    return max([_priority_of(turn), *map(_priority_of_call, chains)])


def _priority_of_call(chain: str | None) -> int:
    depth = 0 if chain is None else chain.count("\n") + 1
    return 1 + min(depth, CALLS_MAX)
