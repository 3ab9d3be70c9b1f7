"""The outbox: stores calls as jobs, which are retried until they succeed.

    await self.outbox.call(order.ship, "express")                                  # in a grain: `GrainOutbox`
    await cluster.outbox.call_later(timedelta(hours=6), order.ship, "express")     # elsewhere: `Outbox`

A job is a reminder whose plan has a call (`rules.StoredCall`), so the same queues run it. A grain's jobs are stored
with that grain, so that they can commit with its state. Other jobs are stored with their receivers.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from dbgrains.config import check_count, check_flag, described, described_type
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reference import (
    AsyncReference,
    GrainReference,
    has_idempotency_key,
    recorded_call,
)
from dbgrains.errors import ConfigError
from dbgrains.jobs.queue.calls import PUBLISH, CallId, names_of_parameters
from dbgrains.jobs.queue.job_entries import parse_job_id
from dbgrains.jobs.queue.rules import ATTEMPTS, ATTEMPTS_MAX, JobOptions, JobStatus, StoredCall
from dbgrains.jobs.queue.usage import check_numbers
from dbgrains.jobs.reminders.times import checked_delay, checked_timeout_us, checked_timestamp
from dbgrains.model.identity import TOPIC_KIND, check_name, check_topic, key_form
from dbgrains.pubsub.publishing.stored_publish import stored_message
lazy from dbgrains.jobs.queue.runtime import ReminderRuntime

ARGUMENTS_BYTES_MAX: Final = 256 * 1024
"""Largest size of a job's arguments. A queue reads hundreds of jobs together."""

KEY_BYTES_MAX: Final = 1024

GROUP_BYTES_MAX: Final = 200


class StartedByJob(ABC):
    """A workflow of a grain. Its job only starts a run."""

    @abstractmethod
    def _as_job(self, args: tuple[object, ...], kwargs: Mapping[str, object], key: str | None) -> StoredCall:
        """The call that starts the run. The `key` of the job becomes that of the run."""


