"""Deletes the data of a grain, and deactivates it: `Grain.forget` and `forget_after`.

Values, maps, lists, reminders and jobs are deleted in one fenced write. The activation cannot write afterwards, because
a late save would bring part of the grain back. The next call activates a new grain. Only idempotency keys remain,
without their records, or a retry would be applied to the new grain. The receipt of the deleting job or topic message
becomes such a key. An operator's deletion takes the keys too.

Start with `_Deletion`. `interrupted_jobs` decides which jobs must not reach the new grain.
"""

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import cast

import msgspec

from dbgrains.core.activation.short_outage import require_lease
from dbgrains.core.activation.turns.calling_transaction import check_may_change
from dbgrains.core.activation.turns.open_transaction import check_direct_effect, transaction_of
from dbgrains.errors import ConfigError, StateFencedError
from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import KEYS, MapWrite, ReminderWrite
from dbgrains.jobs.queue.calls import CallId, calling_outbox
from dbgrains.jobs.queue.job_entries import drop_later_successor, find_job, remove_job, without_later_successor
from dbgrains.jobs.queue.rules import Plan
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.queue.store import ReminderStore, StoredReminder, exact_time_us
from dbgrains.model.identity import key_form
from dbgrains.pubsub.messages import TopicMessage
from dbgrains.pubsub.slot import PUBSUB
from dbgrains.state.commit.changes import Changes, stores_job
from dbgrains.state.commit.writer_state import Ended
from dbgrains.state.declaration import declarations_of
from dbgrains.state.deletion.expiry import confirm_expiry, postpone_expiry
from dbgrains.state.deletion.interrupted_jobs import find_interrupted_jobs
from dbgrains.state.deletion.resubscribing import resubscribe, resubscription_in, schedule_resubscription
from dbgrains.state.loader import new_session
from dbgrains.state.receipts.job_journal import PAGE_MAX
from dbgrains.state.receipts.key_after_call import key_of_deleting_call
from dbgrains.state.receipts.key_sweep import KeySweep
from dbgrains.state.receipts.message_dedup import handles_message
from dbgrains.state.receipts.stored_keys import is_key_sweep
from dbgrains.state.session import StateSession, session_of
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.core.grains.context import GrainBase
lazy from dbgrains.state.commit.transaction import Transaction


async def forget(grain: GrainBase, *, keeps_keys: bool) -> None:
    """Delete an active grain: see `Grain.forget`."""
    context = cast("ActivationView", grain.context)
    if (block := transaction_of(context)) is None:
        check_direct_effect("delete a grain outside its commit")
        check_may_change(context)
    elif block._is_in_group_commit:
        block._check_direct_effect("delete its grain")  # that would delete the receipts of the other calls in its group
    session = session_of(grain) or await _open_session(context, type(grain))
    await _Deletion(context, type(grain), grain).run(session, keeps_keys=keeps_keys)


async def forget_inactive(
    context: ActivationView, cls: type | None, headers: Headers | None, *, if_unused: bool
) -> None:
    """Delete an inactive grain, or its expired data, without decoding its state or running its code.

    `cls` is the grain's class, if that declares state. An operator's request deletes the whole grain. With `if_unused`
    the request comes from one of three internal reminders instead, and `headers` identify which.
    """
    if not if_unused:  # an operator's request
        await _Deletion(context, cls).run(await _open_session(context, cls), keeps_keys=False)
    elif is_key_sweep(headers):  # the reminder that expires idempotency keys
        await _delete_expired_idempotency_keys(context, cls)
    elif name := resubscription_in(headers):  # the reminder that a handler's failed deletion has left
        if (session := await _open_session(context, cls)) is not None:
            await resubscribe(session, name)
    else:  # the reminder of `forget_after`
        await _delete_if_expired(context, cls, headers)


async def _delete_if_expired(context: ActivationView, cls: type | None, headers: Headers | None) -> None:
    """Delete a grain whose `forget_after` reminder has fired, unless it was used since then or still has work."""
    if not await confirm_expiry(context, headers):
        return
    session = await _open_session(context, cls)
    # `confirm_expiry` sees only the jobs that are stored with this grain. Another grain's job may have steps here.
    if session is not None and await session.journal.has_unfinished_steps():
        await postpone_expiry(context)
    else:
        await _Deletion(context, cls).run(session, keeps_keys=True)


async def _delete_expired_idempotency_keys(context: ActivationView, cls: type | None) -> None:
    context.check_fence()
    session = new_session(context, cls)
    versions = (await session.open()).index_versions
    # The state is not decoded, so this write cannot add the grain to a new index. It keeps the stored index versions.
    session.index = IndexWrite(versions) if versions else None
    await session.sweep_keys(is_active=False)


