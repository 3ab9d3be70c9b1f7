"""Blocking workflows and runs, for `SyncCluster`.

They look up their asynchronous counterparts for each call, because a fork or `close` replaces the cluster.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from dbgrains.workflows.run import WorkflowRun, WorkflowStatus
lazy from dbgrains.cluster.cluster import Cluster
lazy from dbgrains.workflows.method import BoundWorkflow


class BlockingCluster(Protocol):
    def _run_with[T](self, work: Callable[[Cluster], Awaitable[T]]) -> T: ...

    def _to_sync[T](self, value: T) -> T: ...


class SyncWorkflow:
    """A workflow of one grain of a `SyncCluster`. See `BoundWorkflow`."""

    def __init__(self, cluster: BlockingCluster, bind: Callable[[Cluster], BoundWorkflow[..., Any]]) -> None:
        self._cluster, self._bind = cluster, bind

    def options(self, *, key: str) -> SyncWorkflow:
        """Return this workflow with a key. The grain has one run per key."""
        return SyncWorkflow(self._cluster, lambda cluster: self._bind(cluster).options(key=key))

    @property
    def run(self) -> SyncRun[Any]:
        """The run with the key of `options`, whether or not it has started."""

        async def find(cluster: Cluster) -> WorkflowRun[Any]:
            return self._bind(cluster).run

        return SyncRun(self._cluster, self._cluster._run_with(find))

    def start(self, /, *args: object, **kwargs: object) -> SyncRun[Any]:
        """Start a run, and return it once it is stored."""
        run = self._cluster._run_with(lambda cluster: self._bind(cluster).start(*args, **kwargs))
        return SyncRun(self._cluster, run)

    def __call__(self, /, *args: object, **kwargs: object) -> Any:
        """Start a run and block until it has a result."""
        return self.start(*args, **kwargs).result()


class SyncRun[R]:
    """A `WorkflowRun` whose methods block."""

    def __init__(self, cluster: BlockingCluster, run: WorkflowRun[R]) -> None:
        self._cluster = cluster
        self._run_class = type(run)
        self._name, self._decode, self._timeout_s = run._name, run._decode, run._timeout_s

    @property
    def id(self) -> str:
        """A string that identifies the run in its cluster. It can be guessed, so it is not a secret."""
        return self._name.id

    def result(self) -> R:
        """Block until the run has ended, which may take days, and return its result."""
        return self._cluster._to_sync(self._call(lambda run: run.result()))

    def status(self) -> WorkflowStatus:
        """Return the run's state."""
        return self._call(WorkflowRun.status)

    def signal(self, name: str, value: object = None, /, *, key: str | None = None) -> None:
        """Store a value for one `workflow.wait`. A repeated `key` for this name is ignored."""
        self._call(lambda run: run.signal(name, value, key=key))

    def cancel(self) -> bool:
        """Raise `asyncio.CancelledError` in the method. False if the run has ended."""
        return self._call(WorkflowRun.cancel)

    def terminate(self) -> bool:
        """End the run without its cleanup steps. False if it has ended."""
        return self._call(WorkflowRun.terminate)

    def retry(self, *, failed: bool = False) -> bool:
        """Replay a blocked or paused run. False for any other run.

        With `failed`, also resume a failed run at its failed step, as `WorkflowRun.retry` does.
        """
        return self._call(lambda run: run.retry(failed=failed))

    def delete(self) -> bool:
        """Delete a run that has ended. False if it does not exist."""
        return self._call(WorkflowRun.delete)

    def __eq__(self, other: object) -> bool:
        return self._name == other._name if isinstance(other, SyncRun) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._name)

    def __repr__(self) -> str:
        return f"SyncRun({self.id})"

    def _call[T](self, method: Callable[[WorkflowRun[R]], Awaitable[T]]) -> T:
        def call(cluster: Cluster) -> Awaitable[T]:
            return method(self._run_class(cluster, self._name, self._decode, self._timeout_s))

        return self._cluster._run_with(call)
