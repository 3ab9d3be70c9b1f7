"""QueueWaker: keeps the grains of the reminder queues active, and spreads them over the members.

A *wake* is the message `TendQueue`. Each wake activates its queue, if necessary. A member sends it on two occasions:

* Periodically, to the queues that have entries and that the identity lookup would place on it. A queue on another
  member then moves here.
* After it has stored an entry, so that the queue does not wait for its next poll. A lost wake only delays the job.
"""

import asyncio
from contextvars import Context
from functools import partial
from typing import Final

from dbgrains.concurrency.tasks import TaskSet, cancel_and_wait, new_task
from dbgrains.core.cluster.internals import internals
from dbgrains.errors import ClusterNotRunningError, DbgrainsError
from dbgrains.errors.failure_text import failure_fields
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.jobs.queue.messages import (
    QUEUE_KIND,
    WAKE_TO_READ,
    QueueTended,
    TendQueue,
)
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import ClusterIdentity, shard_of
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.jobs.queue.store import ReminderStore

WAKE_INTERVAL_S: Final = 5.0
"""Interval at which a member wakes its own queues. It also does when the membership changes."""

SETTLED_S: Final = 1.0
"""Members that start together wait until none has joined for this long. Otherwise the first would get all queues."""

SETTLED_MAX_S: Final = 5.0

MOVE_MAX_S: Final = 10.0
"""Timeout for the deactivation of a queue that moves to another member."""

MOVE_POLL_S: Final = 0.1

ACTIVE_S: Final = 30.0
"""A queue stays active for at least this long after a request, even if it is empty."""

SOON_US: Final = 250_000
"""An entry that is due within this time could be late if its queue waited for the next poll."""

PAUSE_PER_ENTRY_S: Final = 0.000_25
"""The pause after a round of wakes, for each entry that it has covered."""

PAUSE_MAX_S: Final = 0.03
"""Above 4,000 jobs per second, each pause would be longer than the last. A member is then saturated, and each read and
write of a queue costs as much as five jobs.
"""

log = get_logger(__name__)


