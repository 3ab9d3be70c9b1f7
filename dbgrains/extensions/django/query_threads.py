"""QueryThreads: lends each querying turn a thread, and limits how many of those threads hold database connections.

A `Session` stands for the queries of one turn. It keeps its thread to the end, so thread-local data stays its own. To
run a query, it also needs a *slot*, which is the permission to hold connections. Three rules keep turns that hold a
slot from blocking those that they wait for:

* A session that is not querying closes its connections and gives its slot to a waiting session, if it can reconnect
  later without a difference.
* Each priority gets one slot even if all are taken. A nested call has a higher priority than its caller, so the deepest
  call of a chain can always run.
* A session that has had its slot for `HOLD_S` passes it on between two queries. If it cannot reconnect, it keeps its
  connections and needs no slot from then on: the sessions that get one may wait for its locks.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Protocol

from dbgrains.util.daemon_threads import run_into

IDLE_S: Final = 1.0
"""When an unused thread exits. `DROP DATABASE`, at the end of `manage.py test`, waits 5 seconds for its connection."""

YIELD_AFTER_S: Final = 0.02
"""A shorter gap between two queries is not worth a reconnect."""

HOLD_S: Final = 1.0
"""For how long a session may keep its slot while others wait. A running query is not interrupted."""

BACKGROUND: Final = 0
"""The lowest priority."""

THREADS_MAX: Final = 1000
"""With this many threads, sessions keep their slots for `HOLD_S`, so that few new threads start."""


class Connections(Protocol):
    """The database connections of one thread. Only that thread calls these methods, and only `run` raises errors."""

    def run(self, function: Callable[[], object]) -> object:
        """Call a function of the current session."""

    def can_reconnect(self) -> bool:
        """True if the session would not notice that its connections were closed. Does not block."""

    def close(self) -> None: ...

    def end_session(self) -> None: ...


class Session:
    """The queries of one turn or task."""

    def __init__(self, priority: int = BACKGROUND, current_priority: Callable[[], int] | None = None) -> None:
        self.priority = priority
        self.current_priority = current_priority
        """Called by `relieve_stall`, because the priority can rise while the session waits."""
        self.calls: deque[tuple[Callable[[], object], Future[Any]]] = deque()
        """The running call, and those behind it. Each task has at most one here."""
        self.thread: _QueryThread | None = None
        self.granted_at: float | None = None
        """When the session got its slot. None while it may not query."""
        self.is_over = False


class QueryThreads:
    """A thread-safe pool that lends a thread to each *session*, the queries of one turn. To query, a session also needs
    one of a limited number of *slots*, which entitles it to hold database connections.

    `on_queued` is called when a session has to wait, and must lead to calls of `relieve_stall`.
    """

    def __init__(self, slots: int, connections: Callable[[], Connections], on_queued: Callable[[], None]) -> None:
        self.slots = slots
        self.new_connections = connections
        self._on_queued = on_queued
        self.lock = threading.Lock()
        """Guards the fields below, and those of the sessions and threads."""
        self.holders: set[Session] = set()
        """The sessions that count toward the limit."""
        self._queues: dict[int, OrderedDict[Session, None]] = {}
        """The sessions that wait for a slot, by priority. No queue is empty."""
        self._unused: list[_QueryThread] = []
        """The threads without a session. The last is reused first, so that the others expire."""
        self._thread_count = 0
        self._moved_at = 0.0

    def submit(self, session: Session, function: Callable[[], object]) -> Future[Any]:
        result: Future[Any] = Future()
        with self.lock:
            session.calls.append((function, result))
            if session.thread is not None and session.granted_at is not None:
                session.thread.wakeup.notify()
            elif len(session.calls) == 1:
                self._request_slot(session)
        return result

    def end(self, session: Session) -> None:
        """Free the session's slot and thread. If a cancelled turn has left a call running, that happens after it."""
        with self.lock:
            session.is_over = True
            self.release_if_done(session)

    def move_to_background(self, session: Session) -> None:
        with self.lock:
            session.current_priority = None
            self._set_priority(session, BACKGROUND)
            self._grant_slots()

    def relieve_stall(self, min_stall_s: float) -> float | None:
        """Call this periodically. Returns for how long no slot was granted, or None if no session waits."""
        with self.lock:
            if self._queues and time.monotonic() - self._moved_at >= min_stall_s:
                for session in [session for queue in self._queues.values() for session in queue]:
                    if session.current_priority is not None:
                        self._set_priority(session, session.current_priority())
                    self._drop_if_cancelled(session)
                self._grant_slots()
            return time.monotonic() - self._moved_at if self._queues else None

    # --- the remaining methods need the lock ------------------------------------------------------------------

    @property
    def wants_slot_back(self) -> bool:
        return bool(self._queues)

    @property
    def has_many_threads(self) -> bool:
        return self._thread_count - len(self._unused) >= THREADS_MAX

    def exempt(self, session: Session) -> None:
        """Pass the session's slot on, but let it continue to query."""
        self.holders.discard(session)
        self._grant_slots()

    def take_slot_back(self, session: Session) -> None:
        session.granted_at = None
        self.holders.discard(session)
        if session.calls:
            self._request_slot(session)
        else:
            self._grant_slots()

    def release_if_done(self, session: Session) -> None:
        if not session.is_over or session.calls:
            return
        thread, session.thread = session.thread, None
        if thread is not None:
            thread.session = None
            thread.wakeup.notify()
            self._unused.append(thread)
        self.take_slot_back(session)

    def retire(self, thread: _QueryThread) -> None:
        self._unused.remove(thread)
        self._thread_count -= 1
        thread.is_retired = True
        thread.wakeup.notify()

    def _request_slot(self, session: Session) -> None:
        if not self._queues:
            self._moved_at = time.monotonic()
        self._enqueue(session)
        self._grant_slots()
        if session not in self.holders:
            self._on_queued()

    def _grant_slots(self) -> None:
        for priority in sorted(self._queues, reverse=True):
            while priority in self._queues and self._has_slot_for(priority):
                if not self._grant_slot(next(iter(self._queues[priority]))):
                    return

    def _has_slot_for(self, priority: int) -> bool:
        return len(self.holders) < self.slots or all(holder.priority != priority for holder in self.holders)

    def _grant_slot(self, session: Session) -> bool:
        """Give a queued session a slot, and a thread if it has none. The caller holds `lock`.

        Returns False if the system has no thread left. The session then stays queued.
        """
        if session.thread is None:
            try:
                session.thread = self._unused.pop() if self._unused else self._start_thread()
            except RuntimeError:
                return False
            session.thread.session = session
        elif self._unused and len(self._unused) + len(self.holders) >= self.slots:
            self.retire(self._unused[0])  # it may have a persistent connection, and this session will open another
        self._dequeue(session)
        self.holders.add(session)
        session.granted_at = self._moved_at = time.monotonic()
        session.thread.wakeup.notify()
        return True

    def _start_thread(self) -> _QueryThread:
        thread = _QueryThread(self)
        thread.start()
        self._thread_count += 1
        return thread

    def _set_priority(self, session: Session, priority: int) -> None:
        if priority != session.priority and session in self._queues.get(session.priority, ()):
            self._dequeue(session)
            session.priority = priority
            self._enqueue(session)
        else:
            session.priority = priority

    def _drop_if_cancelled(self, session: Session) -> None:
        if session not in self.holders and all(result.cancelled() for _, result in session.calls):
            self._dequeue(session)
            session.calls.clear()
            self.release_if_done(session)

    def _enqueue(self, session: Session) -> None:
        self._queues.setdefault(session.priority, OrderedDict())[session] = None

    def _dequeue(self, session: Session) -> None:
        queue = self._queues[session.priority]
        del queue[session]
        if not queue:
            del self._queues[session.priority]


