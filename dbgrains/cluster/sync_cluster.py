"""`SyncCluster`: call grains from synchronous code, such as Django, Celery tasks, scripts and notebooks.

    cluster = SyncCluster("shop", redis="redis://localhost:6379", client=True)
    cluster.grain(Counter, "click-counter").increment()

The cluster runs on an event loop in a background thread (`ClusterThread`), from the first call or `start` until `close`
or process exit. Any number of threads may call it concurrently.
"""

import os
import threading
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from dataclasses import replace
from datetime import timedelta
from functools import partial
from types import MethodType, TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Final, Self, TypeForm, cast, overload

from dbgrains.actor.process import Headers
from dbgrains.actor.scheduler.turn_context import StartContext
from dbgrains.cluster.cluster import Cluster
from dbgrains.cluster.cluster_thread import ClusterThread, is_process_exiting
from dbgrains.cluster.database_urls import OMITTED
from dbgrains.cluster.sync_outbox import SyncOutbox
from dbgrains.cluster.sync_workflows import SyncRun, SyncWorkflow
from dbgrains.config.checks import UrlObject
from dbgrains.core.grains.identity import Identity, identity_text
from dbgrains.core.grains.kind import HasClusterKind
from dbgrains.core.grains.reference import GrainReference, attribute_of, bind_headers, contract_of
from dbgrains.core.grains.search import Loops, Page, Search, StateOf, ValuePage
from dbgrains.core.grains.streams import buffered_items
from dbgrains.errors import ClusterNotRunningError, ConfigError, StreamLostError
from dbgrains.extensions.django.hooks import is_django_configured
from dbgrains.model.identity import ClusterIdentity, check_name
from dbgrains.process.request_scope import is_in_request, lasting_context
from dbgrains.serialization.classes import MAPPINGS
from dbgrains.workflows.method import Workflow
from dbgrains.workflows.records import RunState
lazy from dbgrains.extensions.django.turns import headers_of_blocking_call