class QueueWaker:
    """Wakes queues for one member: its own periodically, and any queue in which it has just stored an entry."""

    def __init__(self, cluster: CoreCluster, store: ReminderStore, tasks: TaskSet) -> None:
        self._cluster, self._store, self._tasks = cluster, store, tasks
        self._periodic_task: asyncio.Task[None] | None = None
        self._active_until: dict[int, float] = {}
        """For recently woken queues, the time until which they stay active."""
        self._new_entries: dict[int, int] = {}
        """By queue, the number of entries that were stored since its last wake."""
        self._unanswered: set[int] = set()
        """The queues with a wake in flight. They get no second one, because their member may be unreachable."""
        self._is_waking = False

    def start(self) -> None:
        self._periodic_task = new_task(self._wake_periodically(), name="dbgrains reminders")

    async def stop(self) -> None:
        await cancel_and_wait(self._periodic_task)

    async def _wake_periodically(self) -> None:
        cluster = self._cluster
        if cluster.provider is not None:
            # Wait until members have stopped joining. Otherwise the first to start would get all queues.
            await cluster.member_list.settled(SETTLED_S, SETTLED_MAX_S)
        while True:
            change = cluster.member_list.on_next_change()  # before the round, so that no change during it is missed
            try:
                await self._wake_own_queues()
            except DbgrainsError as error:
                log.debug("failed to activate reminder queues", error=str(error))
            except Exception as error:  # noqa: BLE001 - retried in the next round
                log.error("failed to activate reminder queues", **failure_fields(error))
            await asyncio.wait((change,), timeout=WAKE_INTERVAL_S)
            change.cancel()

    async def _wake_own_queues(self) -> None:
        """Wake the queues that belong on this member."""
        cluster = self._cluster
        own = []
        for queue in range(self._store.queues):
            preferred = await cluster.lookup.locate(ClusterIdentity(QUEUE_KIND, str(queue)), frozenset())
            if preferred is not None and preferred.id == cluster.member_id:
                own.append(queue)
        if not own:
            await self._store.used([0])  # only to synchronize this member with the store's clock
            return
        used = await self._store.used(own)
        results = await asyncio.gather(
            *(self._wake_here(queue) for queue in own if queue in used), return_exceptions=True
        )
        for error in results:
            if isinstance(error, BaseException):
                raise error

    async def _wake_here(self, queue: int) -> None:
        cluster = self._cluster
        message = TendQueue(cluster.member_id)
        reply: QueueTended = await cluster.request(str(queue), QUEUE_KIND, message)
        if not reply.moves:
            return
        # A call that arrives before the deactivation is complete would reactivate it on the old member.
        identity, until = ClusterIdentity(QUEUE_KIND, str(queue)), cluster.system.now() + MOVE_MAX_S
        while await cluster.lookup.find(identity) is not None and cluster.system.now() < until:
            await asyncio.sleep(MOVE_POLL_S)
        internals(cluster).forget_location(str(queue), QUEUE_KIND)
        await cluster.request(str(queue), QUEUE_KIND, message)

    # --- after an entry was stored ------------------------------------------------------------------------

    def wake_in_time(self, grain: str, due_us: int) -> None:
        """Wake the queue of an entry that is due soon. A later entry only needs an active queue, which polls."""
        if due_us <= self._store.now_us + SOON_US:
            self.wake_now(grain)
        else:
            self.wake_if_inactive(grain)

    def wake_if_inactive(self, grain: str) -> None:
        """Wake the queue of a grain that has just stored an entry, unless it is active. An empty queue may not be."""
        if self._cluster.system.now() >= self._active_until.get(shard_of(grain, self._store.queues), 0.0):
            self.wake_now(grain)

    def wake_now(self, grain: str) -> None:
        """Wake the queue of a grain, so that it reads its new entries without waiting for its next poll."""
        self.wake_queue(shard_of(grain, self._store.queues))

    def wake_queue(self, queue: int) -> None:
        self._new_entries[queue] = self._new_entries.get(queue, 0) + 1
        self._start_waking()

    def _start_waking(self) -> None:
        is_leaving = self._periodic_task is not None and self._periodic_task.done()  # the others will find the entries
        if not self._is_waking and not is_leaving:
            self._is_waking = True
            # In an empty context, because the task serves other turns than the one that starts it.
            Context().run(self._tasks.spawn, self._wake_in_rounds(), "dbgrains reminders wake")

    async def _wake_in_rounds(self) -> None:
        """Send one wake to each queue with new entries, and pause in proportion to their number.

        A lone job gets its wake immediately. As the rate of jobs rises, more of them arrive during each pause, which
        lengthens the next one. So a busy queue still reads its entries in batches.
        """
        try:
            while queues := sorted(self._new_entries.keys() - self._unanswered):
                entries = sum(self._new_entries.pop(queue) for queue in queues)
                for queue in queues:
                    self._send_wake(queue)
                await asyncio.sleep(min(entries * PAUSE_PER_ENTRY_S, PAUSE_MAX_S))
        except ClusterNotRunningError:
            self._active_until.clear()  # the members find the entries within WAKE_INTERVAL_S
        finally:
            self._is_waking = False

    def _send_wake(self, queue: int) -> None:
        cluster = internals(self._cluster)
        if isinstance(self._store, MemoryReminderStore) and queue not in self._active_until:
            cluster.warn_if_state_outlives("reminders and jobs")
        self._active_until[queue] = self._cluster.system.now() + ACTIVE_S
        request = cluster.begin_request(str(queue), QUEUE_KIND, WAKE_TO_READ, None, None)
        self._unanswered.add(queue)
        request.asyncio_future.add_done_callback(partial(self._on_wake_answered, queue))

    def _on_wake_answered(self, queue: int, reply: asyncio.Future[object]) -> None:
        self._unanswered.discard(queue)
        if not reply.cancelled() and (error := reply.exception()) is not None:  # the periodic wake retries
            self._active_until[queue] = 0.0
            log.debug("failed to activate reminder queue", queue=queue, error=str(error))
        if queue in self._new_entries:
            self._start_waking()
