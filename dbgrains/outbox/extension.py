"""Reminders: the extension that provides reminders and the outbox.

Each member has one, which `Cluster` usually adds automatically. It holds the options, and `runtime` does the work.
"""

import asyncio
from collections.abc import Iterable
from datetime import timedelta
from typing import Final, cast

from dbgrains.actor.props import Props
from dbgrains.config import REQUEST_TIMEOUT_S_MAX, check_count, check_part
from dbgrains.config.durations import check_seconds
from dbgrains.core.cluster.extensions import Slot
from dbgrains.core.cluster.internals import internals
from dbgrains.core.grains.kind import ClusterKind, SystemKind
from dbgrains.errors import ConfigError, DbgrainsError
from dbgrains.interfaces.capabilities import capability, storage_of
from dbgrains.jobs.queue.calls import receiver_of
from dbgrains.jobs.queue.grain import QueueActor
from dbgrains.jobs.queue.group_limit import GroupLimit
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.jobs.queue.messages import (
    QUEUE_KIND,
)
from dbgrains.jobs.queue.rate_waits import RateWaits
from dbgrains.jobs.queue.service import ReminderService, register_messages
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.queue.store import CreatesReminderStore, PassesTime, latest_us
from dbgrains.jobs.reminders.times import as_timedelta
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import GROUP_KIND
from dbgrains.outbox.runtime import REMINDERS_RUNTIME, JobRuntime
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.jobs.queue.store import ReminderStore

CALL_POLL_S: Final = 0.05
"""Interval at which `pass_time` checks whether a call has ended, unless the store notifies it."""

REPORT_AFTER_S: Final = 10
REPORTED_MAX: Final = 10

_NO_QUEUE: Final = -1
"""The queue number with which `pass_time` waits for a change in the store, so that it takes no queue's notification."""

log = get_logger(__name__)


