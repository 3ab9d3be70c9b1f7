"""Runs the `sync_to_async` functions of each turn in a new thread, and limits how many run concurrently."""

import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sized
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Any, NamedTuple

from dbgrains.concurrency.daemon_threads import run_into
from dbgrains.extensions.django.connections import TurnConnections
from dbgrains.extensions.django.hooks import close_connections
from dbgrains.extensions.django.pool import Pool


class Call(NamedTuple):
    function: Callable[[], object]
    result: Future[Any]
    deadline: float
    awaited_tasks: Sized
    """Not empty while the function waits in `async_to_sync`."""


class Session:
    """The functions of one turn and its tasks, which share a thread."""

    def __init__(self, priority: int = 0, current_priority: Callable[[], int] | None = None) -> None:
        self.priority = priority
        self.current_priority = current_priority
        self.tasks = 0
        self.calls = deque[Call]()
        """The running call, and those behind it. Each task has at most one here."""
        self.inbox = SimpleQueue[Call | None]()
        self.has_thread = self.has_connection = self.is_over = False

    @property
    def rank(self) -> tuple[int, bool]:
        """Turns that have started go first, or a burst would start a thread for each of its turns."""
        return self.priority, self.has_thread


class _ThisThread(threading.local):
    session: Session | None = None


this_thread = _ThisThread()


class Scheduler:
    """Runs as many functions as the pool has connections. Thread-safe. Three exceptions prevent deadlocks:

    * A session with a connection never waits, because the running functions may wait for its locks.
    * Each rank can always run one function. A nested call ranks above its caller.
    * A call through the global cluster does not name its caller, but arrives after it. So a function that waits in
      `async_to_sync`, or a session that stops counting, lets the newest call run. The oldest is often one more caller.

    A session with a connection still counts until it ends or `check` runs. Otherwise a burst of turns would take
    all of the database's connections, and leave none for their nested calls.
    """

    def __init__(self, pool: Pool, start_checks: Callable[[], None]) -> None:
        self._pool = pool
        self._start_checks = start_checks
        self._lock = threading.Lock()
        self._running: dict[Session, tuple[int, bool]] = {}
        self._keeping: dict[Session, tuple[int, bool]] = {}
        self._has_freed = False
        self._queues = defaultdict[tuple[int, bool], deque[Session]](deque)
        self._moved_at = 0.0
        self._is_checked = False

    def submit(self, session: Session, call: Call) -> None:
        with self._lock:
            session.calls.append(call)
            if len(session.calls) == 1:
                self._advance(session)
                self._start_newest(session.rank)

    def end(self, session: Session) -> None:
        """Stop the session's thread, after any call that a cancelled turn has left running."""
        with self._lock:
            session.is_over = True
            if not session.calls:
                session.inbox.put(None)

    def check(self, min_stall_s: float) -> float | None:
        """Return for how long no function has started, or None if none waits and the checks can stop."""
        with self._lock:
            is_stalled = time.monotonic() - self._moved_at >= min_stall_s
            self._stop_counting()
            self._start_queued(newest_first=True)
            if is_stalled:
                waiting = [session for queue in self._queues.values() for session in queue]
                self._queues.clear()
                for session in waiting:
                    if session.current_priority is not None:
                        session.priority = session.current_priority()
                    self._advance(session)
                for rank in self._queues:
                    self._start_newest(rank)
            self._is_checked = any(self._queues.values())
            return time.monotonic() - self._moved_at if self._is_checked else None

    def _stop_counting(self) -> None:
        """While nested calls run, their callers may end soon. Then exempt one session, and only if none ended."""
        is_nesting = any(priority > 1 for priority, _ in (*self._running.values(), *self._keeping.values()))
        count = int(not self._has_freed) if is_nesting else len(self._keeping)
        for session in list(self._keeping)[:count]:
            del self._keeping[session]
        self._has_freed = False

    def _advance(self, session: Session) -> None:
        """Schedule the next call of a session that is neither running nor queued, and start what can run."""
        while session.calls and session.calls[0].result.cancelled():
            session.calls.popleft()
        if session.calls and session.has_connection:
            session.inbox.put(session.calls[0])
        elif session.calls:
            self._queues[session.rank].append(session)
        elif session.is_over:
            session.inbox.put(None)
        self._start_queued()

    def _start_queued(self, *, newest_first: bool = False) -> None:
        for rank, queue in sorted(self._queues.items(), reverse=True):
            index = -1 if newest_first and rank[0] == 1 else 0
            while queue and self._has_capacity(rank) and self._start(queue[index], rank):
                del queue[index]
            if queue and not self._is_checked:
                self._is_checked, self._moved_at = True, time.monotonic()
                self._start_checks()

    def _has_capacity(self, rank: tuple[int, bool]) -> bool:
        counted = [*self._running.values(), *self._keeping.values()]
        return len(counted) < self._pool.size or rank not in counted

    def _start_newest(self, rank: tuple[int, bool]) -> None:
        if queue := self._queues[rank]:
            active = sum(not session.calls[0].awaited_tasks for session in self._running)
            if active + len(self._keeping) < self._pool.size and self._start(queue[-1], rank):
                queue.pop()

    def _start(self, session: Session, rank: tuple[int, bool]) -> bool:
        if not session.has_thread:
            try:
                threading.Thread(target=self._serve, args=(session,), name="dbgrains query", daemon=True).start()
            except RuntimeError:  # the system has no thread left
                return False
            session.has_thread = True
        self._running[session], self._moved_at = rank, time.monotonic()
        session.inbox.put(session.calls[0])
        return True

    def _serve(self, session: Session) -> None:
        this_thread.session = session
        connections = TurnConnections(self._pool)
        while call := session.inbox.get():
            run_into(partial(connections.run, call.function, call.deadline), call.result)
            del call  # a waiting stream must not keep its last result alive
            has_connection = connections.has_connection
            with self._lock:
                rank = self._running.pop(session, None) or self._keeping.pop(session, None)
                if rank and has_connection:
                    self._keeping[session] = rank
                session.has_connection = has_connection
                session.calls.popleft()
                self._advance(session)
        close_connections()
        with self._lock:
            if rank := self._keeping.pop(session, None):
                self._has_freed |= rank[0] <= 1  # nested calls from other members must not block turns forever
                self._start_queued()
