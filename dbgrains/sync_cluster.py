"""SyncCluster: calls grains from programs that are not asynchronous: Django, Celery tasks, scripts, notebooks.

    cluster = SyncCluster("shop", redis="redis://localhost:6379", client=True)
    cluster.grain(Counter, "click-counter").increment()

The cluster runs on an event loop in a thread of its own (`ClusterThread`), from the first call or `start` until `close`
or the end of the process. Any number of threads may call at the same time.
"""

from __future__ import annotations

import asyncio
import concurrent.futures.thread  # noqa: F401  event loops need it, and an atexit handler can't import it
import os
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from contextvars import Context
from functools import partial
from inspect import isawaitable
from multiprocessing.util import Finalize, is_exiting
from traceback import walk_stack
from types import TracebackType
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar, cast

from dbgrains.actor.scheduler.turn_context import StartContext
from dbgrains.api.cluster import Cluster
from dbgrains.errors import ClusterNotRunningError, ConfigError, DbgrainsError, Outcome, StreamLostError, WrongLoopError
from dbgrains.grains.kind import HasClusterKind
from dbgrains.grains.reference import GrainReference, attribute_of, contract_of
from dbgrains.grains.search import Page
from dbgrains.logger import get_logger
from dbgrains.member_process import loop_factory
from dbgrains.model.identity import ClusterIdentity, check_name
from dbgrains.pubsub.topics import Topics
from dbgrains.util.tasks import new_task
from dbgrains.util.thread_call import ThreadCall

G = TypeVar("G")
P = ParamSpec("P")
T = TypeVar("T")

log = get_logger(__name__)


class _AtExit:
    """Calls a function at the end of this process, also in workers that run no `atexit` handlers."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._finalize = Finalize(None, function, exitpriority=10)  # for the main process, and those of multiprocessing
        # The processes of Celery's pool end by `os._exit`, and only send this signal before.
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
    """The reason why a new thread would not run here, and what helps. Empty if it would."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):  # the event loop would block all greenlets
        return (
            "gevent has replaced threads; use workers with processes or threads: gunicorn --threads, "
            "celery --pool prefork"
        )
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        return "this uWSGI stops all threads between requests; start it with --enable-threads"
    return ""


def _is_exiting() -> bool:
    """True if the process has begun to end, so that a new `_AtExit` would not be called.

    Celery has no flag for that. Its `process_destructor` is on the stack while it sends its last signal.
    """
    destructor = getattr(sys.modules.get("celery.concurrency.prefork"), "process_destructor", None)
    if destructor is None:
        return is_exiting()
    main = sys._current_frames().get(threading.main_thread().ident or 0)  # a receiver may call in another thread
    return is_exiting() or any(frame.f_code is destructor.__code__ for frame, _ in walk_stack(main))