class SyncCluster:
    """A blocking, thread-safe interface to a `Cluster`. Takes the same arguments as `Cluster`.

    The cluster starts on the first call, or earlier with `start` or a `with` block. It runs in a background thread
    until `close` or process exit.

    Each forked process joins separately. If the cluster was already running at the fork and has no provider, calls in
    the child raise `ClusterNotRunningError`, because the child would activate its own copy of each grain. Forking
    after the first call works with `redis=` or `postgres=`, but not if you passed `Topics`, `Reminders`, a store, a
    provider or a lookup. In that case, call `close` before the fork.

    In `atexit` handlers and Celery's `worker_process_shutdown`, wrap calls in a `with` block of the cluster. To stop
    uWSGI gracefully, signal only its master process (`KillMode=mixed` in systemd).

    A call after `close`, or after the process was removed from the cluster, starts a new `Cluster`. Publishers, PIDs,
    subscribed functions and in-memory reminders of the previous one do not carry over, and a `PostgresStateStore`
    cannot be reused. Register custom serializers in the `attach` method of an extension, which runs for each new
    cluster.

    Grain references in results, also in lists, tuples, sets and dicts, are blocking too. A reference in a field of an
    object stays asynchronous. Pass its calls to `run`.

    Turns start with the context variables that were set when the `SyncCluster` was created. If that was during a
    Django or Flask request or a Celery task, they start with none, or with those of the `with` block that starts it.

    Threads cannot start during interpreter shutdown, so call `close` earlier if your grains use `asyncio.to_thread`.
    """

    def __init__(
        self,
        name: str,
        *,
        kinds: Iterable[HasClusterKind] = (),
        redis: str | UrlObject | None = OMITTED,
        postgres: str | UrlObject | None = OMITTED,
        client: bool = False,
        **options: Any,
    ) -> None:
        # Materialize iterators, because a restart after `close` reads the options again.
        options = {name: tuple(value) if isinstance(value, Iterator) else value for name, value in options.items()}
        self._make: Callable[..., Cluster] = partial(
            Cluster, name, kinds=tuple(kinds), redis=redis, postgres=postgres, client=client, **options
        )
        self._is_client = client
        self._shares_backends = options.get("lookup") is not None or options.get("provider") is not None
        """True if successive clusters share a lookup or provider instance, which can serve only one at a time."""
        self._is_from_request = is_in_request()
        self._start_context = lasting_context().run(StartContext)
        self._thread = ClusterThread(self._make())  # eager, to validate the arguments
        self._locks: dict[int, threading.Lock] = {}
        """Locks that guard `_thread`, by process ID. Another thread may have held the parent's lock during a fork."""

    @property
    def cluster(self) -> Cluster:
        """The underlying asynchronous `Cluster`. Pass its coroutines to `run`."""
        return self._current_thread().cluster

    @property
    def outbox(self) -> SyncOutbox:
        """Stores jobs. It has the methods of `Outbox`, which block, and accepts methods of blocking references."""
        return SyncOutbox(self)

    def grain[G](
        self,
        cls: type[G],
        identity: Identity,
        *,
        timeout: float | timedelta | None = None,
        idempotency_key: str | None = None,
    ) -> SyncGrain[G]:
        """Return a blocking reference to a grain. Nothing is sent until a method is called. See `Cluster.grain`."""
        return SyncGrain(self, cls, identity, {"timeout": timeout, "idempotency_key": idempotency_key})

    def find[G](
        self, cls: type[G], *conditions: Any, limit: int | None = None, descending: bool = False
    ) -> SyncSearch[SyncGrain[G]]:
        """Find the grains of a class whose saved state matches the conditions. See `Cluster.find`."""
        thread = self._started()
        search = thread.cluster.find(cast("Any", cls), *conditions, limit=limit, descending=descending)
        return SyncSearch(thread, search, lambda grain: SyncGrain(self, cls, grain.cluster_identity.identity, {}))

    @overload
    def workflow[T](self, run_id: str, result_type: TypeForm[T]) -> SyncRun[T]: ...

    @overload
    def workflow(self, run_id: str) -> SyncRun[Any]: ...

    def workflow(self, run_id: str, result_type: TypeForm[Any] = Any) -> SyncRun[Any]:
        """Return the run with this `id`. It has the methods of `WorkflowRun`, which block. See `Cluster.workflow`."""
        return SyncRun(self, self._started().run_with(lambda cluster: cluster.workflow(run_id, result_type)))

    def runs[T](
        self, workflow: Workflow[..., T], *, state: RunState | None = None, identity: Identity | None = None
    ) -> SyncSearch[SyncRun[T]]:
        """Find the stored runs of a workflow. See `Cluster.runs`."""
        thread = self._started()
        return SyncSearch(thread, thread.cluster.runs(workflow, state=state, identity=identity), partial(SyncRun, self))

    def pass_time(self, time: float | timedelta) -> None:
        """Skip `time` in a test, and block until the work that became due is done. See `Cluster.pass_time`."""
        self._run_with(lambda cluster: cluster.pass_time(time))

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the cluster's event loop, block until it finishes, and return its result.

        For example: `cluster.run(cluster.cluster.publisher().publish("news", "open"))`.
        """
        try:
            thread = self._started()
        except BaseException:
            work.close()
            raise
        return thread.run(thread.run_and_publish(work) if thread.started_at_exit else work)

    def start(self) -> None:
        """Join the cluster now instead of on the first call. Raises the errors of `Cluster.start_member` or
        `Cluster.start_client`.
        """
        self._started()

    def close(self) -> None:
        """Shut down gracefully, like `Cluster.shutdown`, and block until done. A later call joins again."""
        self._thread.close()

    def __enter__(self) -> Self:
        self._current_thread(starts=True, will_be_closed=True).wait_until_joined()
        return self

    def __exit__(self, _: type[BaseException] | None, __: BaseException | None, ___: TracebackType | None) -> None:
        self.close()

    def _new_member(self) -> Cluster:
        """A separate member with the same arguments, for the command line. Steps can still call through `self`."""
        try:
            return self._make(client=False)
        except ConfigError as error:
            raise ConfigError(f"cannot copy {self!r}: {error}. Name a function that returns a Cluster") from error

    def _run_with[T](self, work: Callable[[Cluster], Awaitable[T]]) -> T:
        result: T = self._started().run_with(work)
        return result

    def _to_sync(self, value: Any) -> Any:
        """Convert grain references in a result to `SyncGrain`, including those inside built-in containers."""
        if isinstance(value, GrainReference):
            return SyncGrain(self, value.__class__, value.cluster_identity.identity, {})
        if type(value) in (list, tuple, set, frozenset):
            return type(value)(map(self._to_sync, value))
        if type(value) in MAPPINGS:
            return type(value)({self._to_sync(key): self._to_sync(item) for key, item in value.items()})
        return value

    def _to_async(self, method: object, cluster: Cluster) -> Any:
        """Convert a method or workflow of a `SyncGrain`, with its bound arguments. Other values stay as they are."""
        match method:
            case SyncWorkflow():
                return method._bind(cluster)
            case partial(func=MethodType(__self__=SyncGrain() as grain), args=(str(name), *args), keywords=kwargs):
                bound = getattr(grain._reference(cluster), name)
                return partial(bound, *args, **kwargs) if args or kwargs else bound
            case _:
                return method

    def _started(self) -> ClusterThread:
        thread = self._current_thread(starts=True)
        thread.wait_until_joined()
        return thread

    def _current_thread(self, *, starts: bool = False, will_be_closed: bool = False) -> ClusterThread:
        """Return the thread for the next call. Replace it if it has stopped or was inherited through a fork.

        A thread runs one cluster, once. It `is_over` from the start of that cluster's shutdown, and `has_left` at the
        end. With `starts`, also start it if necessary. `will_be_closed` means that a `with` block will close it.
        """
        with self._locks.setdefault(os.getpid(), threading.Lock()):
            thread = self._thread
            is_inherited = thread.process_id not in (None, os.getpid())
            if is_inherited:
                self._check_usable_after_fork(thread)
            is_leaving = thread.is_over and not thread.has_left
            # With a provider, the old and the new cluster coordinate like any two members. Without one, the new cluster
            # would activate grains that are still deactivating. And the old one closes a shared lookup or provider.
            can_overlap_with_new_cluster = thread.cluster.provider is not None and not self._shares_backends
            if is_leaving and not can_overlap_with_new_cluster:
                if not starts:
                    return thread
                raise ClusterNotRunningError(f"cluster {thread.cluster.name!r} is leaving; call again when it has left")
            if is_inherited or thread.is_over:
                thread = self._thread = ClusterThread(self._recreate(is_inherited))
            if starts and thread.process_id is None:  # it has not started yet
                self._start_thread(thread, will_be_closed=will_be_closed)
            return thread

    def _check_usable_after_fork(self, inherited: ClusterThread) -> None:
        """Raise unless this forked process can replace its parent's cluster with a new one of its own."""
        if inherited.cluster.provider is None:
            raise ClusterNotRunningError(
                f"cluster {inherited.cluster.name!r} runs in the process from which this one was forked, and has no "
                "other members; add redis='redis://localhost:6379', so that processes share their grains"
            )
        if self._shares_backends and not inherited.has_left:
            raise ClusterNotRunningError(
                f"the lookup or provider of cluster {inherited.cluster.name!r} belongs to the process from which this "
                "one was forked; fork before its first call, or close it before"
            )

    def _start_thread(self, thread: ClusterThread, *, will_be_closed: bool) -> None:
        """Start the thread. `will_be_closed` means that a `with` block will shut the cluster down.

        Otherwise an exit handler does that. It is too late to register one while the process exits, so a member is then
        rejected. A client may still start, because it has no grains to deactivate.
        """
        is_exiting = is_process_exiting()
        if is_exiting and not (self._is_client or will_be_closed):
            raise ClusterNotRunningError(
                f"cluster {thread.cluster.name!r} can't start while the process ends: nothing would wait for "
                "its grains. Make these calls within `with cluster:`"
            )
        thread.started_at_exit = is_exiting and not will_be_closed
        # Turns inherit a web request's context variables only if the cluster does not outlive that request.
        ends_with_request = will_be_closed and self._is_from_request
        thread.start((StartContext() if ends_with_request else self._start_context).new())

    def _recreate(self, is_inherited: bool) -> Cluster:
        try:
            return self._make()
        except ConfigError as error:  # the arguments were valid before, so an extension is already attached
            if self._thread.has_left:
                why = "has left, and one of them cannot be reused; create a new SyncCluster with new extensions"
            elif is_inherited:
                why = "runs in the process from which this one was forked; fork before its first call, or close it"
            else:
                why = "is leaving; call again when it has left"
            name = self._thread.cluster.name
            raise ClusterNotRunningError(f"the extensions of cluster {name!r} belong to one that {why}") from error

    def __repr__(self) -> str:
        thread = self._thread
        is_running = thread.process_id == os.getpid() and not thread.is_over
        return f"SyncCluster({thread.cluster.name!r}, running={is_running})"