class Reminders:
    """The cluster extension that provides durable reminders and the outbox.

    `Cluster` adds it automatically if it has `redis=`, `postgres=`, a lookup that uses Redis, or no `lookup` at all.
    Pass your own in `extensions` to change the store or the options.

    * `store` holds reminders and jobs. By default they are in the database of `postgres=`, or else in Redis.
      A single process without a database holds them in memory, and loses them when it exits.
    * `call_timeout_s` limits how long a reminder waits for its turn and runs. The attempt then fails, and is retried
      after the method has returned. A job's request is only sent again.
    * `calls_max` limits the concurrent jobs that one sender has in the grains of one kind on one member. Many senders
      together may have 16 times as many, and so may the kind's reminders.
    """

    def __init__(
        self, store: ReminderStore | None = None, *, call_timeout_s: float | timedelta = 300.0, calls_max: int = 1_000
    ) -> None:
        if store is not None:
            check_part("Reminders: store", store, "of_grain", "RedisReminderStore(url)")
        self._call_timeout_s = check_seconds("Reminders: call_timeout_s", call_timeout_s, maximum=REQUEST_TIMEOUT_S_MAX)
        self._calls_max = check_count("Reminders: calls_max", calls_max)
        self._store = store
        self._runtime: JobRuntime | None = None
        """The runtime in the latest cluster. The extension can be reused once that cluster has stopped."""

    @property
    def _attached(self) -> JobRuntime:
        if self._runtime is None:
            raise ConfigError("these Reminders belong to no cluster; use Cluster(extensions=[reminders])")
        return self._runtime

    @property
    def store(self) -> ReminderStore:
        """The store that was passed or chosen. Raises ConfigError if there is none, as in some clients."""
        return self._attached.store if self._store is None else self._store

    def attach(self, cluster: CoreCluster) -> Iterable[ClusterKind]:
        """Register the built-in kinds and their messages. The cluster calls this when it is constructed."""
        if self._runtime is not None and not self._runtime.cluster.stopped.is_reached:
            raise ConfigError(
                f"these Reminders already belong to cluster {self._runtime.cluster.name!r}; create a new Reminders()"
            )
        register_messages(cluster)
        if self._store is None:
            self._store = _store_for(cluster)
        runtime = self._runtime = JobRuntime(
            cluster, self._store, call_timeout_s=self._call_timeout_s, calls_max=self._calls_max
        )
        install_reminders(cluster, self, runtime)
        return [
            SystemKind(QUEUE_KIND, Props.from_producer(lambda: QueueActor(runtime))),
            SystemKind(GROUP_KIND, Props.from_producer(lambda: GroupLimit(runtime))),
        ]

    async def start(self, cluster: CoreCluster) -> None:
        """Start activating this member's queues. The cluster calls this when it has joined."""
        runtime = self._attached
        runtime.start(ReminderService(runtime, runtime.health))

    async def stop(self) -> None:
        """Stop activating queues. The cluster calls this before it leaves, and deactivates its grains later."""
        await self._attached.stop()

    async def detach(self) -> None:
        """Close the store. The cluster calls this when it has left."""
        await self._attached.close()

    async def pass_time(self, time: float | timedelta) -> None:
        """Advance the reminders' clock by `time`, and call each reminder that becomes due. For tests.

        Returns when these calls have finished, so a simulated month takes only as long as its calls. No other clock
        moves, so compute a new time from the reminder's `due` instead of `datetime.now()`. The reminders must be in
        memory, or in PostgreSQL with this process as the only member; otherwise this raises ConfigError.

        First activates the `always` grains in this cluster's `kinds`, which may set reminders when they start.
        Waiting runs stay in memory. Prefer `Cluster.pass_time`, which replays them as real time does.
        """
        await self._pass_time(as_timedelta(time, "pass_time", "time") // timedelta(microseconds=1), is_idle_time=False)

    async def _pass_time(self, time_us: int, *, is_idle_time: bool) -> None:
        """Advance the reminders' clock by `time_us`, and stop at each due time until its calls have finished.

        With `is_idle_time`, waiting workflow runs count the skipped time as idle, so they are unloaded as in real time.
        """
        store = capability(self._store, PassesTime, if_has=PassesTime.pass_time)
        if store is None:
            found = "this client has no reminder store" if self._store is None else f"{self._store!r} has its own clock"
            raise ConfigError(
                f"pass_time: {found}; expected a Cluster without `redis=`, with reminders in memory or in PostgreSQL, "
                "or cluster_of with reminders in memory"
            )
        cluster = self._attached.cluster
        if store.has_clock_per_member and cluster.provider is not None:
            _check_only_member(cluster)
        if cluster.joined.is_reached:
            await _activate_always_running(cluster)
        await store.start(cluster.name)  # a client has not started it, so it has no cluster's clock yet
        until_us = await latest_us(self._attached.store, "") + time_us  # includes such a delay that has just started
        rate_waits = RateWaits(cluster, store)
        while True:
            next_us = await _wait_for_due_calls(store, rate_waits)
            stop_us = until_us if next_us is None else min(next_us, until_us)
            skipped_us = max(0, stop_us - store.now_us)
            if is_idle_time:
                store.idle_us = self._attached.store.idle_us + skipped_us
            store.pass_time(skipped_us)
            if stop_us != next_us:  # the clock is at `until_us`, and nothing is due there
                return

    def __repr__(self) -> str:
        return f"Reminders({self._store!r})"


async def _wait_for_due_calls(store: PassesTime, rate_waits: RateWaits) -> int | None:
    """Return the next due time once nothing can start now. Reports a long wait, at doubling intervals."""
    loop = asyncio.get_running_loop()
    started_at, report_after_s = loop.time(), REPORT_AFTER_S
    while (next_us := await store.next_us()) is not None and next_us <= store.now_us:
        if next_us and (end_us := await rate_waits.end_us(loop.time() - started_at)) is not None:
            return end_us
        if loop.time() - started_at >= report_after_s:
            log.warning(
                "pass_time is waiting for work that has not finished",
                waited_s=report_after_s,
                work=await _describe_due_calls(store),
                help="running code and the `timeout` of a step or job use real time. Let a fake raise TimeoutError",
            )
            report_after_s *= 2
        await store.wait(_NO_QUEUE, CALL_POLL_S)
    return next_us


async def _describe_due_calls(store: ReminderStore) -> list[str]:
    """The grains and methods of the first due entries. A run's entry calls `advance` on the id of the run."""
    pages = [await store.page(queue, 0, failed=False) for queue in await store.used(range(store.queues))]
    entries = sorted((entry for page in pages for entry in page.reminders), key=lambda entry: entry.due_us)
    described = []
    for entry in ([entry for entry in entries if entry.due_us <= store.now_us] or entries)[:REPORTED_MAX]:
        plan, _ = entry.read()
        described.append(f"{receiver_of(entry, plan)}: {plan.method if plan.call is None else plan.call.method}")
    return described


def _check_only_member(cluster: CoreCluster) -> None:
    if cluster.is_client:
        found = "is a client"
    elif not cluster.joined.is_reached:
        found = "has not started"
    elif len(cluster.members) > 1:
        found = f"has {len(cluster.members)} members"
    else:
        return
    raise ConfigError(
        f"pass_time: cluster {cluster.name!r} {found}; expected its only running member, because each process has its "
        "own clock. Give each test a unique cluster name, so that it cannot join a development server"
    )


async def _activate_always_running(cluster: CoreCluster) -> None:
    for name, kind in cluster.kinds.items():
        for identity in kind.always:
            try:
                await cluster.get(identity, name)
            except DbgrainsError as error:  # the test may be about other grains
                fields = {"identity": identity, "error": str(error)}
                cluster.system.summary.warning("grain that always runs did not start", fields, kind=name)


def _store_for(cluster: CoreCluster) -> ReminderStore | None:
    """The store in the database of the grains' records, or in memory. None in a client, which needs none."""
    storage = storage_of(cluster.lookup)
    if (database := capability(storage, CreatesReminderStore)) is not None:
        return database.reminder_store()
    if cluster.provider is None:
        return MemoryReminderStore()
    if cluster.is_client:
        return None
    raise ConfigError(
        f"cluster {cluster.name!r}: {type(cluster.lookup).__name__} has no database for reminders; expected "
        "Reminders(RedisReminderStore(url)), or one MemoryReminderStore that all members of this process share"
    )


REMINDERS_EXTENSION: Final[Slot[Reminders]] = Slot(REMINDERS.name, REMINDERS.missing)
"""The object that applications see as `cluster.reminders`."""


def install_reminders(cluster: CoreCluster, extension: Reminders, runtime: JobRuntime | None = None) -> None:
    """Fill the slots. A custom extension that sets `cluster.reminders` serves as its own runtime."""
    runtime = runtime or cast("JobRuntime", extension)
    REMINDERS_EXTENSION.fill(cluster, extension)
    REMINDERS_RUNTIME.fill(cluster, runtime)
    REMINDERS.fill(cluster, runtime)
    internals(cluster).hooks.on_open.append(runtime.open)
