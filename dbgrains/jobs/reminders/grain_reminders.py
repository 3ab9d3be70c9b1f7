"""GrainReminders: `self.reminders` in a grain.

    class Subscription(Grain, transactional=True):
        async def start(self) -> None:
            await self.reminders.set("renew", self.renew, every=timedelta(days=30))

        async def renew(self) -> None: ...

This module validates a reminder when it is set, so that a mistake does not surface only when it is due. `rules` decides
what happens after a call.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import datetime, timedelta, tzinfo
from functools import partial
from typing import Any, Final, Never, cast, get_args

from dbgrains.actor.messages import Started
from dbgrains.actor.propagation import headers_for_later
from dbgrains.config import check_count, described_type
from dbgrains.core.activation.hosted_grain import contract_in, grain_in
from dbgrains.core.activation.short_outage import require_lease, resending
from dbgrains.core.activation.turns.effects import Operation
from dbgrains.core.activation.turns.open_transaction import (
    OpenTransaction,
    check_direct_effect,
    reminder_changes_of_group,
    transaction_of,
)
from dbgrains.core.activation.turns.turn import responsible_turns
from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.method import IS_TRANSACTION
from dbgrains.core.grains.reference import attribute_of
from dbgrains.errors import ConfigError, ReminderOutdatedError, StorageUnavailableError
from dbgrains.interfaces.state_store import ReminderWrite
from dbgrains.jobs.queue.calls import FORGET, CallId, calling_outbox, calling_reminder
from dbgrains.jobs.queue.job_entries import find_job, finish_job
from dbgrains.jobs.queue.rules import ATTEMPTS, ATTEMPTS_MAX, Missed, Next, Plan, Progress, after_success, is_unchanged
from dbgrains.jobs.queue.stepped_jobs import WAKE_UP
from dbgrains.jobs.queue.store import (
    FullReminderStore,
    StoredReminder,
    latest_us,
    separate_databases_error,
)
from dbgrains.jobs.reminders.methods import check_method
from dbgrains.jobs.reminders.schedule import LATEST, Cron, from_us, name_of_zone
from dbgrains.jobs.reminders.times import checked_delay, checked_period, checked_timestamp
from dbgrains.model.identity import check_name, key_form, plain
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.core.grains.context import ActivationContext

NAME_BYTES_MAX: Final = 255

_FEW_CHANGES: Final = 4
"""Reading all names of a large grain costs about as much as reading this many reminders."""


@dataclass(frozen=True, slots=True)
class Reminder:
    """A stored reminder, as `set` and `list` return it."""

    name: str
    """The name of the reminder, which is unique within its grain."""
    method: str
    """The name of the method that the reminder calls."""
    due: datetime
    """The next due time, in UTC. While a call is in flight or being retried, the due time of that call."""
    attempts: int = 0
    """Failed attempts at this due time."""
    error: str = ""
    """The error of the latest failed call; empty if there is none."""
    failed: bool = False
    """True if it has exhausted its attempts. Set it again to restart it."""
    over: bool = False
    """True if it has no further due time. `GrainReminders.list` omits such reminders."""


type _Reminders = list[Reminder]


class StartedByReminder(ABC):
    """A workflow of a grain. Its reminder only starts runs."""

    @abstractmethod
    def _as_reminder(self, kind: str, identity: str, reminder: str, what: str) -> str:
        """The workflow's name in its class. Raises ConfigError unless this reminder of that grain can start it."""


