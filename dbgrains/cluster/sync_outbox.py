"""The blocking outbox of a `SyncCluster`.

It looks up the asynchronous outbox for each call, because a fork or `close` replaces the cluster.
"""

from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from typing import Any, Protocol, cast

from dbgrains.jobs.queue.rules import ATTEMPTS, JobStatus
lazy from dbgrains.cluster.cluster import Cluster
lazy from dbgrains.outbox.outbox import Outbox, OutboxWithOptions


class _BlockingCluster(Protocol):
    def _run_with[T](self, work: Callable[[Cluster], Awaitable[T]]) -> T: ...

    def _to_async(self, method: object, cluster: Cluster) -> Any: ...


class SyncJobs[R]:
    """Stores jobs, and blocks until they are stored. After `outbox.options(...)`, calls return the job's id."""

    def __init__(self, cluster: _BlockingCluster, outbox_of: Callable[[Cluster], Outbox | OutboxWithOptions]) -> None:
        self._cluster, self._outbox_of = cluster, outbox_of

    def call(self, method: Callable[..., object], /, *args: object, **kwargs: object) -> R:
        """See `Outbox.call`."""
        return self._store(method, lambda outbox, bound: outbox.call(bound, *args, **kwargs))

    def call_later(
        self, delay: float | timedelta, method: Callable[..., object], /, *args: object, **kwargs: object
    ) -> R:
        """See `Outbox.call_later`."""
        return self._store(method, lambda outbox, bound: outbox.call_later(delay, bound, *args, **kwargs))

    def call_at(self, moment: datetime, method: Callable[..., object], /, *args: object, **kwargs: object) -> R:
        """See `Outbox.call_at`."""
        return self._store(method, lambda outbox, bound: outbox.call_at(moment, bound, *args, **kwargs))

    def sql(self, method: Callable[..., object], /, *args: object, **kwargs: object) -> str:
        """See `Outbox.sql`. Like any call, it starts the cluster."""

        async def statement(cluster: Cluster) -> str:
            return self._outbox_of(cluster).sql(self._cluster._to_async(method, cluster), *args, **kwargs)

        return self._cluster._run_with(statement)

    def _store(self, method: object, store: Callable[[Outbox | OutboxWithOptions, Any], Awaitable[object]]) -> R:
        def work(cluster: Cluster) -> Awaitable[object]:
            return store(self._outbox_of(cluster), self._cluster._to_async(method, cluster))

        return cast("R", self._cluster._run_with(work))


class SyncOutbox(SyncJobs[None]):
    """An `Outbox` whose methods block. It accepts the methods and workflows of blocking references."""

    def __init__(self, cluster: _BlockingCluster) -> None:
        super().__init__(cluster, lambda cluster: cluster.outbox)

    def options(
        self,
        *,
        key: str | None = None,
        attempts: int = ATTEMPTS,
        timeout: float | timedelta | None = None,
        on_failure: Callable[[], object] | None = None,
        group: str | None = None,
        urgent: bool = False,
        concurrency: int | None = None,
        per_second: float | None = None,
    ) -> SyncJobs[str]:
        """See `Outbox.options`. Each call validates the options."""

        def outbox_of(cluster: Cluster) -> OutboxWithOptions:
            handler = self._cluster._to_async(on_failure, cluster)
            return cluster.outbox.options(
                key=key,
                attempts=attempts,
                timeout=timeout,
                on_failure=handler,
                group=group,
                urgent=urgent,
                concurrency=concurrency,
                per_second=per_second,
            )

        return SyncJobs(self._cluster, outbox_of)

    def publish(self, topic: str, message: object, /) -> None:
        """See `Outbox.publish`."""
        self._cluster._run_with(lambda cluster: cluster.outbox.publish(topic, message))

    def status(self, job: str) -> JobStatus | None:
        """See `Outbox.status`."""
        return self._cluster._run_with(lambda cluster: cluster.outbox.status(job))

    def cancel(self, job: str) -> bool:
        """See `Outbox.cancel`."""
        return self._cluster._run_with(lambda cluster: cluster.outbox.cancel(job))