class Outbox:
    """Stores jobs for code outside grains: `cluster.outbox`. A job is stored once its call has been awaited.

    Arguments are serialized when the method is called, even if a task awaits it later.

    A job that waits for an earlier job of its grain does not count towards the kind's `jobs_max`.

    If a method becomes a `@workflow`, each of its stored jobs starts one run, once no member has the old method.
    """

    __slots__ = ("_reminders",)

    def __init__(self, reminders: ReminderRuntime) -> None:
        self._reminders = reminders

    def call[**P](
        self, method: Callable[P, Awaitable[object]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, None]:
        """Store a job that calls `method` of a grain with these arguments, and is retried until it succeeds.

        `method` belongs to a grain reference, or in a grain to `self`, and cannot be a stream or `@oneway`. It is
        stored by name, so `super().ship` runs the override of `ship`. The method must not use `context.respond`, which
        marks the job as done.

        Raises ConfigError or SerializationError if the call could never be executed, or its arguments exceed 256 KiB.
        Raises OverloadedError if the receiver has too many jobs, pending or failed. A sending grain stores about
        100,000, of which one receiver may have no more than are still free: at most half. Without a sending grain, a
        receiver can have about 50,000.
        """
        return self._store_only(self._stored_call(method, args, kwargs), None, 0)

    def call_later[**P](
        self, delay: float | timedelta, method: Callable[P, Awaitable[object]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, None]:
        """Like `call`, but the job starts after `delay`."""
        return self._store_only(self._stored_call(method, args, kwargs), None, checked_delay(delay, "outbox", "delay"))

    def call_at[**P](
        self, moment: datetime, method: Callable[P, Awaitable[object]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, None]:
        """Like `call`, but the job starts at `moment`, which needs a time zone."""
        call = self._stored_call(method, args, kwargs)
        return self._store_only(call, checked_timestamp("moment", moment, None, "outbox"), 0)

    def sql[**P](self, method: Callable[P, Awaitable[object]], /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Return an SQL statement that stores the job of `call`. Execute it in your own PostgreSQL transaction.

        The job starts if and only if that transaction commits. The statement has no parameters, and its values are
        hex-encoded, so it is safe with any driver. Each execution stores a job, but one statement starts at most one
        run of a workflow. This method does not block, and works in any thread, even before the cluster has started.

        Your transaction can stay open without blocking other jobs. Members notice its commit within about 0.25 s. An
        idle cluster can take 5 s if the transaction was long, or if this process has not started its `Cluster`.

        For options, use `options(...).sql(...)`. You get no job id, so give a workflow's run a key to find it later.

        Raises ConfigError unless jobs are stored in PostgreSQL. The limit on jobs per grain does not apply.

        Your role needs only `INSERT` on `dbgrains_reminders`, and `USAGE` on its schema. With these permissions, it can
        make the cluster call any grain.
        """
        return self._reminders.statement_for(self._stored_call(method, args, kwargs))

    def publish(self, topic: str, message: object, /) -> Coroutine[Any, Any, None]:
        """Store a job that publishes `message`. In a transaction, it commits or rolls back with the state.

        A persistent topic gets the message exactly once, within its retention. Other topics can get duplicates.
        Messages keep the order of their jobs, so later ones can overtake a message whose attempt has failed.

        Raises MessageError if the message is not registered or not serializable, even in an in-memory cluster. The
        limits of `call` apply.
        """
        topic = check_topic(topic)
        stored = stored_message(self._reminders.cluster, topic, message)
        if len(stored) > ARGUMENTS_BYTES_MAX:
            raise ConfigError(
                f"outbox: the message for {topic!r} has {len(stored):,} bytes; expected at most "
                f"{ARGUMENTS_BYTES_MAX:,}. Save large data in the state, and publish its key"
            )
        return self._store_only(StoredCall(key_form(TOPIC_KIND, topic), PUBLISH, stored), None, 0)

    def options(
        self,
        *,
        key: str | None = None,
        attempts: int = ATTEMPTS,
        timeout: float | timedelta | None = None,
        on_failure: Callable[[], Awaitable[object]] | None = None,
        group: str | None = None,
        urgent: bool = False,
        concurrency: int | None = None,
        per_second: float | None = None,
    ) -> OutboxWithOptions:
        """Return an outbox whose calls have these options, and return the id of their job.

        * `key`: while a job with this key is stored for the same sender, receiver and method, storing another one only
          returns the id of that job. The key is free when the job's method has returned. A job may store one successor
          under its own key, which starts only after the job succeeds. Until then, both have one status, and are
          cancelled together. Retries of the job store no second successor. Give a successor a delay, or the job loops
          at full speed. A failed job gives its key to the next one, and stays listed under a new id.
          If a transaction changes state and stores a duplicate while the job runs in another grain, the duplicate runs
          afterwards, in place of any retry. It has the same id, and a new `call_id`. Any other duplicate of a running
          job is dropped, so a `@reentrant` job in its sender's grain can miss the last change.
        * `attempts`: the job fails permanently after this many failed attempts. An attempt that a crash or an expired
          lease interrupts does not count, but the job fails after `max(attempts, 3)` interruptions in a row. A retry
          that cannot reach the grain, as in an outage, uses no attempt either, but doubles the delay.
        * `timeout`: an attempt that runs longer is cancelled, and counts as failed. By default, only the kind's
          `turn_timeout_s` applies. Set it for jobs that can hang, because their receiver runs nothing else.
        * `on_failure`: a grain method that is stored as a job when this one fails permanently. Bind its arguments with
          `functools.partial`. It can read the error in `self.outbox.failure`, and has none of these options.
        * `group`: the groups of a kind take turns, and within each group the senders do. Use a name such as a tenant's,
          if one sender's jobs are for several tenants, or a tenant has many senders.
        * `urgent`: the job starts before the others, and overtakes them in its receiver's mailbox. They still get every
          fifth start.
        * `concurrency` and `per_second` limit a `group` in the whole cluster: at most that many attempts run at a time,
          and start in any second. The rate may be a fraction. A job in a backoff holds no slot. Each number applies to
          the jobs that pass such a number, and if they differ, that of the job that became due last applies. A
          `workflow.limit` with the group's name is a separate limit.
        """
        timeout_s = 0.0 if timeout is None else checked_timeout_us(timeout, "outbox.options") / 1e6
        if timeout is not None and not timeout_s:
            raise ConfigError(f"outbox.options: timeout is {timeout}; expected more than 0, or None for no limit")
        if on_failure is not None and not callable(on_failure):
            raise ConfigError(
                f"outbox.options: on_failure is {described_type(on_failure)}; expected a method of a grain"
            )
        handler = None if on_failure is None else partial(on_failure)
        if handler is not None and isinstance(handler.func, StartedByJob):
            raise ConfigError(f"outbox.options: on_failure is {handler.func!r}; expected a method, which may start it")
        check_flag("outbox.options: urgent", urgent)
        check_numbers("outbox.options", concurrency, per_second)
        if group is None and (concurrency or per_second):
            raise ConfigError(
                "outbox.options: `concurrency` and `per_second` limit a group; name one, as in group='acme'"
            )
        options = JobOptions(
            key="" if key is None else check_name("outbox.options: key", key, KEY_BYTES_MAX),
            attempts=check_count("outbox.options: attempts", attempts, maximum=ATTEMPTS_MAX),
            timeout_s=timeout_s,
            on_failure=None if handler is None else self._stored_call(handler.func, handler.args, handler.keywords),
            group="" if group is None else check_name("outbox.options: group", group, GROUP_BYTES_MAX),
            urgent=urgent,
            concurrency=concurrency,
            per_second=None if per_second is None else float(per_second),
        )
        return OutboxWithOptions(self, options)

    async def status(self, job: str) -> JobStatus | None:
        """`"pending"` (even while it runs) or `"failed"`. None once the job has succeeded or was cancelled."""
        return await self._reminders.job_status(parse_job_id(job))

    async def cancel(self, job: str) -> bool:
        """Remove a job, and return whether it was stored. A running attempt may finish, but it is not retried."""
        return await self._reminders.cancel_job(parse_job_id(job))

    async def _store_only(self, call: StoredCall, due_us: int | None, delay_us: int) -> None:
        await self._store(call, due_us, delay_us)

    async def _store(self, call: StoredCall, due_us: int | None, delay_us: int) -> CallId:
        return await self._reminders.store_call(call, due_us, delay_us)

    def _stored_call(self, method: object, args: tuple[object, ...], kwargs: Mapping[str, object]) -> StoredCall:
        """Serialize a call of `method`. Raises an error if the arguments are not valid for it."""
        if isinstance(method, StartedByJob):
            return method._as_job(args, kwargs, None)
        reference = getattr(method, "__self__", None)
        if not isinstance(reference, GrainReference):
            raise ConfigError(
                f"outbox: got {described_type(method)}; expected a method of a grain, without parentheses, as in "
                "call(cluster.grain(Order, '4711').ship, 'express'). With a SyncCluster, use its own outbox"
            )
        if isinstance(reference, AsyncReference) and has_idempotency_key(reference):
            raise ConfigError(
                f"outbox: {reference!r} has an idempotency_key, which jobs do not use; expected a reference without "
                "it. To deduplicate jobs, use `outbox.options(key=...)`"
            )
        identity = reference.cluster_identity
        return stored_call(key_form(identity.kind, identity.identity), recorded_call(method, args, kwargs), method)


class OutboxWithOptions:
    """The result of `outbox.options(...)`. Its calls return the job's id, for `outbox.status` and `outbox.cancel`."""

    __slots__ = ("_options", "_outbox")

    def __init__(self, outbox: Outbox, options: JobOptions) -> None:
        self._outbox = outbox
        self._options = options

    def call[**P](
        self, method: Callable[P, Awaitable[object]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, str]:
        """See `Outbox.call`."""
        return self._store(self._stored_call(method, args, kwargs), None, 0)

    def call_later[**P](
        self, delay: float | timedelta, method: Callable[P, Awaitable[object]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, str]:
        """See `Outbox.call_later`."""
        call = self._stored_call(method, args, kwargs)
        return self._store(call, None, checked_delay(delay, "outbox", "delay"))

    def call_at[**P](
        self, moment: datetime, method: Callable[P, Awaitable[object]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, str]:
        """See `Outbox.call_at`."""
        call = self._stored_call(method, args, kwargs)
        return self._store(call, checked_timestamp("moment", moment, None, "outbox"), 0)

    def sql[**P](self, method: Callable[P, Awaitable[object]], /, *args: P.args, **kwargs: P.kwargs) -> str:
        """See `Outbox.sql`. It returns the statement instead of an id. A `key` is checked after the commit."""
        call = self._stored_call(method, args, kwargs)
        return self._outbox._reminders.statement_for(replace(call, options=self._options))

    def _stored_call(self, method: object, args: tuple[object, ...], kwargs: Mapping[str, object]) -> StoredCall:
        if not isinstance(method, StartedByJob):
            return self._outbox._stored_call(method, args, kwargs)
        options = self._options
        if options != JobOptions(key=options.key, group=options.group, urgent=options.urgent):
            raise ConfigError(
                f"outbox.options: the job only starts {method!r}, so it takes only `key`, `group` and `urgent`. In the "
                "method, use `workflow.limit`, `workflow.options`, `asyncio.timeout` and `except`"
            )
        return method._as_job(args, kwargs, options.key or None)

    async def _store(self, call: StoredCall, due_us: int | None, delay_us: int) -> str:
        return str(await self._outbox._store(replace(call, options=self._options), due_us, delay_us))


def stored_call(grain: str, message: CallMessage | None, method: object) -> StoredCall:
    """The stored form of a call to `grain`. `message` is None for a stream."""
    if message is None or message.method.is_stream or message.method.oneway:
        raise ConfigError(
            f"outbox: {described(method)} is a stream or @oneway, so its outcome would be unknown; expected a method "
            "that returns when it is done"
        )
    found = message.method
    payload = found.payload_of(message)
    found.arguments.check(payload)
    if len(payload) > ARGUMENTS_BYTES_MAX:
        raise ConfigError(
            f"outbox: the arguments of {found.full_name} have {len(payload):,} bytes; expected at most "
            f"{ARGUMENTS_BYTES_MAX:,}. Save large data in the state, and pass its key"
        )
    return StoredCall(grain, found.attribute, payload, names_of_parameters(found))
