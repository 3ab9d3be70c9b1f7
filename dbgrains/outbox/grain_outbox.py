"""GrainOutbox: `self.outbox` in a grain. It stores jobs with the grain's state, and cancels them."""

from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import cast

import msgspec

from dbgrains.actor.messages import Started
from dbgrains.config import described_type
from dbgrains.core.activation.hosted_grain import contract_in, grain_in
from dbgrains.core.activation.short_outage import resending, wait_for_lease
from dbgrains.core.activation.turns.effects import Operation
from dbgrains.core.activation.turns.open_transaction import (
    OpenTransaction,
    check_direct_effect,
    reminder_changes_of_group,
    transaction_of,
)
from dbgrains.core.activation.turns.turn import responsible_turns
from dbgrains.core.grains.codec import TypedArguments
from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.reference import GrainReference, attribute_of, own_reference, recorded_call
from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_store import ReminderWrite
from dbgrains.jobs.queue.calls import CallId, calling_outbox, is_publish
from dbgrains.jobs.queue.failed_keys import free_key, must_give_way
from dbgrains.jobs.queue.job_entries import find_job, latest_id, new_job, parse_job_id, status_of, with_successor
from dbgrains.jobs.queue.key_entries import KeyEntries
from dbgrains.jobs.queue.rules import JobStatus, Plan, StoredCall, Successor
from dbgrains.jobs.queue.stepped_jobs import is_stopped
from dbgrains.jobs.queue.store import separate_databases_error
from dbgrains.model.headers import FAILURE_HEADER
from dbgrains.model.identity import key_form
from dbgrains.outbox.outbox import Outbox, stored_call
from dbgrains.outbox.rerun import Rerun
from dbgrains.state.checks.mistakes import JOB_AT_EACH_ACTIVATION, report
from dbgrains.state.session import session_of
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.core.grains.context import ActivationContext
lazy from dbgrains.jobs.queue.runtime import ReminderRuntime
lazy from dbgrains.jobs.queue.store import StoredReminder
lazy from dbgrains.state.commit.transaction import Transaction