_NOT_GIVEN: Final[Any] = sentinel("_NOT_GIVEN")


if TYPE_CHECKING:

    class _Reference(GrainReference, Any):  # type: ignore[misc]
        """No type can say that a `SyncGrain[G]` may be passed for a `G`. With this base, type checkers accept that."""

else:
    _Reference = GrainReference


class SyncGrain[G](_Reference):
    """A blocking reference to a grain. Methods return their results, and streaming methods return iterators."""

    __slots__ = ("_class", "_cluster", "_contract", "_identity", "_options")

    def __init__(self, cluster: SyncCluster, cls: type[G], identity: Identity, options: dict[str, Any]) -> None:
        self._cluster = cluster
        self._class: Any = cls
        self._contract = contract_of(cls)
        self._options = options
        self._identity = ClusterIdentity(self._contract.kind, check_name("identity", identity_text(identity)))

    @property
    def cluster_identity(self) -> ClusterIdentity:
        return self._identity

    def call[**P, T](
        self, method: Callable[Concatenate[G, P], Awaitable[T]] = _NOT_GIVEN, /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a method with static type checking: `counter.call(Counter.increment, 2)`.

        Equivalent to `counter.increment(2)`. If the grain has its own method named `call`, any first argument other
        than a method of its class is passed to that method.
        """
        name = attribute_of(self._class, method, self._contract)
        if "call" in self._contract.methods and (not name or getattr(self._class, name, None) is not method):
            given = () if method is _NOT_GIVEN else (method,)
            result: T = self._call("call", *given, *args, **kwargs)
        else:
            result = self._method(name)(*args, **kwargs)
        return result

    def __getattr__(self, name: str) -> Any:
        if name in self._contract.workflows:
            return SyncWorkflow(self._cluster, lambda cluster: getattr(self._reference(cluster), name))
        return self._method(name)

    def _method(self, name: str) -> Callable[..., Any]:
        if name not in self._contract.methods:
            raise AttributeError(f"{self._contract.owner} has no method {name!r}", name=name, obj=self)
        return partial(self._call, name)

    def _call(self, name: str, /, *args: object, **kwargs: object) -> Any:
        thread = self._cluster._started()
        headers = headers_of_blocking_call() if is_django_configured() else None
        result = thread.run_with(lambda cluster: getattr(self._reference(cluster, headers), name)(*args, **kwargs))
        codec = self._contract.methods[name].result
        read = self._cluster._to_sync if codec is not None and codec.has_references else _unchanged
        return _Items(thread, result, read) if isinstance(result, AsyncIterator) else read(result)

    def _reference(self, cluster: Cluster, headers: Headers | None = None) -> G:
        reference = cluster.grain(self._class, self._identity.identity, **self._options)
        if headers is not None:
            bind_headers(reference, headers)
        return cast("G", reference)

    def __dir__(self) -> Iterable[str]:
        return ["call", "cluster_identity", *self._contract.methods, *self._contract.workflows]

    def __repr__(self) -> str:
        return f"SyncGrain({self._identity})"


def _unchanged(value: object) -> object:
    return value


async def _close(stream: Any) -> None:
    await stream.aclose()


class _Items(Iterator[Any]):
    """A blocking iterator over a stream. It switches threads once per batch.

    After a failure, every later `next` raises too. Items may be missing, so a failure must not look like the end.
    """

    def __init__(self, thread: ClusterThread, stream: AsyncIterator[Any], read: Callable[[Any], Any]) -> None:
        self._thread = thread
        self._stream: Any = stream
        self._read = read
        self._batch: deque[object] = deque()
        self._error: BaseException | None = None
        self._has_begun = False
        self._is_over = False

    def __next__(self) -> Any:
        if self._error is not None:
            raise StreamLostError("the items can't be read any more: an earlier attempt has failed") from self._error
        if self._is_over and not self._batch:  # another thread may reach the end before the batch is used up
            raise StopIteration
        try:
            if item := self._buffered_item():
                self._thread.check_open()
            else:
                item = self._thread.run(self._next_item(), has_begun=self._has_begun)
            if item:
                self._has_begun = True
                return self._read(item[0])
            self._thread.check_open()
        except BaseException as error:  # includes Ctrl-C, which may have dropped an item
            self._error = error
            self.close()
            raise
        self._is_over = True
        raise StopIteration

    def _buffered_item(self) -> tuple[object, ...]:
        try:
            return (self._batch.popleft(),)
        except IndexError:
            return ()

    async def _next_item(self) -> tuple[object, ...]:
        """The next item in a tuple, because it may be None. The tuple is empty at the end of the stream."""
        async for item in (items := aiter(self._stream)):
            self._batch.extend(buffered_items(items))
            return (item,)
        return ()

    def close(self) -> None:
        """Close the stream without blocking, because the garbage collector may call this from any thread."""
        self._batch.clear()
        if not self._is_over:
            self._is_over = True
            self._thread.run_later(_close(self._stream))

    __del__ = close


class SyncSearch[T](_Items):
    """The results of `SyncCluster.find` or `runs`. Iterate with `for`, or call `page` or `count`."""

    def __init__(self, thread: ClusterThread, search: Search[Any], read: Callable[[Any], T]) -> None:
        super().__init__(thread, search._reader, read)  # each batch would count as a loop over the search itself
        self._search, self._loops = search, Loops()

    def __iter__(self) -> Iterator[T]:
        self._loops.start()
        return self

    def __next__(self) -> T:
        try:
            item: T = super().__next__()
        except StopIteration:
            self._loops.finish()
            raise
        return item

    @overload
    def page(self, size: int, *, after: str | None = None, values: None = None) -> Page[T]: ...

    @overload
    def page[V](self, size: int, *, after: str | None = None, values: StateOf[V | None]) -> ValuePage[T, V]: ...

    def page(self, size: int, *, after: str | None = None, values: StateOf[Any] | None = None) -> Page[T]:
        """Return up to `size` items, at most 1,000. For `after` and `values`, see `Search.page`."""
        page: Page[Any] = self._thread.run(self._search.page(size, after=after, values=values))
        return replace(page, items=[self._read(item) for item in page.items])

    def count(self) -> int:
        """Return the number of matching items, up to the `limit` of the search."""
        total: int = self._thread.run(self._search.count())
        return total