class _QueryThread(threading.Thread):
    """Runs the calls of one *session* (the queries of a turn) after another. A session may query only while it has a
    *slot*, one of the pool's limited permissions to hold connections. The thread is a daemon, so that a hanging query
    cannot block the exit.
    """

    def __init__(self, pool: QueryThreads) -> None:
        super().__init__(name="dbgrains query", daemon=True)
        self._pool = pool
        self.wakeup = threading.Condition(pool.lock)
        self.session: Session | None = None
        self.is_retired = False
        self._queried_at = 0.0
        self._served: Session | None = None
        """The session that has last used the connections, until they are cleaned up."""

    def run(self) -> None:
        connections = self._pool.new_connections()
        while work := self._wait_for_work(connections):
            work()
            del work  # an idle thread must not keep a turn's data alive
        connections.close()

    def _wait_for_work(self, connections: Connections) -> Callable[[], None] | None:
        """Returns what to do next outside the lock, or None if the thread should exit."""
        pool = self._pool
        with pool.lock:
            while not self.is_retired:
                session = self.session
                if self._served not in (None, session):  # first clean up after the previous session
                    self._served = None
                    return connections.end_session
                if session is None:
                    self._wait_for_session()
                elif session.granted_at is None:  # the session is waiting for a slot, or has given its slot away
                    self.wakeup.wait()
                elif self._should_yield(session, session.granted_at, connections):  # other sessions need the slot
                    if connections.can_reconnect():
                        return partial(self._yield_slot, session, connections)
                    # Closing would lose a transaction or a lock. Keep the connections, but stop counting them.
                    pool.exempt(session)
                elif session.calls:
                    self._served = session
                    return partial(self._run_call, session, connections)
                else:  # between queries: a slot's holder wakes periodically, to see whether it should yield
                    self.wakeup.wait(YIELD_AFTER_S if session in pool.holders else None)
        return None

    def _wait_for_session(self) -> None:
        """Wait to be lent to a session, and retire after `IDLE_S` without one. The caller holds the pool's lock."""
        has_timed_out = not self.wakeup.wait(IDLE_S)
        if has_timed_out and self.session is None and not self.is_retired:  # the wait has released the lock
            self._pool.retire(self)

    def _should_yield(self, session: Session, granted_at: float, connections: Connections) -> bool:
        if session not in self._pool.holders or not self._pool.wants_slot_back or self._queried_at < granted_at:
            return False
        now = time.monotonic()
        is_idle = not session.calls and now - self._queried_at >= YIELD_AFTER_S
        return now - granted_at >= HOLD_S or (
            is_idle and connections.can_reconnect() and not self._pool.has_many_threads
        )

    def _run_call(self, session: Session, connections: Connections) -> None:
        function, result = session.calls[0]
        run_into(partial(connections.run, function), result)
        self._queried_at = time.monotonic()
        with self._pool.lock:
            session.calls.popleft()
            self._pool.release_if_done(session)

    def _yield_slot(self, session: Session, connections: Connections) -> None:
        connections.close()
        with self._pool.lock:
            self._pool.take_slot_back(session)


def session_of_this_thread() -> Session | None:
    thread = threading.current_thread()
    return thread.session if isinstance(thread, _QueryThread) else None
