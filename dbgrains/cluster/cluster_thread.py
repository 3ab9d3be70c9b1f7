"""ClusterThread: the background thread and event loop of a `SyncCluster`, and their shutdown at process exit."""

import asyncio
import concurrent.futures.thread  # noqa: F401  event loops need it, and an atexit handler can't import it
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from contextvars import Context
from inspect import isawaitable
from multiprocessing.util import Finalize, is_exiting
from typing import Any

from dbgrains.cluster.cluster import Cluster
from dbgrains.concurrency.event_loop import loop_factory
from dbgrains.concurrency.tasks import new_task
from dbgrains.concurrency.thread_call import ThreadCall
from dbgrains.errors import ClusterNotRunningError, ConfigError, DbgrainsError, Outcome, WrongLoopError
from dbgrains.logs.logger import get_logger
from dbgrains.pubsub.topics import Topics
from dbgrains.util.stacks import ThreadStack

log = get_logger(__name__)


class _AtExit:
    """Calls a function at process exit, even in workers that skip `atexit` handlers."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._finalize = Finalize(None, function, exitpriority=10)  # main and multiprocessing processes
        # Celery's pool processes exit with `os._exit`. This signal is their only shutdown hook.
        self._celery_signal = getattr(sys.modules.get("celery.signals"), "worker_process_shutdown", None)
        if self._celery_signal is not None:
            self._celery_signal.connect(self, weak=False)

    def __call__(self, **_: object) -> None:
        self._function()

    def cancel(self) -> None:
        self._finalize.cancel()
        if self._celery_signal is not None:
            self._celery_signal.disconnect(self)


def _why_no_threads() -> str:
    """Return why background threads do not work in this process and how to fix it, or "" if they work."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):  # the event loop would block all greenlets
        return (
            "gevent has replaced threads; use workers with processes or threads: gunicorn --threads, "
            "celery --pool prefork"
        )
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        return "this uWSGI stops all threads between requests; start it with --enable-threads"
    return ""


def is_process_exiting() -> bool:
    """True if the process is already exiting, so that a new `_AtExit` would never run.

    Celery has no flag for this, but its `process_destructor` is on the stack while it sends the shutdown signal.
    """
    destructor = getattr(sys.modules.get("celery.concurrency.prefork"), "process_destructor", None)
    if destructor is None:
        return is_exiting()
    main = ThreadStack(threading.main_thread().ident)  # the caller may be another thread
    return is_exiting() or main.is_in(destructor)


