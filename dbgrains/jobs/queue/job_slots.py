"""JobSlots: enforces the `jobs_max` of kinds, on the member that hosts the receiving grains.

A job waits for its slot before it enters the mailbox. Waiting in a turn would block the grain's other calls, and so
deadlock a running job that calls this grain. Of the jobs that a grain runs one at a time, only the first competes for a
slot: the others would hold theirs while they wait in the mailbox. The waiting jobs take turns, as in the scheduler.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from contextlib import asynccontextmanager
from contextvars import Context
from weakref import WeakValueDictionary

from dbgrains.concurrency.tasks import cancel_and_wait, new_task
from dbgrains.core.grains.method import InvalidValue
from dbgrains.errors import Outcome, RequestCancelledError
from dbgrains.jobs.queue.calls import CallId
from dbgrains.jobs.queue.job_entries import status_of
from dbgrains.jobs.queue.rotation import URGENT, Rotation
from dbgrains.jobs.queue.rules import JobOptions, may_still_run
from dbgrains.jobs.queue.store import ReminderStore
from dbgrains.jobs.queue.tickets import sender_of
from dbgrains.model.identity import ClusterIdentity, key_form


class _Slots:
    """A semaphore whose waiters take turns."""

    def __init__(self, count: int) -> None:
        self.free = count
        self._waiters = Rotation[asyncio.Future[None]]()

    @asynccontextmanager
    async def taken(self, path: Sequence[Hashable] = ()) -> AsyncIterator[None]:
        if self.free:
            self.free -= 1
        else:
            self._waiters.add(path, granted := asyncio.get_running_loop().create_future())
            await granted  # only `close` cancels this
        try:
            yield
        finally:
            self._pass_on()

    def _pass_on(self) -> None:
        while self._waiters.size:
            if not (granted := self._waiters.pop()).done():
                granted.set_result(None)
                return
        self.free += 1


class JobSlots:
    def __init__(self, store: ReminderStore) -> None:
        self._store = store
        self._slots: dict[str, _Slots] = {}
        self._grain_locks = WeakValueDictionary[ClusterIdentity, asyncio.Lock]()
        self._jobs: dict[CallId, asyncio.Task[None]] = {}
        """The jobs that have or wait for a slot. The schedulers limit their number."""
        self._with_slot: set[CallId] = set()

    async def run(
        self,
        job: CallId,
        grain: ClusterIdentity,
        call: Callable[[], Awaitable[object]],
        *,
        jobs_max: int,
        is_exclusive: bool,
        options: JobOptions | None,
    ) -> None:
        """Await `call` in a slot. A second request for the same job, from a queue that has moved, joins the first."""
        if (task := self._jobs.get(job)) is None:
            slots = self._slots.setdefault(grain.kind, _Slots(jobs_max))
            lock = self._grain_locks.setdefault(grain, asyncio.Lock()) if is_exclusive else asyncio.Lock()
            options = options or JobOptions()
            sender = sender_of(job.grain, key_form(grain.kind, grain.identity))
            path = URGENT if options.urgent else None, options.group, sender
            task = new_task(self._run(lock, slots, path, job, call), name="dbgrains job slot", context=Context())
            # Retrieve the exception, so that asyncio does not log it if no queue is waiting any more.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
            self._jobs[job] = task
        await asyncio.wait((task,))  # the slot stays taken if the queue stops waiting, because the turn continues
        if task.cancelled():
            raise RequestCancelledError(f"job {job}: its member is stopping", outcome=Outcome.MAY_HAVE_RUN)
        task.result()

    async def run_here(self, job: CallId, kind: str, attempt: Callable[[], Awaitable[object]], jobs_max: int) -> object:
        """Run a job in its turn. It may have followed its grain from a member that leaves, and so have no slot here.

        Waiting for one in the turn could deadlock, so without a free slot the job goes back to its queue.
        """
        if job in self._with_slot:
            return await attempt()
        slots = self._slots.setdefault(kind, _Slots(jobs_max))
        if not slots.free:
            text = f"job {job} has followed its grain to a member that runs jobs_max jobs"
            raise InvalidValue(RequestCancelledError(text, outcome=Outcome.NOT_STARTED))
        async with slots.taken():
            return await attempt()

    async def _run(
        self,
        grain_lock: asyncio.Lock,
        slots: _Slots,
        path: Sequence[Hashable],
        job: CallId,
        call: Callable[[], Awaitable[object]],
    ) -> None:
        """Call the job in one of `slots`, and keep that slot until the job has ended.

        A long job outlasts the timeout of its request, which is then sent again. It has the same idempotency key, so it
        waits for the running method instead of starting it twice. The job may be cancelled during any wait.
        """
        try:
            has_waited = grain_lock.locked() or not slots.free
            async with grain_lock, slots.taken(path):
                self._with_slot.add(job)
                while True:
                    if has_waited and await status_of(self._store, job) != "pending":
                        raise RequestCancelledError(f"job {job} is no longer pending")
                    try:
                        await call()
                    except Exception as error:
                        if not may_still_run(error):
                            raise
                        has_waited = True
                    else:
                        return
        finally:
            del self._jobs[job]
            self._with_slot.discard(job)

    async def close(self) -> None:
        await cancel_and_wait(*self._jobs.values())
        self._jobs.clear()
        self._slots.clear()