class ClusterThread:
    """One `Cluster` on an event loop in a thread of its own, from its start to its end."""

    def __init__(self, cluster: Cluster, context: Context) -> None:
        """`context` has the context variables with which turns begin."""
        self.cluster = cluster
        self._context = context
        self.process: int | None = None
        """The process in which it was started; None before."""
        self.is_over = False
        """True if no more calls should begin: the cluster leaves, has left or could not join."""
        self._joined: Future[None] = Future()
        self._has_joined = False
        """Spares calls the lock of `_joined`, which Ctrl-C may leave held: see `ThreadCall`."""
        self._closing = asyncio.Event()
        self._ended = threading.Event()
        self.has_left = False
        self.started_at_exit = False
        """True if it was started while the process ends, so that `close` is perhaps never called."""
        self._lock = threading.RLock()
        """Held to start the thread. A signal handler may need it meanwhile."""
        self._at_exit: _AtExit | None = None
        self._loop: asyncio.AbstractEventLoop
        self._thread: threading.Thread

    def start(self) -> None:
        """Begin to join. `wait_until_joined` tells what came of it."""
        if reason := _why_no_threads():
            raise ConfigError(f"SyncCluster {self.cluster.name!r} needs a real thread, and {reason}")
        self._loop = loop_factory()()
        self._thread = threading.Thread(
            target=self._context.run, args=(self._serve,), name=f"cluster {self.cluster.name}", daemon=True
        )
        self._at_exit = _AtExit(self.close)
        with self._lock:
            self.process = os.getpid()  # before the thread begins: Ctrl-C may come at any time
            try:
                self._thread.start()
            except Exception:  # the process may have no more threads; the next call tries again
                self.process = None
                self._at_exit.cancel()
                self._loop.close()
                raise

    def wait_until_joined(self) -> None:
        """Wait for the attempt to join. All threads that wait for one that fails get its error."""
        self._check_thread()
        error = None if self._has_joined else self._joined.exception()
        if error is not None:
            raise error.again() if isinstance(error, DbgrainsError) else error

    def close(self) -> None:
        """Leave the cluster, and wait until that is done."""
        if self.process != os.getpid():
            return
        with self._lock:  # a thread can't be joined before `start` has ended
            if self.process != os.getpid():  # the start has failed
                return
        self._check_thread()
        self.is_over = True
        with suppress(RuntimeError):  # the event loop has ended
            self._loop.call_soon_threadsafe(self._closing.set)
        if self._thread.ident is not None:  # Ctrl-C may have come just before its start
            self._ended.wait()  # a `join` that Ctrl-C interrupts takes the thread for ended, so no later one would wait
            self._thread.join()

    def run(self, work: Coroutine[Any, Any, T], *, has_begun: bool = False) -> T:
        """Run a coroutine and wait for it. `has_begun`: it continues a call of which a part has run."""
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
            if self.has_left:  # since then: the event loop may never see the work
                raise CancelledError
            return call.result()
        except CancelledError:
            if self.is_over:
                raise self._closed() from None
            raise
        finally:
            call.cancel()  # after Ctrl-C

    def run_later(self, work: Coroutine[Any, Any, Any]) -> None:
        """Run a coroutine without waiting for it, unless it is too late for that. May be called anywhere."""
        if self.process != os.getpid() or not self._start(ThreadCall(work, self._loop)):
            work.close()

    def _start(self, call: ThreadCall[Any]) -> bool:
        """Hand a call to the event loop. False if that ends or has ended."""
        # No lock: a signal handler may call `close` at any place in here, and then waits for the event loop.
        if not self.has_left:
            with suppress(RuntimeError):  # the event loop has ended
                call.start()
                return True
        return False

    def check_open(self) -> None:
        """Raise ClusterNotRunningError if the event loop ends or has ended: it closes streams that are being read."""
        if self.has_left:
            raise self._closed()

    def _check_thread(self) -> None:
        if self.process != os.getpid():
            raise ClusterNotRunningError(
                f"a stream of cluster {self.cluster.name!r} can't be read in a process that was forked after it began"
            )
        if self._thread is threading.current_thread():
            raise WrongLoopError(
                f"SyncCluster {self.cluster.name!r} was called on its own event loop, which would wait for itself; in "
                "a grain, use self.context.cluster"
            )

    def _closed(self, outcome: Outcome = Outcome.MAY_HAVE_RUN) -> ClusterNotRunningError:
        error = ClusterNotRunningError(f"cluster {self.cluster.name!r} was closed while a call was under way")
        error.outcome = outcome
        return error

    async def run_and_publish(self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work`, and then what it has given to producers: the process may end right afterwards."""
        try:
            return await work
        finally:
            timeout_s = self.cluster.config.shutdown_timeout_s
            for extension in self.cluster.extensions:
                if isinstance(extension, Topics) and (count := await extension.publish_waiting(timeout_s)):
                    log.warning(
                        "messages of producers are lost if the process ends now: close the producers, or use `with`",
                        cluster=self.cluster.name,
                        count=count,
                    )

    def _warn_of_lost_subscribers(self) -> None:
        """Calls go on with the next cluster, so nothing else would show that its functions get no more messages."""
        with suppress(ConfigError):  # it has no topics
            pubsub = self.cluster.pubsub
            if isinstance(pubsub, Topics) and (topics := pubsub.topics_of_functions()):
                log.warning(
                    "cluster has stopped, and its functions are unsubscribed: subscribe them again",
                    cluster=self.cluster.name,
                    count=len(topics),
                    topics=topics[:10],
                )

    def _serve(self) -> None:
        """Run the event loop; the body of the thread."""

        async def serve() -> None:
            async with self.cluster:
                self._has_joined = True
                self._joined.set_result(None)
                closing = new_task(self._closing.wait())
                stopped = new_task(_reached(self.cluster.stopped))  # it was lost too often, or sent away
                await asyncio.wait((closing, stopped), return_when=asyncio.FIRST_COMPLETED)
                if not self.is_over:  # not by `close`
                    self._warn_of_lost_subscribers()
                self.is_over = True
                closing.cancel()
                stopped.cancel()

        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                try:
                    serving = new_task(serve(), loop=self._loop)
                    while not serving.done():
                        with suppress(SystemExit):  # of a coroutine of `run`: it is raised in the thread that waits
                            self._loop.run_until_complete(serving)
                    serving.result()
                finally:
                    self.is_over = self.has_left = True
                    runner.run(asyncio.sleep(0))  # work that came last becomes tasks, which the runner cancels
        except BaseException as error:
            if self._joined.done():
                raise
            self._joined.set_exception(error)
        finally:
            self._ended.set()
            if self._at_exit is not None:
                self._at_exit.cancel()


async def _reached(event: Awaitable[Any]) -> None:
    await event


class SyncCluster:
    """A `Cluster` whose calls return results instead of coroutines. Takes the same arguments.

    It starts with its first call, or earlier by `with` or `start`. So each process that is forked before that joins for
    itself. So does one that is forked while it runs; without `redis=` its calls are refused, because it would have
    grains of its own.
    """

    def __init__(
        self,
        name: str,
        *,
        kinds: Iterable[HasClusterKind] = (),
        redis: str | None = None,
        client: bool = False,
        **options: Any,
    ) -> None:
        # Each cluster after a `close` reads them again.
        options = {name: tuple(value) if isinstance(value, Iterator) else value for name, value in options.items()}
        self._make: Callable[[], Cluster] = partial(
            Cluster, name, kinds=tuple(kinds), redis=redis, client=client, **options
        )
        self._is_client = client
        self._shares_parts = options.get("lookup") is not None or options.get("provider") is not None
        """True if each of its clusters gets the same lookup or provider, which serves one at a time."""
        self._start_context = StartContext()
        self._thread = ClusterThread(self._make(), self._start_context.new())  # now, to refuse wrong arguments
        self._locks: dict[int, threading.Lock] = {}
        """The lock for changes of `_thread`, by process: a thread may have held that of the parent during a fork."""

    @property
    def cluster(self) -> Cluster:
        """The asynchronous cluster, for all else that it can do: see `run`."""
        return self._present().cluster

    def grain(
        self, cls: type[G], identity: str, *, timeout: float | None = None, idempotency_key: str | None = None
    ) -> SyncGrain[G]:
        """The grain `identity` of a class, to call its methods. Nothing is sent before that. See `Cluster.grain`."""
        return SyncGrain(self, cls, identity, {"timeout": timeout, "idempotency_key": idempotency_key})

    def find(self, cls: type[G], *conditions: Any, limit: int | None = None, descending: bool = False) -> SyncSearch[G]:
        """Find the grains of a class whose saved state matches the conditions. See `Cluster.find`."""
        thread = self._started()
        search = thread.cluster.find(cast("Any", cls), *conditions, limit=limit, descending=descending)
        return SyncSearch(thread, search, lambda grain: SyncGrain(self, cls, grain.cluster_identity.identity, {}))

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the cluster's event loop, and return its result.

        For example `cluster.run(cluster.cluster.publisher().publish("news", "open"))`.
        """
        try:
            thread = self._started()
        except BaseException:
            work.close()
            raise
        return thread.run(thread.run_and_publish(work) if thread.started_at_exit else work)

    # --- start and end ------------------------------------------------------------------------------------

    def start(self) -> None:
        """Join the cluster now. Raises what `Cluster.start_member` or `start_client` raises."""
        self._started()

    def close(self) -> None:
        """Leave the cluster, as `Cluster.shutdown` does, and wait until that is done. The next call starts another."""
        self._thread.close()

    def __enter__(self) -> Self:
        self._present(starts=True, will_be_closed=True).wait_until_joined()
        return self

    def __exit__(self, _: type[BaseException] | None, __: BaseException | None, ___: TracebackType | None) -> None:
        self.close()

    def _started(self) -> ClusterThread:
        thread = self._present(starts=True)
        thread.wait_until_joined()
        return thread

    def _present(self, *, starts: bool = False, will_be_closed: bool = False) -> ClusterThread:
        """The thread for the next call: another one when the last has ended, or runs in the parent process."""
        with self._locks.setdefault(os.getpid(), threading.Lock()):
            thread = self._thread
            is_inherited = thread.process not in (None, os.getpid())
            if is_inherited and thread.cluster.provider is None:
                raise ClusterNotRunningError(
                    f"cluster {thread.cluster.name!r} runs in the process from which this one was forked, and has no "
                    "other members; add redis='redis://localhost:6379', so that processes share their grains"
                )
            if is_inherited and self._shares_parts and not thread.has_left:
                raise ClusterNotRunningError(
                    f"the lookup or provider of cluster {thread.cluster.name!r} belongs to the process from which this "
                    "one was forked; fork before its first call, or close it before"
                )
            if thread.is_over and not thread.has_left and (thread.cluster.provider is None or self._shares_parts):
                if not starts:
                    return thread
                # The next cluster would start the grains that still stop in this one a second time, or stop its parts.
                raise ClusterNotRunningError(f"cluster {thread.cluster.name!r} is leaving; call again when it has left")
            if is_inherited or thread.is_over:
                thread = self._thread = ClusterThread(self._make_another(is_inherited), self._start_context.new())
            if starts and thread.process is None:
                is_late = _is_exiting()
                if is_late and not (self._is_client or will_be_closed):
                    raise ClusterNotRunningError(
                        f"cluster {thread.cluster.name!r} can't start while the process ends: nothing would wait for "
                        "its grains. Make these calls within `with cluster:`"
                    )
                thread.started_at_exit = is_late and not will_be_closed
                thread.start()
            return thread

    def _make_another(self, is_inherited: bool) -> Cluster:
        try:
            return self._make()
        except ConfigError as error:  # the same arguments were right before: a part of the program is still in use
            if self._thread.has_left:
                why = "has left, and one of them can't serve again; make a new SyncCluster with new extensions"
            elif is_inherited:
                why = "runs in the process from which this one was forked; fork before its first call, or close it"
            else:
                why = "is leaving; call again when it has left"
            name = self._thread.cluster.name
            raise ClusterNotRunningError(f"the extensions of cluster {name!r} belong to one that {why}") from error

    def __repr__(self) -> str:
        thread = self._thread
        is_running = thread.process == os.getpid() and not thread.is_over
        return f"SyncCluster({thread.cluster.name!r}, running={is_running})"


_NOT_GIVEN: Final[Any] = object()


class SyncGrain(GrainReference, Generic[G]):
    """A reference to one grain, whose methods return results. A method that yields returns an iterator."""

    __slots__ = ("_class", "_cluster", "_contract", "_identity", "_options")

    def __init__(self, cluster: SyncCluster, cls: type[G], identity: str, options: dict[str, Any]) -> None:
        self._cluster = cluster
        self._class: Any = cls
        self._contract = contract_of(cls)
        self._options = options
        self._identity = ClusterIdentity(self._contract.kind, check_name("identity", identity))

    @property
    def cluster_identity(self) -> ClusterIdentity:
        return self._identity

    def call(
        self, method: Callable[Concatenate[G, P], Awaitable[T]] = _NOT_GIVEN, /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a method by its function: `counter.call(Counter.increment, 2)`.

        Does the same as `counter.increment(2)`, but type checkers know the arguments and the result. If the grain has a
        method `call`, anything but a function of its class is an argument for that.
        """
        name = attribute_of(self._class, method, self._contract)
        if "call" in self._contract.methods and (not name or getattr(self._class, name, None) is not method):
            given = () if method is _NOT_GIVEN else (method,)
            result: T = self._call("call", *given, *args, **kwargs)
        else:
            result = self._method(name)(*args, **kwargs)
        return result

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return self._method(name)

    def _method(self, name: str) -> Callable[..., Any]:
        if name not in self._contract.methods:
            raise AttributeError(f"{self._contract.owner} has no method {name!r}", name=name, obj=self)
        return partial(self._call, name)

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        thread = self._cluster._started()

        is_waiting = True

        async def call() -> Any:
            if not is_waiting:  # after Ctrl-C the caller may have changed the arguments
                return None
            grain = thread.cluster.grain(self._class, self._identity.identity, **self._options)
            result = getattr(grain, name)(*args, **kwargs)
            return await result if isawaitable(result) else result

        try:
            result = thread.run(call())
        finally:
            is_waiting = False
        codec = self._contract.methods[name].result
        read = self._for_threads if codec is not None and codec.refers else _as_it_is
        return _Items(thread, result, read) if isinstance(result, AsyncIterator) else read(result)

    def _for_threads(self, value: Any) -> Any:
        """A result in which references to grains can be called in threads: itself one, or in plain containers."""
        if isinstance(value, GrainReference):
            return SyncGrain(self._cluster, value.__class__, value.cluster_identity.identity, {})
        if type(value) in (list, tuple, set, frozenset):
            return type(value)(map(self._for_threads, value))
        if type(value) is dict:
            return {self._for_threads(key): self._for_threads(item) for key, item in value.items()}
        return value

    def __dir__(self) -> Iterable[str]:
        return ["call", "cluster_identity", *self._contract.methods]

    def __repr__(self) -> str:
        return f"SyncGrain({self._identity})"


def _as_it_is(value: Any) -> Any:
    return value


async def _close(stream: Any) -> None:
    await stream.aclose()


class _Items(Iterator[Any]):
    """The items of a stream, for a thread. Once it has failed, so does each further `next`: items may be missing, so it
    must not look like the end."""

    def __init__(self, thread: ClusterThread, stream: AsyncIterator[Any], read: Callable[[Any], Any]) -> None:
        self._thread = thread
        self._stream: Any = stream
        self._read = read
        self._error: BaseException | None = None
        self._has_begun = False
        self._is_over = False

    def __next__(self) -> Any:
        if self._error is not None:
            raise StreamLostError("the items can't be read any more: an earlier attempt has failed") from self._error
        if self._is_over:
            raise StopIteration
        try:
            item = self._thread.run(self._following(), has_begun=self._has_begun)
            if item:
                self._has_begun = True
                return self._read(item[0])
            self._thread.check_open()
        except BaseException as error:  # also one that has only interrupted this thread: it may have lost an item
            self._error = error
            self.close()
            raise
        self._is_over = True
        raise StopIteration

    async def _following(self) -> tuple[Any, ...]:
        async for item in self._stream:
            return (item,)
        return ()

    def close(self) -> None:
        """End the stream, without waiting for that: Python may remove a half-read one in any thread."""
        if not self._is_over:
            self._is_over = True
            self._thread.run_later(_close(self._stream))

    __del__ = close


class SyncSearch(_Items, Generic[G]):
    """The grains that `SyncCluster.find` matches. Iterate with `for`, or call `page` or `count`."""

    def __iter__(self) -> Iterator[SyncGrain[G]]:
        return self

    def __next__(self) -> SyncGrain[G]:
        grain: SyncGrain[G] = super().__next__()
        return grain

    def page(self, size: int, *, after: str | None = None) -> Page[SyncGrain[G]]:
        """Return up to `size` grains, at most 1,000. `after` is the `next` cursor of the previous page."""
        page = self._thread.run(self._stream.page(size, after=after))
        return Page([self._read(grain) for grain in page.items], page.next)

    def count(self) -> int:
        """Return the number of matching grains, up to the `limit` of the search."""
        total: int = self._thread.run(self._stream.count())
        return total