class ClusterThread:
    """Runs one `Cluster` on an event loop in a background thread, for callers in other threads. Cannot be restarted. A
    shutdown first sets `is_over`, after which no new call should start. It sets `has_left` once the cluster has
    stopped, after which the event loop accepts no work.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.process_id: int | None = None
        """ID of the process that started the thread, or None before the start."""
        self.is_over = False
        """True if no new calls should start: the cluster is shutting down, has stopped or failed to join."""
        self._joined: Future[None] = Future()
        self._has_joined = False
        """Lets calls skip the lock of `_joined`, which Ctrl-C can leave held. See `ThreadCall`."""
        self._closing = asyncio.Event()
        self._ended = threading.Event()
        self.has_left = False
        """True once the cluster has stopped or failed to join, so the event loop accepts no work. Implies `is_over`."""
        self.started_at_exit = False
        """True if the thread was started during process exit, so `close` may never be called."""
        self._lock = threading.RLock()
        """Guards the start of the thread. Reentrant, because a signal handler may call `close` during the start."""
        self._at_exit: _AtExit | None = None
        self._loop: asyncio.AbstractEventLoop
        self._thread: threading.Thread

    def start(self, context: Context) -> None:
        """Start the thread and join in the background, which `wait_until_joined` awaits. Turns inherit `context`."""
        if reason := _why_no_threads():
            raise ConfigError(f"SyncCluster {self.cluster.name!r} needs a real thread, and {reason}")
        self._loop = loop_factory()()
        self._thread = threading.Thread(
            target=context.run, args=(self._serve,), name=f"cluster {self.cluster.name}", daemon=True
        )
        self._at_exit = _AtExit(self.close)
        with self._lock:
            self.process_id = os.getpid()  # set first, because Ctrl-C can interrupt at any point
            try:
                self._thread.start()
            except Exception:  # the thread limit may be reached; the next call retries
                self.process_id = None
                self._at_exit.cancel()
                self._loop.close()
                raise

    def wait_until_joined(self) -> None:
        """Block until the cluster has joined. If the join fails, every waiting thread gets the error."""
        self._check_thread()
        error = None if self._has_joined else self._joined.exception()
        if error is not None:
            raise error.again() if isinstance(error, DbgrainsError) else error

    def close(self) -> None:
        """Shut the cluster down, and block until the thread has exited."""
        if self.process_id != os.getpid():  # never started, or inherited through a fork, which copies no threads
            return
        with self._lock:  # wait for a concurrent `start`, because a thread cannot be joined before that returns
            has_start_failed = self.process_id is None
            if has_start_failed:
                return
        self._check_thread()
        self.is_over = True
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._closing.set)
        if self._thread.ident is not None:  # Ctrl-C may have prevented the start
            self._ended.wait()  # an interrupted `join` marks the thread as finished, so a retry would not wait
            self._thread.join()

    def run[T](self, work: Coroutine[object, None, T], *, has_begun: bool = False) -> T:
        """Run a coroutine and block until it finishes. Pass `has_begun` if it continues a partly executed call."""
        try:
            self._check_thread()
        except BaseException:
            work.close()
            raise
        call = ThreadCall(work, self._loop)
        try:
            if not self._start(call):
                work.close()
                raise self._closed(Outcome.MAY_HAVE_RUN if has_begun else Outcome.NOT_STARTED)
            if self.has_left:  # stopped since `_start`, so the event loop may never run the work
                raise CancelledError
            return call.result()
        except CancelledError:
            if self.is_over:  # the shutdown has cancelled the work, so report that instead
                raise self._closed() from None
            raise
        finally:
            call.cancel()  # stops the work if Ctrl-C has interrupted the wait

    def run_with(self, work: Callable[[Cluster], object]) -> Any:
        """Call `work` with the cluster on its event loop, await the result if needed, and block until done."""
        is_waiting = True

        async def call() -> object:
            if not is_waiting:  # after Ctrl-C, the caller may have mutated the arguments
                return None
            result = work(self.cluster)
            return await result if isawaitable(result) else result

        try:
            return self.run(call())
        finally:
            is_waiting = False

    def run_later(self, work: Coroutine[object, None, object]) -> None:
        """Schedule a coroutine without waiting, or drop it if the event loop has stopped. Safe in any thread."""
        if self.process_id != os.getpid() or not self._start(ThreadCall(work, self._loop)):
            work.close()

    def _start(self, call: ThreadCall[Any]) -> bool:
        """Submit a call to the event loop. Return False if the loop is stopping or has stopped."""
        # No lock: a signal handler may call `close` at any point here, and would deadlock waiting for the event loop.
        if not self.has_left:
            with suppress(RuntimeError):  # the event loop is closed
                call.start()
                return True
        return False

    def check_open(self) -> None:
        """Raise if this thread cannot read a stream, or if the event loop has stopped, which closes open streams."""
        self._check_thread()
        if self.has_left:
            raise self._closed()

    def _check_thread(self) -> None:
        if self.process_id != os.getpid():
            raise ClusterNotRunningError(
                f"a stream of cluster {self.cluster.name!r} can't be read in a process that was forked after it began"
            )
        if self._thread is threading.current_thread():
            raise WrongLoopError(
                f"SyncCluster {self.cluster.name!r} was called on its own event loop, which would deadlock; in "
                "a grain, use self.context.cluster, and in a workflow, self.context.grain"
            )

    def _closed(self, outcome: Outcome = Outcome.MAY_HAVE_RUN) -> ClusterNotRunningError:
        error = ClusterNotRunningError(f"cluster {self.cluster.name!r} was closed while a call was in flight")
        error.outcome = outcome
        return error

    async def run_and_publish[T](self, work: Coroutine[object, None, T]) -> T:
        """Await `work`, then flush the topic producers, because the process may exit right afterwards."""
        try:
            return await work
        finally:
            timeout_s = self.cluster.config.shutdown_timeout_s
            for extension in self.cluster.extensions:
                if not isinstance(extension, Topics):
                    continue
                count = await extension._publish_waiting(timeout_s)
                if count:
                    log.warning(
                        "unpublished messages are lost if the process exits now: close the producers, or use `with`",
                        cluster=self.cluster.name,
                        count=count,
                    )

    def _warn_of_lost_subscribers(self) -> None:
        """Log the lost subscriptions. Calls continue on a new cluster, so the loss would otherwise go unnoticed."""
        with suppress(ConfigError):  # topics are not configured
            pubsub: object = self.cluster.pubsub  # an extension may have set its own
            if not isinstance(pubsub, Topics):
                return
            topics = pubsub._topics_of_functions()
            if topics:
                log.warning(
                    "cluster has stopped, and its functions are unsubscribed: subscribe them again",
                    cluster=self.cluster.name,
                    count=len(topics),
                    topics=topics[:10],
                )

    def _serve(self) -> None:
        """Join the cluster, run it until `close` is called or it stops, and shut it down. This is the thread's target.

        Other threads wait for `_joined`, which also carries the error of a failed join, and for `_ended`.
        """

        async def serve() -> None:
            async with self.cluster:
                self._has_joined = True
                self._joined.set_result(None)
                closing = new_task(self._closing.wait())
                stopped = new_task(_reached(self.cluster.stopped))  # too many rejoins, or an operator's drain
                await asyncio.wait((closing, stopped), return_when=asyncio.FIRST_COMPLETED)
                if not self.is_over:  # not stopped by `close`
                    self._warn_of_lost_subscribers()
                self.is_over = True
                closing.cancel()
                stopped.cancel()

        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                try:
                    serving = new_task(serve(), loop=self._loop)
                    # `sys.exit()` in a caller's coroutine stops the event loop. That caller's thread gets the
                    # SystemExit, so resume the loop for all other calls.
                    while not serving.done():
                        with suppress(SystemExit):
                            self._loop.run_until_complete(serving)
                    serving.result()
                finally:
                    self.is_over = self.has_left = True
                    runner.run(asyncio.sleep(0))  # turn late submissions into tasks, which the runner cancels
        except BaseException as error:
            if self._joined.done():  # no thread waits for the error, so let `threading` print it
                raise
            self._joined.set_exception(error)
        finally:
            self._ended.set()
            if self._at_exit is not None:
                self._at_exit.cancel()


async def _reached(event: Awaitable[object]) -> None:
    await event