class GrainOutbox(Outbox):
    """The outbox of one grain: `self.outbox`. In a transaction, its jobs commit with the state.

    Raises FencedError while the activation has no valid lease.
    """

    __slots__ = ("_context",)

    def __init__(self, reminders: ReminderRuntime, context: ActivationContext) -> None:
        super().__init__(reminders)
        self._context = cast("ActivationView", context)

    # --- in a job -----------------------------------------------------------------------------------------

    @property
    def call_id(self) -> str:
        """A unique string for the running job, the same in each attempt: an idempotency key for other services.

        Raises ConfigError outside jobs.
        """
        if (job := calling_outbox(self._context)) is None:
            raise ConfigError(
                f"outbox of {self._context.cluster_identity}: call_id is only available in a job. Start this method "
                "with `await self.outbox.call(self.method)`"
            )
        return job.number.rpartition(".")[2]

    @property
    def failure(self) -> str | None:
        """In an `on_failure` handler, the last error of the failed job, cut to 500 characters. Otherwise None."""
        turn = self._context.current_turn()
        return None if turn is None or turn.headers is None else turn.headers.get(FAILURE_HEADER)

    # --- storing and cancelling jobs ----------------------------------------------------------------------

    async def status(self, job: str) -> JobStatus | None:
        """See `Outbox.status`."""
        found = parse_job_id(job)
        if found.grain == self._grain and (change := reminder_changes_of_group(self._context).get(found.name)):
            return None if change.at_us is None else "pending"
        return await super().status(job)

    async def cancel(self, job: str) -> bool:
        """See `Outbox.cancel`. A transaction can cancel the jobs that are stored with this grain."""
        await wait_for_lease(self._context)
        self._context.check_fence()
        if (block := transaction_of(self._context)) is None:
            with Operation(responsible_turns(self._context)):
                return await resending(self._context, partial(super().cancel, job), accepts=bool)
        found = parse_job_id(job)
        self._check_same_database(block)
        if found.grain != self._grain:
            raise ConfigError(
                f"outbox of {self._context.cluster_identity}: job {job!r:.160} is stored with another grain, so this "
                "transaction cannot cancel it. Cancel it before or after the transaction"
            )
        if found.name in block.reminders:
            latest = self._job_with_key(block, found, None)
            is_stored = latest is not None and latest.original == found.original
        else:
            is_stored = await status_of(self._reminders.store, found) is not None
        if is_stored:
            block.change_reminder(found.name, ReminderWrite(), lambda: None)
        return is_stored

    async def _store(self, call: StoredCall, due_us: int | None, delay_us: int) -> CallId:
        """Store a job: with the commit of the open transaction, or else immediately."""
        await wait_for_lease(self._context)
        self._context.check_fence()
        block = transaction_of(self._context)
        if type(self._context.message) is Started and not (is_publish(call) or (call.options and call.options.key)):
            report(JOB_AT_EACH_ACTIVATION, self._context, type(grain_in(self._context)), "on_started", job=call.method)
        if block is not None:
            return await resending(self._context, partial(self._store_in, block, call, due_us, delay_us))
        check_direct_effect("store a job outside its commit")
        # A transaction checks a key first and writes it at its commit. The write lock keeps this job from slipping in
        # between, and from being overwritten by a commit whose outcome is still unknown.
        session = session_of(grain_in(self._context)) if call.options is not None and call.options.key else None
        async with nullcontext() if session is None else session.locked():
            with Operation(responsible_turns(self._context)):  # a side effect: the running call is not safe to retry
                # A job that has reached the store may have run and been removed, so a resend could run it twice.
                request = partial(self._reminders.store_call, call, due_us, delay_us, sender=self._grain)
                return await resending(self._context, request, only_if_unsent=True)

    async def _store_in(self, block: OpenTransaction, call: StoredCall, due_us: int | None, delay_us: int) -> CallId:
        """Add a job to the commit of `block`. If it is a duplicate of a stored job, return that job instead.

        If a running job reuses its own key, as a job that reschedules itself does, the new job waits inside its entry
        as its *successor*.
        """
        reminders, grain = self._reminders, self._grain
        self._check_same_database(block)
        await reminders.capacity.check(grain, call.grain)
        number = reminders.new_number()
        request = (call, delay_us if due_us is None else due_us)  # recognizes a retry, whose number and time differ
        due_us = await reminders.due_after(grain, delay_us) if due_us is None else due_us
        progress = reminders.new_progress()
        name, stored = ("", None) if call.options is None else await self._entry_of_key(block, call)
        job, plan = new_job(grain, call, number, name)
        write = ReminderWrite(due_us, at_us=due_us, plan=plan.as_text(), progress=progress.as_text(), asked=request)
        if name and (existing := self._job_with_key(block, job, stored)) is not None:
            is_running_job = existing == calling_outbox(self._context)
            if not is_running_job:
                if stored is not None and name not in block.reminders:
                    self._merge(call, number, write, existing, stored)
                block._require_write()  # the job may be on the primary only, and only a write waits for a replica
                return existing.original
            running = await find_job(reminders.store, existing)
            if not running:  # it was removed meanwhile
                return existing
            entry = with_successor(running, Successor(plan, progress, due_us))
            write = ReminderWrite(
                entry.due_us,
                at_us=entry.due_us,
                plan=entry.plan,
                progress=entry.progress,
                before=entry.version,
                asked=request,
            )
        block.change_reminder(job.name, write, partial(reminders.waker.wake_in_time, grain, due_us))
        return job

    async def _entry_of_key(self, block: OpenTransaction, call: StoredCall) -> tuple[str, StoredReminder | None]:
        """The name of the entry for `call`, and what is stored there. The name is empty if the job has no key."""
        grain, store = self._grain, self._reminders.store
        if (names := KeyEntries.of(grain, call)) is None:
            return "", None
        while True:
            found = {stored.name: stored for stored in await store._get_many(grain, names)}
            plans = {name: plan for name in names if (plan := _plan_in(block, name, found.get(name))) is not None}
            name = names.choose(grain, call, plans, calling_outbox(self._context))
            stored = found.get(name)
            if stored is None or name in block.reminders or not must_give_way(stored):
                return name, stored
            await free_key(store, stored)

    def _merge(self, call: StoredCall, number: str, write: ReminderWrite, job: CallId, stored: StoredReminder) -> None:
        """Drop the `write` of a duplicate of `job`, unless the commit finds that it needs a `Rerun`."""
        if is_stopped(*stored.read()):
            self._reminders.warn_of_dropped_call(call, stored)
        elif call.grain != self._grain:
            block = cast("Transaction", transaction_of(self._context))._outermost
            _, plan = new_job(job.grain, call, f"{job.original.number.partition('.')[2]}.{number}", job.name)
            Rerun(job, stored.due_us, replace(write, plan=plan.as_text()), block, self._reminders).add_to_commit()

    def _check_same_database(self, block: OpenTransaction) -> None:
        if not block.keeps(store := self._reminders.store):
            raise separate_databases_error(f"outbox of {self._context.cluster_identity}: a transaction's job", store)

    def _job_with_key(self, block: OpenTransaction, job: CallId, stored: StoredReminder | None) -> CallId | None:
        """The newest job in the entry of `job`, as `block` sees it."""
        plan = _plan_in(block, job.name, stored)
        return None if plan is None or plan.call is None else latest_id(job, plan)

    @property
    def _grain(self) -> str:
        return key_form(self._context.kind, self._context.identity)

    def _stored_call(self, method: object, args: tuple[object, ...], kwargs: Mapping[str, object]) -> StoredCall:
        """Serialize a call of `method`, which may also be this grain's own, as in `self.outbox.call(self.ship)`.

        The base class handles all other targets, such as the methods of a grain reference.
        """
        grain = getattr(method, "__self__", None)
        if not isinstance(grain, GrainBase) or isinstance(grain, GrainReference):
            return super()._stored_call(method, args, kwargs)
        contract = contract_in(self._context)
        name = attribute_of(type(grain), method, contract)
        if grain.context is not self._context:
            raise ConfigError(
                f"outbox: got {described_type(method)}; expected a method of this grain, or of a reference"
            )
        known = contract.methods
        if (found := known.get(name)) is None:
            raise ConfigError(
                f"outbox: {name!r} can't be called; expected a method that other members can call, too: "
                f"{', '.join(known) or 'there is none'}"
            )
        if isinstance(found.arguments, TypedArguments):
            # An ordinary Python method: take the message that a reference to this grain would send for the call.
            message = recorded_call(getattr(own_reference(grain), name), args, kwargs)
        elif (count := len(args) + len(kwargs)) != found.arguments.required_count:
            raise TypeError(f"outbox: {found.full_name} takes {found.arguments.required_count} arguments; got {count}")
        else:  # a protobuf method has at most one argument, its request, so a keyword's name does not matter
            message = found.call((*args, *kwargs.values()))
        return stored_call(self._grain, message, method)


def _plan_in(block: OpenTransaction, name: str, stored: StoredReminder | None) -> Plan | None:
    """The plan of an entry as `block` sees it: its changes take precedence over `stored`. None if there is none."""
    if (write := block.reminders.get(name)) is not None:
        return None if write.at_us is None else msgspec.json.decode(write.plan, type=Plan)
    return None if stored is None else stored.read()[0]