async def _open_session(context: ActivationView, cls: type | None) -> StateSession | None:
    """Read the grain's stored record, without decoding its state. None if the cluster has no state store."""
    await require_lease(context)
    session = None
    try:
        session = new_session(context, cls)
        await session.open()
    except ConfigError as error:
        if error.retryable:  # the database has refused a login
            raise
    return session


async def _kept_keys(session: StateSession, grain: GrainBase | None) -> Changes:
    """The changes that keep the grain's keys without their records. The caller holds the write lock."""
    changes = await KeySweep(session, session.keys).erasing()
    if session_of(grain) is not None:  # a class without state never looks a key up
        changes.add(key_of_deleting_call(session, grain))
    return changes


async def _add_erasure(session: StateSession, grain: GrainBase | None, final_write: Changes) -> None:
    """Make a deletion outside a transaction keep the keys that are stored when it has got the write lock."""
    if (earlier := session.in_doubt) is not None and not earlier.write.forgets:  # a deletion is resent instead
        await session.settle_before(final_write)
    erasure = await _kept_keys(session, grain)
    await erasure.apply_external()
    final_write.add(erasure)


class _Deletion:
    """Deletes one grain's data, and deactivates it. One final write deletes its state. *External* data, which that
    write cannot cover, goes first: the state lists the subscriptions and jobs that a retry after a failure must find.
    A *job* is a durable call. It is an entry in its sender's outbox, and is redelivered until that entry is removed.
    The grain's outbox keeps its jobs that are already due, and loses those that are due later. A *successor* is a job
    that a running job has scheduled under its own key, as a poller does. It is stored inside that job's outbox entry.
    """

    def __init__(self, context: ActivationView, cls: type | None, grain: GrainBase | None = None) -> None:
        """`cls` declares the grain's state, if it has any. `grain` is None if the grain is not active."""
        self._context, self._cls, self._grain = context, cls, grain
        self._grain_key = key_form(context.kind, context.identity)
        self._message = None if grain is None else TopicMessage.of(context)
        """The topic message whose handler deletes the grain."""
        self._reminder_store: ReminderStore | None = None
        with suppress(ConfigError):  # the cluster has no reminders
            self._reminder_store = REMINDERS.for_system(context.system).store

    async def run(self, session: StateSession | None, *, keeps_keys: bool) -> None:
        """Delete the grain now, or when its open transaction commits. `session` is None without a state store.

        The order allows a retry after a failure at any point:

        1. Collect in `final_write` what can be deleted atomically with the state.
        2. Delete the rest, such as subscriptions and jobs in the outboxes of other grains.
        3. Save `final_write`. Until then, the state still lists what step 2 must delete.
        """
        await require_lease(self._context)
        if session is None:
            await self._cancel_reminders(interrupted_jobs=(), keeps_keys=False)
            self._deactivate(None)
            return

        keeps_keys = keeps_keys and session.supports_keys and session.keys.can_stand_alone
        final_write = self._prepare_final_write(session, keeps_keys=keeps_keys)
        # The final write also deletes the records that deduplicate jobs. So each job that has run here, completely or
        # in part, must leave its outbox. Otherwise it would be redelivered, and run again on the empty grain.
        committed = await session.journal.done_jobs()  # finished here, but perhaps still in an outbox
        interrupted = await find_interrupted_jobs(session)  # started here, and not finished
        if self._has_reminders_with_state(session):  # then the final write can change this grain's own outbox
            await self._drop_later_successors(session.transaction, final_write)
            final_write.reminders |= await self._replace_job_with_successor(session.transaction)
            final_write.reminders |= dict.fromkeys(interrupted.in_own_outbox, ReminderWrite())  # empty means delete
        remaining_jobs = await self._start_removing_jobs(session, final_write, committed, interrupted.in_other_outboxes)

        # External deletions cannot be rolled back. So an open transaction makes them just before it commits.
        delete_external = partial(self._delete_external, session, interrupted.in_own_outbox, remaining_jobs)
        final_write.external.append(partial(delete_external, keeps_keys=keeps_keys))
        if (transaction := session.transaction) is None:
            await final_write.apply_external()
            if keeps_keys:  # a concurrent call can still add a key
                final_write.prepare = partial(_add_erasure, session, self._grain, final_write)
        else:
            self._warn_of_duplicate_jobs(transaction, keeps_keys=keeps_keys)
            if keeps_keys:
                final_write.add(await _kept_keys(session, self._grain))
                self._keep_receipt(session, transaction, final_write)
        await session.save(final_write)

    def _keep_receipt(self, session: StateSession, transaction: Transaction, final_write: Changes) -> None:
        """Make `final_write` store the receipt of the running job or topic message, which it would otherwise drop."""
        if handled := transaction.changes.handled:
            session.messages.keep_record(handled, final_write)
        elif transaction._has_acknowledged and (job := calling_outbox(self._context)) is not None:
            session.journal.keep_record(job, final_write)

    def _prepare_final_write(self, session: StateSession, *, keeps_keys: bool) -> Changes:
        """The changes that delete the state, and deactivate the grain once they are saved."""
        if not session.store.forgets_grains:
            raise ConfigError(
                f"state of {session.what}: {session.store!r} cannot delete a grain; expected `forgets_grains`, and a "
                "`write` that supports `Write.forgets`"
            )
        # The write names each map to delete. Lists and idempotency keys are stored as maps too.
        fields = () if self._cls is None else declarations_of(self._cls)
        maps = {field.name: MapWrite(clears=True) for field in fields if not field._is_value}
        if session.supports_keys:
            maps[KEYS] = MapWrite(clears=not keeps_keys)
        return Changes(maps=maps, forgets=True, saved=partial(self._deactivate, session))

    async def _drop_later_successors(self, transaction: Transaction | None, final_write: Changes) -> None:
        """Make `final_write` delete the successors that are not due yet, except those that `transaction` has stored.

        The entry of a due job survives the deletion. A successor inside it would survive too, and recreate the grain.
        """
        store, calling_job = REMINDERS.for_system(self._context.system).store, calling_outbox(self._context)
        for entry in await store.of_grain(self._grain_key):
            job = without_later_successor(entry, store.now_us)  # None if the entry has no such successor
            if job is None:
                continue
            if transaction is not None and job.name in transaction.reminders:
                continue  # the transaction changes this entry itself, and its change must not be overwritten
            if calling_job is not None and (calling_job.grain, calling_job.name) == (job.grain, job.name):
                # Rewrite the entry without its successor, on condition that its version is unchanged. That is safe for
                # the job that has requested the deletion: it waits for the deletion, so it cannot end before.
                write = ReminderWrite(job.due_us, job.due_us, job.plan, job.progress, before=job.version)
                final_write.reminders[job.name] = write
            else:
                # Any other job may end at any time, and a failed version check would reject the whole final write.
                # So its entry gets a separate write.
                final_write.external.append(partial(drop_later_successor, store, job.grain, job.name))

    async def _replace_job_with_successor(self, transaction: Transaction | None) -> dict[str, ReminderWrite]:
        """Return the outbox change that ends the calling job in the final write, if that job has a successor.

        Normally such a job stays in the outbox until its method returns, and a record in the grain's state rejects a
        duplicate until then. The final write deletes that record, so after a crash the job would run a second time.

        For example, a poller schedules its next run and calls `forget()` in one transaction. Its entry then becomes
        that next run. The result maps the entry's name to its new content, and an empty `ReminderWrite` deletes it.
        """
        stored = await self._acknowledged_keyed_job(transaction)
        if stored is None or transaction is None:  # only a job with a key can have a successor
            return {}
        # An entry's `plan` is the job's definition as JSON, and includes its successor.
        # The transaction may have changed the entry: by adding a successor, or by removing it, which leaves no plan.
        plan = transaction.reminders.get(stored.name, stored).plan
        if not plan or (successor := msgspec.json.decode(plan, type=Plan).successor) is None:
            return {}  # without a successor, the entry needs no further change

        is_due = successor.due_us <= REMINDERS.for_system(self._context.system).store.now_us
        is_from_this_transaction = plan != stored.plan
        if not (is_due or is_from_this_transaction):  # deleted with the grain, like any job that is due later
            return {stored.name: ReminderWrite()}
        due_us, progress = successor.due_us, successor.progress.as_text()
        return {stored.name: ReminderWrite(due_us, due_us, successor.plan.as_text(), progress, before=stored.version)}

    async def _acknowledged_keyed_job(self, transaction: Transaction | None) -> StoredReminder | None:
        """The entry of the calling job, if `transaction` marks it as done, and it has a key in this grain's outbox."""
        job, store = calling_outbox(self._context), self._reminder_store
        if transaction is None or not transaction._has_acknowledged or store is None:
            return None
        if job is None or job.grain != self._grain_key or not job.has_key:
            return None
        return await find_job(store, job)

    async def _start_removing_jobs(
        self, session: StateSession, final_write: Changes, committed: list[CallId], interrupted: list[CallId]
    ) -> list[CallId]:
        """Remove jobs that have run on this grain from their senders' outboxes, either now or as part of `final_write`.

        The `committed` jobs have finished, and the `interrupted` ones have partly run. Either would run again on the
        empty grain if it were redelivered. Returns the jobs that the caller must remove just before the final write.
        """
        holds_sql_connection = session.transaction is not None and session.transaction.transaction is not None
        if holds_sql_connection and self._has_reminders_with_state(session):
            # `tx.connection()` has taken a pooled connection, and a separate removal would need a second one. If many
            # transactions each waited for one, none could finish. So the final write removes the jobs instead.
            # Jobs with a key are the exception. The write removes entries by name, and a newer job with the same key
            # has the same name, so the write could remove the wrong job.
            jobs = committed + interrupted
            final_write.done_calls = [job for job in jobs if not job.has_key]
            return [job for job in jobs if job.has_key]
        # A committed job is finished whatever happens to the deletion, so it can go now. An interrupted one must
        # continue if the surrounding transaction is rolled back, so it stays until the commit.
        await self._remove_jobs(committed)
        return interrupted

    async def _delete_external(
        self, session: StateSession, own_jobs: set[str], other_jobs: list[CallId], *, keeps_keys: bool
    ) -> None:
        """Delete the data that the final write cannot cover. This runs just before that write.

        Topic subscriptions and `other_jobs` are always removed here. The grain's reminders, and the interrupted
        `own_jobs` in its outbox, are removed here only if they are not in the same database as its state.
        """
        context = self._context
        await require_lease(context)  # it may have expired since `run`, and no store fences these deletions
        if (message := self._message) and message.topic in session.topics:
            has_reminders_with_state = self._has_reminders_with_state(session)
            await schedule_resubscription(context, message, has_reminders_with_state=has_reminders_with_state)
        # A subscription inside a transaction takes effect even without a commit, so `topics` may not list it.
        for topic in {*session.topics, *session.topics_of_blocks}:
            pubsub = PUBSUB.for_system(context.system)
            await pubsub.unsubscribe(context.cluster, topic, context.cluster_identity, timeout=None)
        await self._remove_jobs(other_jobs)
        if not self._has_reminders_with_state(session):
            await self._cancel_reminders(interrupted_jobs=own_jobs, keeps_keys=keeps_keys)

    async def _remove_jobs(self, jobs: Sequence[CallId]) -> None:
        for start in range(0, len(jobs), PAGE_MAX):
            store = REMINDERS.for_system(self._context.system).store
            await asyncio.gather(*(remove_job(store, job) for job in jobs[start : start + PAGE_MAX]))

    async def _cancel_reminders(self, *, interrupted_jobs: Collection[str], keeps_keys: bool) -> None:
        """Cancel the grain's reminders and jobs one by one, for when no write of its state can delete them.

        A job that is already due is still delivered, like a call that was sent, unless `interrupted_jobs` names it.
        """
        store, grain = self._reminder_store, self._grain_key
        if store is None or not (entries := await store.of_grain(grain)):
            return
        now_us = await exact_time_us(store, grain)
        for entry in entries:
            if keeps_keys and entry.name == KEYS:  # their sweep
                continue
            if entry.name in interrupted_jobs or not entry.is_due_call(now_us):
                await store.cancel(grain, entry.name)
            elif without_later_successor(entry, now_us) is not None:  # the job stays, but its successor is not due yet
                await drop_later_successor(store, grain, entry.name)

    def _has_reminders_with_state(self, session: StateSession) -> bool:
        """True if reminders and jobs are in the database of the state, so that the final write can delete them."""
        return self._reminder_store is not None and session.keeps(self._reminder_store)

    def _deactivate(self, session: StateSession | None) -> None:
        if self._grain is not None:
            self._grain.__dbgrains_is_forgotten__ = True  # skips `on_stopping`
        if session is not None:  # reject further saves, which would bring a part of the grain back
            error = StateFencedError(f"Cannot save {session.what}: the grain was deleted. Nothing was written")
            session.enter(Ended(error))
            for value in session.values:
                value.discard_pending_save()
        self._context.deactivate()

    def _warn_of_duplicate_jobs(self, transaction: Transaction, *, keeps_keys: bool) -> None:
        """Warn if a transaction both deletes the grain and sends jobs ("outbox calls"), and may run again.

        For example, a topic handler sends a refund job and calls `forget()`. If the store cannot keep the receipt, a
        redelivery sends a second refund. So does a job from another grain.
        """
        context = self._context
        running_job = calling_outbox(context)
        is_job_of_other_grain = running_job is not None and running_job.grain != self._grain_key
        message = self._message if handles_message(transaction) else None
        has_receipt = keeps_keys and (message is not None or transaction._has_acknowledged)
        may_run_again = (is_job_of_other_grain or message is not None) and not has_receipt
        # `reminders` has the transaction's changes to jobs too, because both are kept in the reminder store.
        if may_run_again and any(stores_job(change) for change in transaction.reminders.values()):
            context.system.summary.warning(
                "forget in a topic handler or another grain's job: the transaction's outbox calls may be duplicated",
                {"identity": context.identity},
                kind=context.kind,
                help="move these calls and `forget` into another @transaction method, and call that by "
                "`self.outbox.call`",
            )
