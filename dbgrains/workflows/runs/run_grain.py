"""RunGrain: the requests that one run serves. Each workflow is a kind, such as `order.fulfil`.

Members of different releases call these methods, and stored jobs name `start`, `advance`, `unwatch`, `grant` and
`child_ended`.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import lru_cache, partial
from typing import Final, cast

from msgspec.structs import replace

from dbgrains.core.activation.idempotency.queries import cache_no_reply
from dbgrains.core.activation.turns.job_attempt import SUSPENDED
from dbgrains.core.cluster.extensions import core_cluster
from dbgrains.core.grains.grain import idempotent, internal, reentrant
from dbgrains.core.grains.method import InvalidValue
from dbgrains.errors import DbgrainsError, GrainError, IdentityRefusedError, NonRetryableError, OverloadedError
from dbgrains.jobs.queue.calls import calling_outbox
from dbgrains.jobs.queue.store import separate_databases_error
from dbgrains.model.headers import CHAIN_HEADER
from dbgrains.workflows.cluster_limit.grain import LimitGrain
from dbgrains.workflows.names import RunName
from dbgrains.workflows.records import SIGNALS_UNTIL, ChildEnded, Entry, Record, Signal, StartRequest, Ticket, Watcher
from dbgrains.workflows.runs.driver import Driver
from dbgrains.workflows.runs.host import WorkflowHost
from dbgrains.workflows.runs.propagation import headers_for_run
from dbgrains.workflows.runs.resent_start import check_cannot_have_expired
from dbgrains.workflows.runs.retention import Retention
from dbgrains.workflows.runs.store import Change, StoredRun
lazy from dbgrains.api.grain import GrainCell

WATCHERS_MAX: Final = 1000
"""The runs that one write notifies of an ending. Further ones back off and ask again."""

POLL_S: Final = 2.0
"""The longest wait of one `result` request. A deactivation waits for it."""

CONFIRM_S: Final = 0.25
"""How long the reply to an awaited start waits for the result. Until that reply, an outage can fail the caller."""

PARENT_TIMEOUT_S: Final = 2.0
"""The timeout for a parent's status. It is short, because a start under the child's key waits for it."""

HOLDERS_TIMEOUT_S: Final = 1.0

_IN_PROGRESS: Final = ("running", "waiting", "paused")


def _request[F: Callable[..., object]](method: F) -> F:
    return internal(idempotent(reentrant(method)))


class RunGrain(StoredRun):
    """The grain of one workflow run. Its `Driver` executes the run, and a stored job calls `advance` to wake it. After
    the run has expired, the grain may still *retain* its result for parent runs that have not ended.
    """

    _can_skip_stopping = True
    """A shutdown that cuts off `on_stopping` loses no work: the run resumes from its journal."""

    def __init__(self, host: WorkflowHost) -> None:
        self._host = host
        self._is_awaited_by_starter = False

    async def on_started(self) -> None:
        self._cell = cast("GrainCell", self.context)
        self._driver = Driver(self._cell, self._host, self._store)
        self._retention = Retention(self._store, partial(_status_of, self._cell))

    async def on_stopping(self) -> None:
        if hasattr(self, "_driver") and not self._driver.is_finished:  # the activation may have failed
            await self._driver.drain()
            if self._store.record.state == "running":
                with suppress(DbgrainsError, InvalidValue):  # the job is due soon anyway
                    await self._driver.hand_over()

    async def on_stopped(self) -> None:
        """Leave no reference cycle. Full collections are rare, so a backlog would pile up hundreds of megabytes."""
        if hasattr(self, "_driver"):
            self._driver.stop()

    # --- for callers ----------------------------------------------------------------------------------------

    @_request
    async def start(self, request: StartRequest) -> str:
        """Start the run unless it exists, and return its id. A second start with the same arguments joins that run."""
        if not self._store.session.keeps(jobs := self._store.reminders.store):
            raise separate_databases_error(f"{self._cell.cluster_identity}: a workflow", jobs)
        async with self._deduplicating() as record:
            if not record.exists:
                # This may be the retry of a start whose run has already ended and expired. It must not run twice.
                keep_s, now = self._host.shortest_keep_s, self._cell.system.now()
                check_cannot_have_expired(self._store.name.id, keep_s, now, is_child=bool(request.parent))
                await self._driver.start(await self._admit(request), request.arguments)
            elif not request.has_arguments_of(record):
                text = f"run {self._store.name.id} was started with other arguments. Use another key"
                is_job = calling_outbox(self._cell) is not None
                # A job would otherwise be retried, although it can never succeed.
                raise NonRetryableError(text) if is_job else GrainError(text, code="run_key_reused")
            elif request.watcher is not None:  # another run awaits the result
                await self._add_watcher(request.watcher)
            elif request.parent and request.parent not in (self._store.name.id, *record.readers):
                # A further parent may ask for the result at any time, even after this run has expired.
                await self._retention.add_parent(request.parent)
        return self._store.name.id

    @_request
    async def start_and_wait(self, request: StartRequest) -> Record:
        """`start` and `result` in one request."""
        is_new = not self._store.record.exists
        await self.start(request)
        self._is_awaited_by_starter |= is_new
        # Reply while the lease is valid, even in an outage. The caller takes a FencedError for a failed start.
        lease_s = self._cell.fence_deadline - self._cell.system.clock.boottime()
        return await self._wait_for_ending(min(CONFIRM_S, lease_s / 2))

    @_request
    async def signal(self, signal: Signal, key: str) -> None:
        async with self._deduplicating():
            record = self._existing()
            run_id = self._store.name.id
            key = f"signal {signal.name}\n{key}"
            # Duplicates come first: the retry of a stored signal must succeed, even if that signal has ended the run.
            if await self._store.has_input(key):
                return
            if record.ending is not None:
                raise GrainError(f"run {run_id} has ended, so the signal was not stored", code="run_ended")
            if record.fullness >= SIGNALS_UNTIL:
                raise GrainError(f"the journal of run {run_id} is full, so the signal was not stored", code="run_full")
            await self._driver.add(signal, key)

    @_request
    async def cancel(self) -> bool:
        async with self._driver.locked():
            if self._existing().ending is not None:
                return False
            await self._driver.cancel()
            return True

    @_request
    async def terminate(self) -> bool:
        async with self._driver.locked():
            if self._existing().ending is not None:
                return False
            await self._driver.terminate()
            return True

    @_request
    async def retry(self) -> bool:
        async with self._driver.locked():
            if self._existing().state not in ("blocked", "paused"):
                has_restored = await self._driver.restore_signals()
                return await self._driver.end_backoffs() or has_restored
            await self._driver.retry()
            return True

    @_request
    async def retry_failed(self) -> bool:
        async with self._driver.locked():
            if self._existing().state != "failed":
                return False
            await self._driver.retry_failed()
            return True

    @_request
    async def retry_refusal(self) -> str:
        """The error that `retry_failed` would raise, or "". It changes nothing."""
        async with self._driver.locked():
            return await self._driver.retry_refusal() if self._existing().state == "failed" else ""

    @_request
    async def delete(self) -> bool:
        """Delete an ended run with its result, even if a parent may still ask for it. False if there is no run."""
        async with self._driver.locked() as record:
            if not record.exists:
                has_retained_results = record.timer_us is not None  # the timer checks whether they are still needed
                if has_retained_results:
                    await self._store.delete()
                    self._driver.stop()
                return False
            if record.ending is None:
                text = f"run {self._store.name.id} is {record.state}. Cancel or terminate it before you delete it"
                raise GrainError(text, code="run_not_ended")
            await self._delete(retains_result=False)
            return True

    @_request
    async def result(self) -> Record:
        """The record, once the run has ended or is blocked, or after `POLL_S`."""
        await self.resume_if_fixed()
        is_from_grain = CHAIN_HEADER in self.context.headers
        record = await self._wait_for_ending(POLL_S)
        self._host.member.has_waiting_grain |= is_from_grain and record.state in _IN_PROGRESS
        return record

    @_request
    async def status(self) -> Record:
        """The record, without the result."""
        self._driver.check_not_expiring()
        record = self._existing()
        ending = record.ending and replace(record.ending, payload=b"")
        shown = replace(record, headers={}, other_parents=(), ending=ending, delay=self._driver.delay)
        ticket = next((ticket for ticket in record.tickets if not ticket.is_granted), None)
        return shown if ticket is None else replace(shown, limit_holders=await self._holders_of(ticket.limit))

    @_request
    async def history(self, first: int) -> list[Entry]:
        """Like `history_with_values`, but without the application's data."""
        return [replace(entry, input=replace(entry.input, payload=b"")) for entry in await self._store.batch(first)]

    @_request
    async def history_with_values(self, first: int) -> list[Entry]:
        """The next entries from number `first` on."""
        return await self._store.batch(first)

    # --- for other runs, the queue and the member -----------------------------------------------------------

    @_request
    async def watch(self, watcher: Watcher) -> None:
        async with self._deduplicating():
            if (ending := await self._retention.ending_for(watcher.run_id)) is not None:
                await self._store.notify(watcher, ending)
            else:
                await self._add_watcher(watcher)

    @_request
    async def unwatch(self, watcher: Watcher) -> None:
        async with self._deduplicating() as record:
            if watcher in record.watchers:
                others = tuple(other for other in record.watchers if other != watcher)
                await self._store.write(Change(replace(record, watchers=others)))

    @_request
    async def child_ended(self, ended: ChildEnded) -> None:
        async with self._deduplicating() as record:
            key = f"child {ended.token}"
            if record.exists and record.ending is None and not await self._store.has_input(key):
                await self._driver.add(ended, key)

    @_request
    async def grant(self, ticket: Ticket) -> None:
        """Let the run enter a block of `workflow.limit`. The ticket is the run's request in the queue of that limit.

        The limit's grain sends this call as a job, which may arrive late or twice. So the run may have stopped waiting.
        """
        if not await self._fits_rate(ticket):
            return
        async with self._deduplicating():
            current = await self._driver.grant(ticket)
            record = self._store.record  # the record of an ended run may have leftover tickets
            is_in_block = record.ending is None and any(held.id == ticket.id for held in record.tickets)
        if is_in_block and ticket.per_second:
            await self.resume_if_interrupted()  # the block's first step must start before the rate counts it as past
        await self._report_to_limit(ticket, current, is_in_block=is_in_block)

    @_request
    async def resume_if_fixed(self) -> None:
        async with self._driver.locked():
            if self._driver.is_blocked_by_other_deployment:
                await self._driver.resume()
            else:
                await self._driver.restore_signals()

    @_request
    async def resume_if_interrupted(self) -> None:
        async with self._driver.locked() as record:
            if record.state == "running" and not self._driver.has_attempts:
                await self._driver.resume()

    @_request
    async def advance(self) -> None:
        """The run's job: resume the run at a timer or after a crash, or delete it at its expiry.

        The run rewrites and deletes this job itself. So the call always raises SUSPENDED, because the queue would
        delete a job that has returned.

        The call can come before the run is due. Usually the queue had read the job just before the run rescheduled it,
        and the stored job is right. Otherwise the stored job has a wrong due time, and must be rewritten.
        """
        store = self._store
        async with self._driver.locked() as record:
            is_due = record.due_us is not None and record.due_us <= store.now_us
            has_expired = record.ending is not None and is_due
            if has_expired or not record.exists:
                await self._delete(retains_result=True)
            elif is_due and not self._driver.has_attempts:  # no step is in progress
                await self._driver.resume()
            elif not is_due and not store.has_written_job:
                # This activation has not rescheduled the job since the last call, so that cannot explain an early one.
                await store.write(Change(record, rewrites_job=True))
            store.has_written_job = False  # one rescheduling explains only one early call
        await self._driver.hold_job()  # while steps run, so that the queue's limit on jobs in flight applies to runs
        self._host.evict_if_crowded(self._cell)
        raise GrainError("the run is suspended", code=SUSPENDED)

    @asynccontextmanager
    async def _deduplicating(self) -> AsyncIterator[Record]:
        """Lock the run for a request that writes unless it is a duplicate. A failover may have undone the original."""
        session = self._store.session
        cache_no_reply(self._cell)
        async with self._driver.locked() as record:
            version = session.version
            yield record
            if record.exists and session.version == version:
                await self._store.check_stored()

    async def _holders_of(self, limit: str) -> tuple[str, ...]:
        """Empty if the limit does not respond quickly, because a status must not depend on it."""
        cluster = core_cluster(self._cell.system)
        try:
            run_ids = await self._cell.cluster.grain(LimitGrain, limit, timeout=HOLDERS_TIMEOUT_S).oldest_holders()
        except DbgrainsError:
            return ()
        # A caller that a policy limits to this workflow must not learn the identities of other grains.
        names = map(RunName.parse, run_ids)
        return tuple(
            name.id if cluster.config.access is None or name.kind == self._cell.kind else name.kind for name in names
        )

    async def _fits_rate(self, ticket: Ticket) -> bool:
        """While no member hosted this run, the limit may have given its share of the rate to other runs."""
        if not ticket.per_second or ticket.since_us > self._host.started_us or ticket not in self._store.record.tickets:
            return True
        timeout_s = self._store.reminders.call_timeout_s
        return await self._cell.cluster.grain(LimitGrain, ticket.limit, timeout=timeout_s).may_enter(ticket)

    async def _report_to_limit(self, ticket: Ticket, current: Ticket, *, is_in_block: bool) -> None:
        """Respond to the grant of `ticket`. `current` has the `concurrency` and `per_second` of today's code."""
        timeout_s = self._store.reminders.call_timeout_s  # the call may queue behind a backlog of requests
        limit = self._cell.cluster.grain(LimitGrain, ticket.limit, timeout=timeout_s)
        if current != ticket:
            await limit.adopt_numbers(current)
        occupies_slot = is_in_block and ticket.concurrency
        if not occupies_slot:  # the run has no use for the grant, or the limit is only a rate
            await limit.release(ticket)
        elif ticket.per_second:  # it keeps its slot until the block ends, but the rate counts its entry from now
            await limit.confirm(ticket)

    async def _wait_for_ending(self, timeout_s: float) -> Record:
        self._existing()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._driver.wait_while(*_IN_PROGRESS)
        record = self._existing()
        if self._is_awaited_by_starter and record.ending is not None:
            self._cell.deactivate()  # its caller gets the result, so it is unlikely to be needed again
        return record

    async def _admit(self, request: StartRequest) -> Record:
        """The record of a new run. A child needs no capacity, because its parents might hold all of it."""
        try:
            await self._host.check_identity(self._store.name.owner_identity)
            if not request.parent:
                self._host.limits.admit(self._cell)
        except (IdentityRefusedError, OverloadedError) as error:
            raise InvalidValue(error) from None
        return Record(
            seed=self._store.reminders.new_number(),
            digest=request.digest,
            stable_digest=request.stable_digest,
            parameters=request.parameters,
            parent=request.parent,
            is_awaited=request.watcher is not None,
            headers=headers_for_run(self._cell.system),
            started_us=self._store.now_us,
            watchers=() if request.watcher is None else (request.watcher,),
        )

    async def _add_watcher(self, watcher: Watcher) -> None:
        record = self._existing()
        if watcher in record.watchers:
            return
        if len(record.watchers) >= WATCHERS_MAX:
            raise InvalidValue(OverloadedError(f"{WATCHERS_MAX:,} runs await run {self._store.name.id}", is_final=True))
        await self._store.write(Change(replace(record, watchers=(*record.watchers, watcher))))

    async def _delete(self, *, retains_result: bool) -> None:
        await self._retention.delete_run(retains_result=retains_result)
        self._driver.stop()

    def _existing(self) -> Record:
        if not self._store.record.exists:
            raise GrainError(f"run {self._store.name.id} has not started, or was deleted", code="run_not_found")
        return self._store.record


async def _status_of(cell: GrainCell, run_id: str) -> Record:
    name = RunName.parse(run_id)
    return await cell.cluster.grain(run_class(name.kind), name.identity, timeout=PARENT_TIMEOUT_S).status()


@lru_cache(maxsize=1024)
def run_class(workflow: str) -> type[RunGrain]:
    """The class of the runs of one workflow. A caller needs only the workflow's name."""
    return type("RunGrain", (RunGrain,), {"__module__": __name__}, kind=workflow)
