"""ReminderRuntime: the internal side of the `Reminders` extension, which grains, queues and outboxes use."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from contextvars import Context
from typing import Any, Final

from dbgrains.actor.process import Headers
from dbgrains.actor.propagation import headers_for_later
from dbgrains.actor.scheduler.budget import Slices
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.activation.turns.calling_transaction import check_may_change
from dbgrains.core.activation.turns.open_transaction import check_direct_effect, count_direct_effect
from dbgrains.core.activation.turns.turn import CURRENT_TURN
from dbgrains.core.cluster.service import TypedService, ask_in_turn
from dbgrains.errors import (
    ClusterNotRunningError,
    ConfigError,
    NoMemberForKindError,
    NotHereError,
    Outcome,
    OverloadedError,
    RequestCancelledError,
    StorageUnavailableError,
    UnreachableError,
)
from dbgrains.interfaces.capabilities import as_given, completed
from dbgrains.jobs.queue.calls import CallId, id_of, running_job
from dbgrains.jobs.queue.capacity import OutboxCapacity
from dbgrains.jobs.queue.failed_keys import free_key, must_give_way
from dbgrains.jobs.queue.group_permits import GroupPermits
from dbgrains.jobs.queue.handover import Handover
from dbgrains.jobs.queue.job_entries import (
    cancel_job,
    dropped_call_fields,
    new_job,
    parse_job_id,
    status_of,
    store_successor,
)
from dbgrains.jobs.queue.job_slots import JobSlots
from dbgrains.jobs.queue.key_entries import KeyEntries
from dbgrains.jobs.queue.messages import (
    QUEUE_KIND,
    REMINDERS_ID,
    CallStored,
    CancelJob,
    GetJobStatus,
    JobFound,
    ReminderGivenUp,
    StoreCall,
)
from dbgrains.jobs.queue.pacer import Pacer
from dbgrains.jobs.queue.routing import Routing
from dbgrains.jobs.queue.rules import JobStatus, Progress, Successor
from dbgrains.jobs.queue.stepped_jobs import is_stopped
from dbgrains.jobs.queue.store import FullReminderStore, StagesJobs, StoredReminder, latest_us
from dbgrains.jobs.queue.waker import QueueWaker
from dbgrains.jobs.reminders.grain_reminders import GrainReminders
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import ulid
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.grains.context import ActivationContext
lazy from dbgrains.jobs.queue.rules import StoredCall
lazy from dbgrains.jobs.queue.slot import WorkflowLoad
lazy from dbgrains.jobs.queue.store import ReminderStore

REQUESTS_MAX: Final = 128
"""Concurrent requests of one process to store, read or cancel a job, unless the store has a `requests_max`."""

MEMBER_POLL_S: Final = 0.1
"""Interval at which a client retries a request while no member is available."""

_MEMBER_UNAVAILABLE: Final = (
    NoMemberForKindError, UnreachableError, NotHereError, RequestCancelledError, ClusterNotRunningError,
)  # fmt: skip

log = get_logger(__name__)


class ReminderRuntime:
    """The reminders and jobs of one cluster. A member uses the store, and a client sends its requests to a member.

    The order is `open`, `start`, `stop`, `close`. The store is open for longer than queues are activated, because
    grains use it as soon as the member joins, and until they are deactivated.
    """

    def __init__(
        self, cluster: CoreCluster, store: ReminderStore | None, *, call_timeout_s: float, calls_max: int
    ) -> None:
        """Only a client may have no `store`."""
        self.cluster = cluster
        self._store = store = None if store is None else completed(store, FullReminderStore)
        self.call_timeout_s = call_timeout_s
        self.workflows: dict[str, WorkflowLoad] = {}
        """The workflows that this member hosts."""
        self.slices = Slices(cluster.system.time_budget)
        """The event-loop time budget in which this member's queues start their calls."""
        self._service: TypedService | None = None
        self._requests = asyncio.Semaphore((None if store is None else store.requests_max) or REQUESTS_MAX)
        self._is_open = False
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop of the cluster, between `start` and `stop`."""
        self._tasks = TaskSet(log, "failed to activate reminder queue")
        self._last_number = 0
        if store is not None:
            self.capacity = OutboxCapacity(cluster.system, store)
            self.job_slots = JobSlots(store)
            self.permits = GroupPermits(self)
            self.waker = QueueWaker(cluster, store, self._tasks)
            self.handover = Handover(cluster, self.waker.wake_queue)
            self.routing = Routing(cluster, calls_max, self.workflows)
            self.pacer = Pacer(cluster, store, call_timeout_s)

    @property
    def store(self) -> FullReminderStore:
        if self._store is None:
            raise ConfigError(f"cluster {self.cluster.name!r}: a client has no reminder store; call a grain")
        return self._store

    def of(self, context: ActivationContext) -> GrainReminders:
        """The reminders of the grain with this context."""
        return GrainReminders(context, self.store, self.waker.wake_if_inactive)

    # --- the outbox ---------------------------------------------------------------------------------------

    def new_progress(self) -> Progress:
        """The progress of a new job, with the trace context of the running code."""
        propagation = self.cluster.system.propagation
        return Progress(headers={} if propagation is None else headers_for_later(propagation.carried()))

    async def due_after(self, grain: str, delay_us: int) -> int:
        """The due time of a job of `grain`, for a write in which the store cannot add the delay."""
        return await latest_us(self.store, grain) + delay_us if delay_us else self.store.now_us

    async def store_call(
        self, call: StoredCall, due_us: int | None, delay_us: int, *, sender: str = "", headers: Headers | None = None
    ) -> CallId:
        """Store a job with the grain `sender`, or else with its receiver. A client delegates this to a member."""
        check_direct_effect("store a job outside its commit")
        if (turn := CURRENT_TURN.get()) is not None:
            check_may_change(turn.cell)
            turn.has_outside_change = True
        count_direct_effect()
        progress = self.new_progress() if headers is None else Progress(headers=dict(headers))
        async with self._request():
            if self.cluster.is_client:
                reply: CallStored = await self._ask_member(StoreCall(call, due_us, delay_us, progress.headers))
                return parse_job_id(reply.job)
            grain = sender or call.grain
            await self.capacity.check(grain, call.grain)
            try:
                if call.options is not None and call.options.key:
                    job = await self._store_keyed(sender, call, progress, due_us, delay_us)
                else:
                    job, plan = new_job(grain, call, self.new_number())
                    entry = grain, job.name, plan.as_text(), progress.as_text()
                    await self.store.set(*entry, due_us=due_us, delay_us=delay_us, keep=False)
            except StorageUnavailableError as error:
                error.mark_as_write()
                raise
        if due_us is None and not delay_us:
            self.waker.wake_now(grain)
        else:
            self.waker.wake_in_time(grain, self.store.now_us + delay_us if due_us is None else due_us)
        return job

    async def _store_keyed(
        self, sender: str, call: StoredCall, progress: Progress, due_us: int | None, delay_us: int
    ) -> CallId:
        """Store a job with a key, or return the id of the job of which it is a duplicate."""
        grain, names, running = sender or call.grain, KeyEntries.of(sender, call), running_job()
        assert names is not None
        number = self.new_number()
        name = names.shared if await self.store.get(grain, names.own) is None else names.own
        while True:
            _, plan = new_job(grain, call, number, name)
            # If the entry exists, `add` keeps it and returns it.
            stored = await self.store.add(
                grain, name, plan.as_text(), progress.as_text(), due_us=due_us, delay_us=delay_us
            )
            stored_plan, stored_progress = stored.read()
            if (chosen := names.choose(grain, call, {name: stored_plan}, running)) != name:
                name = chosen
            elif must_give_way(stored):
                await free_key(self.store, stored)
            else:
                break
        if is_stopped(stored_plan, stored_progress):
            self.warn_of_dropped_call(call, stored)
        job = id_of(grain, name, stored_plan.call)
        if job != running:
            return job.original
        # A job that schedules its own key, as a poller does, wants another run. That *successor* is stored inside the
        # running job's entry, and takes it over when the job succeeds.
        due_us = await self.due_after(grain, delay_us) if due_us is None else due_us
        return await store_successor(self.store, job, Successor(plan, progress, due_us))

    def run_in_background(self, work: Callable[[], Coroutine[Any, Any, None]], name: str) -> None:
        """Start a task that ends with the cluster. Does nothing if that is already stopping."""
        if self._loop is not None:
            self._tasks.spawn(work(), name)

    def warn_of_dropped_call(self, call: StoredCall, failed: StoredReminder) -> None:
        """Report that `call` will not run, because the job `failed` has its key."""
        self.cluster.system.summary.warning(
            "a job was not stored, because a job with steps has its key",
            dropped_call_fields(failed),
            method=call.method,
        )

    def statement_for(self, call: StoredCall) -> str:
        """The SQL that stores a job with its receiver. Any thread may call this, even if the cluster is not running."""
        store = as_given(self._store)
        if not isinstance(store, StagesJobs):
            raise ConfigError(
                f"outbox.sql: cluster {self.cluster.name!r} does not store its jobs in PostgreSQL. Pass postgres= with "
                "the application's database, in clients and tests too, or use outbox.call after the commit"
            )
        if (loop := self._loop) is not None:
            loop.call_soon_threadsafe(self._expect_job, call.grain, context=Context())
        _, plan = new_job(call.grain, call, number="")  # the database numbers the job
        return store.staging_statement(call.grain, plan.as_text(), self.new_progress().as_text())

    def _expect_job(self, grain: str) -> None:
        """An active queue polls the store, so it notices the commit sooner than the `QueueWaker` would."""
        if self._loop is not None:
            self.waker.wake_if_inactive(grain)

    async def job_status(self, job: CallId) -> JobStatus | None:
        async with self._request():
            if not self.cluster.is_client:
                return await status_of(self.store, job)
            reply: JobFound = await self._ask_member(GetJobStatus(str(job)))
            return reply.status

    async def cancel_job(self, job: CallId) -> bool:
        check_direct_effect("cancel a job outside its commit")
        async with self._request():
            if not self.cluster.is_client:
                return await cancel_job(self.store, job)
            reply: ReminderGivenUp = await self._ask_member(CancelJob(str(job)))
            return reply.found

    @asynccontextmanager
    async def _request(self) -> AsyncIterator[None]:
        """Apply backpressure: a burst of requests waits here, in order, instead of overflowing the store's client."""
        self._check_running()
        self.cluster.system.check_loop()
        if self._requests.locked():
            try:
                async with asyncio.timeout(self.call_timeout_s):
                    await self._requests.acquire()
            except TimeoutError:
                raise OverloadedError(
                    f"outbox: this request waited {self.call_timeout_s:g} s behind others, and was not sent"
                ) from None
        else:
            await self._requests.acquire()  # this cannot block, so the usual case saves the cost of a timer
        try:
            self._check_running()
            yield
        finally:
            self._requests.release()

    def _check_running(self) -> None:
        cluster = self.cluster
        if cluster.stopped.is_reached or not (self._is_open or cluster.is_client):
            raise ClusterNotRunningError(f"outbox: cluster {cluster.name!r} is not running; no call was stored")

    async def _ask_member(self, request: StoreCall | GetJobStatus | CancelJob) -> Any:
        """Send a client's request. Like a call, it waits up to `request_timeout_s` for a member to be available."""
        now = self.cluster.system.now
        deadline = now() + self.cluster.config.request_timeout_s
        while True:
            try:
                return await self._ask_current_members(request)
            except _MEMBER_UNAVAILABLE as error:
                if error.outcome is not Outcome.NOT_STARTED or now() >= deadline:
                    raise
            await asyncio.sleep(MEMBER_POLL_S)
            self._check_running()

    async def _ask_current_members(self, request: StoreCall | GetJobStatus | CancelJob) -> object:
        cluster = self.cluster
        error = ConfigError(
            f"cluster {cluster.name!r}: no member has an outbox. Start the members with "
            "Cluster(extensions=[Reminders()])"
        )
        if not cluster.members:
            raise NoMemberForKindError(f"outbox: cluster {cluster.name!r} has no member now; the call was not stored")
        members = cluster.member_list.select(QUEUE_KIND)
        hosts = cluster.system.random.sample(members, len(members))
        return await ask_in_turn(cluster.system, hosts, REMINDERS_ID, request, self.call_timeout_s, if_no_host=error)

    def new_number(self) -> str:
        """A unique, increasing name for a job. Jobs with the same due time start in the order of their names."""
        now_ms = self.store.now_us // 1000
        # A ULID has its milliseconds above 80 random bits. The highest of these starts as 0, so that counting up
        # within one millisecond does not overflow into the time.
        if now_ms <= self._last_number >> 80:
            self._last_number += 1
        else:
            self._last_number = now_ms << 80 | self.cluster.system.random.getrandbits(79)
        return ulid(self._last_number >> 80, self._last_number)

    # --- lifecycle ------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Open the store. The cluster calls this each time before it joins."""
        if self.cluster.is_client:
            store = as_given(self._store)
            if isinstance(store, StagesJobs):
                await store.locate_staging_table()
        elif not self._is_open:
            await self.store.start(self.cluster.name)
            self._is_open = True

    def start(self, service: TypedService) -> None:
        """`service` responds to other processes until `close`."""
        self._loop = asyncio.get_running_loop()
        if not self.cluster.is_client:
            self._service = service
            self.cluster.system.registry.add(REMINDERS_ID, service)
            self.waker.start()
            if isinstance(store := as_given(self.store), StagesJobs):
                self._tasks.spawn(store.move_staged_forever(self.waker.wake_now), "dbgrains staged jobs")

    async def stop(self) -> None:
        self._loop = None
        await self._tasks.close()
        if self._store is not None:
            await self.waker.stop()

    async def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self.slices.close()
            await self.permits.close()
            await self.pacer.close()
            await self.job_slots.close()
            if self._service is not None:
                self.cluster.system.registry.remove(REMINDERS_ID)
                await self._service.close()
            await self.store.stop()