class GrainReminders:
    """The reminders of one grain: `self.reminders`. In a transaction, changes commit with the state.

    Raises FencedError while the activation has no valid lease.
    """

    __slots__ = ("_context", "_on_set", "_store")

    def __init__(self, context: ActivationContext, store: FullReminderStore, on_set: Callable[[str], None]) -> None:
        """`on_set` is called with the grain of each reminder that was set."""
        self._context = cast("ActivationView", context)
        self._store = store
        self._on_set = on_set

    async def set(
        self,
        name: str,
        method: Callable[..., Awaitable[Any]],
        *unexpected: Never,
        at: datetime | None = None,
        after: float | timedelta | None = None,
        every: float | timedelta | None = None,
        cron: str | None = None,
        zone: str | tzinfo | None = None,
        until: datetime | None = None,
        times: int | None = None,
        missed: Missed = "once",
        attempts: int = ATTEMPTS,
    ) -> Reminder:
        """Schedule `method` of this grain: once `at` a time or `after` a delay, or on a recurring schedule.

        * `every` is the interval from the first due time, which is `at`, `after`, or one interval from now. It is at
          least one second.
        * `cron` has five fields, in the time zone `zone` (default UTC): `cron="0 8 * * MON", zone="Europe/Berlin"`.
          If it restricts both the day of the month and the day of the week, either one matches. `L` is the last day of
          the month, and `MON#1` its first Monday.
        * `until` and `times` limit a recurring reminder. `zone` also applies to naive datetimes.
        * `missed` handles due times that passed during an outage or an earlier call: call `"once"` for all of them,
          call for `"all"` in order, or `"skip"` those that are over a minute late. After 100 calls, `"all"` skips the
          rest with a warning.
        * A failed call is retried with exponential backoff. After `attempts` failures, a recurring reminder logs that
          due time and continues, or with `missed="all"` keeps retrying it. Any other is marked as failed, as is every
          reminder after a `NonRetryableError`.
          A call also fails after `Reminders(call_timeout_s=300)`. A crash, an unreachable grain or a method that no
          member has does not use up an attempt.
        * If `method` is a workflow, each due time starts one run. The reminder does not wait for it.

        When daylight saving time changes, a daily `30 2 * * *` still fires once: at the first 2:30, or at 3:00 if the
        clock skips 2:30. An hourly schedule follows the clock, and fires in a repeated hour too.

        To restart a schedule, cancel it and set it again.

        A reminder with the same name is replaced. A recurring reminder with the same schedule is unchanged, even if it
        has finished, so a grain can set it at each activation. With `at`, the schedule is the same if `at` is one of
        its due times. Any other change, even of `attempts`, restarts the schedule and drops a pending due time.

        `on_started` does not postpone a reminder that is due, because its call may have caused the activation.

        A finished reminder stays finished if `on_started` sets it, and restarts if a method sets it. To restart it
        during its last call, `cancel` it first. If the class has `on_started`, a finished reminder with `times` or
        `until` stays stored until it is cancelled.

        If the method has a parameter `due`, it receives the due time, which is the same in a retry. To pass other
        arguments, use `outbox.call_later`. Raises ConfigError if the reminder could never run.
        """
        await require_lease(self._context)
        what = f"reminder {name!r:.80} of {self._context.cluster_identity}"
        if unexpected:
            raise ConfigError(
                f"{what}: got {described_type(unexpected[0])} after the method; expected the time with its name, "
                "such as after=timedelta(minutes=10). A reminder passes no arguments to its method: for these use "
                "`self.outbox.call_later(delay, method, *arguments)`"
            )
        zone = name_of_zone(zone) if isinstance(zone, tzinfo) else zone
        try:
            name = check_name("name", plain(name), NAME_BYTES_MAX)
        except TypeError as error:
            raise ConfigError(f"{what}: {error}") from None
        plan = Plan(
            method=self._name_of(method, name, what),
            every_us=0 if every is None else checked_period(every, what),
            cron="" if cron is None else _expression(cron, what),
            zone="UTC" if zone is None or cron is None else zone,
            until_us=0 if until is None else checked_timestamp("until", until, zone, what),
            times=0 if times is None else check_count(f"{what}: times", times),
            missed=missed,
            attempts=check_count(f"{what}: attempts", attempts, maximum=ATTEMPTS_MAX),
        )
        if missed not in get_args(Missed):
            raise ConfigError(f"{what}: missed is {missed!r}; expected 'once', 'all' or 'skip'")
        _check_combination(what, at=at, after=after, every=every, cron=cron, zone=zone, until=until, times=times)
        due_us = None if at is None else checked_timestamp("at", at, zone, what)
        delay_us = plan.every_us if after is None else checked_delay(after, what)
        now_us = self._store.now_us
        if cron is not None:
            try:
                due_us = Cron(plan.cron, plan.zone).next(0, now_us)
            except ConfigError as error:
                raise ConfigError(f"{what}: {error}") from error
        first_us = due_us if due_us is not None or cron is not None else now_us + delay_us
        if first_us is None:
            raise ConfigError(f"{what}: it would never be due: no time before {LATEST.year} matches cron={cron!r:.80}")
        block = self._block(f"{what}: setting it")
        if block is None:
            await self._settle(name)
        elif due_us is None and delay_us:  # without a transaction, the store adds the delay
            first_us = await resending(self._context, partial(latest_us, self._store, self._grain)) + delay_us
        plan_text = plan.as_text()
        is_recurring = plan.schedule is not None
        is_starting = isinstance(self._context.message, Started)
        # `on_started` may set the reminder again after its last due time. That is not an error.
        is_over = plan.until_us and (first_us > plan.until_us or (is_starting and now_us > plan.until_us))
        is_bounded = any(option is not None for option in (at, until, times))
        must_compare = is_recurring and (is_bounded or block is not None)  # otherwise the store's `keep` does that
        current = await self._current(block, name) if must_compare or (is_starting and not is_recurring) else None
        if must_compare and current is not None and current.plan == plan_text:
            is_same = is_unchanged(
                *current.read(), current.due_us, None if at is None else first_us, is_starting=is_starting
            )
            if is_same or is_over:
                self._on_set(self._grain)
                return reminder_of(current)
        if is_over:
            if not is_starting:
                raise ConfigError(f"{what}: it would never be due: its first due time would be after {until}")
            await self.cancel(name)
            return Reminder(name, plan.method, from_us(plan.until_us), over=True)
        if is_starting and current is not None and await self._is_due(current, plan.method):
            # Its call may have caused this activation. A new first time would skip that call, at each activation.
            due_us = first_us = current.due_us
        progress = self._first_progress(plan, is_starting=is_starting).as_text()
        grain = self._grain
        if block is not None:
            asked = name, plan_text, delay_us if at is None else first_us
            change = ReminderWrite(first_us, first_us, plan_text, progress, asked=asked)
            block.change_reminder(name, change, lambda: self._on_set(grain))
            return reminder_of(
                StoredReminder(grain, name, version=0, due_us=first_us, plan=plan_text, progress=progress)
            )
        keep = is_recurring and not must_compare
        with nullcontext() if keep else self._as_effect():  # with `keep` a second run changes nothing
            request = partial(self._store.set, grain, name, plan_text, progress, due_us=due_us, delay_us=delay_us)
            stored = await resending(self._context, partial(request, keep=keep))
        self._on_set(grain)
        return reminder_of(stored)

    async def _is_due(self, current: StoredReminder, method: str) -> bool:
        """True if a stored reminder waits for its call of `method`."""
        plan, progress = current.read()
        if plan.method != method or progress.over or progress.failed:
            return False
        return current.due_us <= await resending(self._context, partial(latest_us, self._store, self._grain))

    def _first_progress(self, plan: Plan, *, is_starting: bool) -> Progress:
        """The progress of a new reminder. If `on_started` may set it again, it stays stored after its last call."""
        propagation = self._context.system.propagation
        # A reminder that is set during activation serves all callers, so it does not inherit one caller's trace.
        context = {} if propagation is None or is_starting else headers_for_later(propagation.carried())
        stays = plan.schedule is not None and (
            is_starting or (bool(plan.times or plan.until_us) and self._has_start_hook)
        )
        return Progress(headers=context, stays=stays)

    async def cancel(self, name: str) -> bool:
        """Cancel a reminder, and return whether it existed. A call that has started continues."""
        name = plain(name)
        await require_lease(self._context)
        transaction = self._block(f"reminder {name!r:.80} of {self._context.cluster_identity}: cancelling it")
        if transaction is None:
            # An earlier commit that timed out could still be applied, and set the reminder again. Resolve it first.
            await self._settle(name)
            with self._as_effect():  # after this side effect, the running call is no longer safe to retry
                return await resending(self._context, partial(self._store.cancel, self._grain, name), accepts=bool)
        exists = await self._exists(transaction._outermost, name)
        if exists:
            transaction.change_reminder(name, ReminderWrite(), _do_nothing)
        return exists

    async def acknowledge(self) -> None:
        """Record that this reminder call or job is done, atomically with the state that it changes.

        A transactional method does this automatically. A method that uses a transaction block calls it there:

        ```python
        @reentrant
        async def renew(self) -> None:
            async with transaction(self):
                self.paid.value += 1
                await self.reminders.acknowledge()
        ```

        An unacknowledged call is done when its method returns, and is retried if the member crashes before that is
        stored. An acknowledged call changes the state exactly once: a duplicate raises ReminderOutdatedError, here or
        at the commit, and writes nothing. Code after the block is not retried.
        """
        self._context.check_fence()
        what = f"reminders of {self._context.cluster_identity}: nothing to acknowledge"
        call, block = calling_outbox(self._context), transaction_of(self._context)
        if block is not None and call is not None:
            await self._acknowledge_call(block, call)
            return
        block = self._block(f"reminders of {self._context.cluster_identity}: acknowledging a call")
        if block is None:
            raise ConfigError(
                f"{what}: no transaction is open; call it inside `async with transaction(self):`. Elsewhere a call is "
                "done when its method returns"
            )
        calling = calling_reminder(self._context)
        if calling is None:
            raise ConfigError(f"{what}: this method was not called by a reminder or an outbox")
        name, version = calling
        stored = await self._store.get(self._grain, name)
        if stored is None or stored.version != version:
            raise ReminderOutdatedError(
                f"reminder {name!r:.80} of {self._context.cluster_identity}: this call is a duplicate, or the "
                "reminder was replaced or cancelled. Nothing was written"
            )
        change = block.reminders.get(name)
        if change is None:  # otherwise the method has set or cancelled it, which takes precedence
            plan, progress = stored.read()
            if not plan.method:
                raise ConfigError(f"{what}: {progress.error}")
            match after_success(plan, progress, stored.due_us, self._store.now_us):
                case Next(due_us, at_us, following):
                    change = ReminderWrite(due_us, at_us, stored.plan, following.as_text())
                case _:
                    change = ReminderWrite()
        block.change_reminder(name, replace(change, before=version), _do_nothing)
        block.acknowledges = True

    async def _acknowledge_call(self, block: OpenTransaction, call: CallId) -> None:
        """Make the commit of `block` mark the calling job as done. Raises ReminderOutdatedError for a duplicate.

        A *job* is a durable call, which is retried until it is removed from its sender's outbox. If this grain sent
        it, the transaction `block` can remove it together with the state change. A commit cannot write another grain's
        outbox, so it then adds the job to this grain's *journal* of finished jobs, which rejects the retries.
        """
        is_in_own_outbox = call.grain == self._grain and block.keeps(self._store)
        grain = grain_in(self._context)
        assert grain is not None  # only a grain with state can open a block
        assert grain.__dbgrains_states__ is not None
        journal = grain.__dbgrains_states__.journal_of(grain)
        # Read the journal before the outbox. Its record is pruned once the job is removed, so in the other order a
        # duplicate could find the job first, and then no record.
        if await journal.is_done(call):
            await finish_job(self._store, call)  # an earlier attempt has committed, but the job was not removed
            stored = None  # rejected below, as a duplicate
        elif call in block._stored_jobs:
            if is_in_own_outbox:  # without a condition, which could fail the write of the whole group
                block.change_reminder(call.name, ReminderWrite(), _do_nothing)
            else:
                await journal.record_done(call)
            block.acknowledges = True
            return
        else:
            stored = await find_job(self._store, call)
        if stored is None:
            raise ReminderOutdatedError(
                f"Outbox call {call.number} from {call.grain} to {self._context.cluster_identity} is a duplicate or "
                "was removed. Nothing was written"
            )
        # A job with a key can schedule a *successor*, the next job with that key. Both share one outbox entry, so
        # removing it would lose the successor. That may be stored already, or be part of this transaction.
        uncommitted = block.reminders.get(call.name)
        adds_successor = uncommitted is not None and bool(uncommitted.plan)
        has_successor = call.has_key and (stored.read()[0].successor is not None or adds_successor)
        if is_in_own_outbox and not has_successor:
            removal = ReminderWrite(before=stored.version)  # fails the commit if the entry has changed since the read
            block.change_reminder(call.name, removal, _do_nothing)
        else:
            await journal.record_done(call)
        block.acknowledges = True

    async def list(self) -> _Reminders:
        """The reminders of this grain, ordered by due time."""
        entries = {entry.name: entry for entry in await self._store.of_grain(self._grain)}
        for name, change in reminder_changes_of_group(self._context).items():
            entries.pop(name, None)
            if (entry := self._after(name, change)) is not None:
                entries[name] = entry
        plans = [(entry, entry.read()[0]) for entry in entries.values()]
        found = [reminder for reminder, plan in plans if plan.call is None and plan.method not in (FORGET, WAKE_UP)]
        return sorted(
            (reminder for reminder in map(reminder_of, found) if not reminder.over),
            key=lambda reminder: (reminder.due, reminder.name),
        )

    @contextmanager
    def _as_effect(self) -> Iterator[None]:
        """Count a write outside a block as an effect of the turn, even if its outcome is unknown."""
        with Operation(responsible_turns(self._context)):
            try:
                yield
            except StorageUnavailableError as error:
                error.mark_as_write()
                raise

    async def _settle(self, name: str) -> None:
        """Settle a write with an unknown outcome, so that it cannot change the reminder later."""
        grain = grain_in(self._context)
        loader = getattr(grain, "__dbgrains_states__", None)
        if loader is not None:
            await loader.settle_reminder(grain, name)

    # --- transactions ---------------------------------------------------------------------------------------

    def _block(self, what: str) -> OpenTransaction | None:
        """The transaction of the running code, if any. ConfigError if it cannot write to the reminder store."""
        block = transaction_of(self._context)
        if block is None:
            check_direct_effect("change a reminder outside its commit")
        elif not block.keeps(self._store):
            raise separate_databases_error(f"{what} in a transaction", self._store)
        return block

    async def _current(self, block: OpenTransaction | None, name: str) -> StoredReminder | None:
        """The reminder before this change. None if it does not exist."""
        change = None if block is None else block.reminders.get(name)
        if change is None:
            return await resending(self._context, partial(self._store.get, self._grain, name))
        return self._after(name, change)

    async def _exists(self, block: OpenTransaction, name: str) -> bool:
        """After a few changes, the outermost `block` reads the stored names once, instead of each reminder."""
        if len(block.reminders) >= _FEW_CHANGES and name not in block.reminders:
            if block._stored_reminders is None:
                block._stored_reminders = set(
                    await resending(self._context, partial(self._store.some_names, self._grain))
                )
            if name in (block._stored_reminders or ()) and name not in block.reminders:
                return True
        return await self._current(block, name) is not None  # the names may be incomplete or outdated

    def _after(self, name: str, change: ReminderWrite) -> StoredReminder | None:
        """The entry that an uncommitted change leaves."""
        if change.at_us is None:
            return None
        return StoredReminder(
            self._grain, name, version=0, due_us=change.due_us, plan=change.plan, progress=change.progress
        )

    @property
    def _has_start_hook(self) -> bool:
        """True if the grain may set its reminders again when it starts."""
        cls = type(grain_in(self._context))
        return getattr(cls, "on_started", None) is not GrainBase.on_started

    @property
    def _grain(self) -> str:
        return key_form(self._context.kind, self._context.identity)

    def _name_of(self, method: Any, reminder: str, what: str) -> str:
        """Return the name to store for a method of this grain: "renew" for `self.renew`.

        Raises ConfigError, prefixed with `what`, if the reminder named `reminder` could not call the method.
        """
        if isinstance(method, StartedByReminder):  # a `@workflow`, which validates itself
            return method._as_reminder(self._context.kind, self._context.identity, reminder, what)
        contract = contract_in(self._context)  # describes the methods that can be called remotely
        grain = getattr(method, "__self__", None)
        name = attribute_of(type(grain), method, contract)
        if getattr(grain, "context", None) is not self._context or not name:
            raise ConfigError(
                f"{what}: got {described_type(method)}; expected a method of this grain, without parentheses: "
                "self.renew"
            )
        check_method(contract, name, f"{what}: {name!r} can't be called")
        # A transaction marks the reminder as done in the same write as the state.
        loader = getattr(grain, "__dbgrains_states__", None) if hasattr(method, IS_TRANSACTION) else None
        if loader is not None and not loader.keeps_reminders(self._context.system.cluster, self._store):
            raise separate_databases_error(f"{what}: the transactional method {name!r}", self._store)
        return str(name)

    def __repr__(self) -> str:
        return f"GrainReminders({self._context.cluster_identity})"


def _do_nothing() -> None:
    """Do nothing: no queue needs activating."""


def reminder_of(stored: StoredReminder) -> Reminder:
    plan, progress = stored.read()
    return Reminder(
        name=stored.name,
        method=plan.method,
        due=from_us(stored.due_us),
        attempts=progress.failures,
        error=progress.error,
        failed=progress.failed,
        over=progress.over,
    )


def _check_combination(what: str, **given: Any) -> None:
    """Raise ConfigError for arguments that contradict each other, or have no effect together."""
    named = [name for name, value in given.items() if value is not None]
    if not {"at", "after", "every", "cron"} & set(named):
        raise ConfigError(f"{what}: it has no time; expected at=, after=, every= or cron=")
    for one, other in (("at", "after"), ("cron", "at"), ("cron", "after"), ("cron", "every")):
        if one in named and other in named:
            raise ConfigError(f"{what}: it has {one}= and {other}=; expected one of them")
    if not {"every", "cron"} & set(named) and (more := {"until", "times"} & set(named)):
        raise ConfigError(f"{what}: {more.pop()}= is for recurring reminders; expected every= or cron= as well")
    times = (given["at"], given["until"])
    if "zone" in named and "cron" not in named and all(moment is None or moment.tzinfo is not None for moment in times):
        raise ConfigError(
            f"{what}: zone= changes nothing here: every= and after= count elapsed time. For a time of day: "
            "cron='0 8 * * *'"
        )


def _expression(cron: Any, what: str) -> str:
    if not isinstance(cron, str):
        raise ConfigError(f"{what}: cron is {cron!r:.80}; expected a string such as '0 8 * * MON'")
    return " ".join(cron.split())
