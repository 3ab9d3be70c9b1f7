"""Deletes everything that is stored for a grain, and deactivates it: `Grain.forget` and `forget_after`.

Values, maps, lists, reminders and jobs are deleted in one fenced write. The activation cannot write afterwards, because
a late save would bring part of the grain back. The next call activates a new grain.

Start with `_Deletion`. `interrupted_jobs` decides which jobs must not reach the new grain.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from dbgrains.errors import ConfigError, StateFencedError
from dbgrains.interfaces.capabilities import capabilities_of
from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import MapWrite, ReminderWrite
from dbgrains.model.identity import key_form, shard_of
from dbgrains.pubsub.slot import PUBSUB
from dbgrains.reminders.calls import CallId, calling_outbox
from dbgrains.reminders.job_entries import drop_later_successor, find_job, remove_job, without_later_successor
from dbgrains.reminders.job_steps.cleanup import requested_cleanup
from dbgrains.reminders.rules import Plan
from dbgrains.reminders.slot import REMINDERS
from dbgrains.reminders.store import Place, ReminderStore
from dbgrains.state.commit.changes import Changes, stores_job
from dbgrains.state.commit.writer import Ended
from dbgrains.state.declaration import declarations_of, new_session
from dbgrains.state.deletion.expiry import confirm_expiry, postpone_expiry
from dbgrains.state.deletion.interrupted_jobs import find_interrupted_jobs
from dbgrains.state.receipts.job_journal import PAGE_MAX
from dbgrains.state.receipts.message_dedup import handles_message
from dbgrains.state.receipts.stored_keys import KEYS, is_key_sweep
from dbgrains.state.session import StateSession, session_of

if TYPE_CHECKING:
    from dbgrains.actor.process import Headers
    from dbgrains.core.activation.activation import GrainCell
    from dbgrains.core.grains.context import GrainBase
    from dbgrains.state.commit.block import Block


async def forget(grain: Any) -> None:
    """Delete an active grain: see `Grain.forget`."""
    session = session_of(grain) or await _open_session(grain.context, type(grain))
    await _Deletion(grain.context, type(grain), grain).run(session)


async def forget_inactive(context: GrainCell, cls: type | None, headers: Headers | None, *, if_unused: bool) -> None:
    """Delete an inactive grain, or its expired data, without decoding its state or running its code.

    `cls` is the grain's class, if that declares state. An operator's request deletes the whole grain. With `if_unused`
    the request comes from one of three internal reminders instead, and `headers` identify which.
    """
    if not if_unused:  # an operator's request
        await _Deletion(context, cls).run(await _open_session(context, cls))
    elif is_key_sweep(headers):  # the reminder that expires idempotency keys
        await _delete_expired_idempotency_keys(context, cls)
    elif (ended_job := requested_cleanup(headers)) is not None:  # the reminder that deletes an ended job's records
        if (session := await _open_session(context, cls)) is not None:
            await session.journal.clean_up(ended_job)
    else:  # the reminder of `forget_after`
        await _delete_if_expired(context, cls, headers)


async def _delete_if_expired(context: GrainCell, cls: type | None, headers: Headers | None) -> None:
    """Delete a grain whose `forget_after` reminder has fired, unless it was used since then or still has work."""
    if not await confirm_expiry(context, headers):
        return
    session = await _open_session(context, cls)
    # `confirm_expiry` sees only the jobs that are stored with this grain. Another grain's job may be waiting here too.
    if session is not None and await session.job_steps.waiting_jobs():
        await postpone_expiry(context)
    else:
        await _Deletion(context, cls).run(session)


async def _delete_expired_idempotency_keys(context: GrainCell, cls: type | None) -> None:
    context.check_fence()
    session = new_session(context, cls)
    versions = (await session.open()).index_versions
    # The state is not decoded, so this write cannot add the grain to a new index. It keeps the stored index versions.
    session.index = IndexWrite(versions) if versions else None
    await session.sweep_keys()


async def _open_session(context: GrainCell, cls: type | None) -> StateSession | None:
    """Read the grain's stored record, without decoding its state. None if the cluster has no state store."""
    context.check_fence()
    session = None
    try:
        session = new_session(context, cls)
        await session.open()
    except ConfigError as error:
        if error.retryable:  # the database has refused a login
            raise
    return session


class _Deletion:
    """Deletes one grain's data, and deactivates it. One final write deletes its state. *External* data, which that
    write cannot cover, goes first: the state lists the subscriptions and jobs that a retry after a failure must find.
    """

    def __init__(self, context: GrainCell, cls: type | None, grain: GrainBase | None = None) -> None:
        """`cls` declares the grain's state, if it has any. `grain` is None if the grain is not active."""
        self._context, self._cls, self._grain = context, cls, grain
        self._grain_key = key_form(context.kind, context.identity)
        self._reminder_store: ReminderStore | None = None
        with suppress(ConfigError):  # the cluster has no reminders
            self._reminder_store = REMINDERS.for_system(context.system).store

    async def run(self, session: StateSession | None) -> None:
        """Delete the grain now, or when its open transaction commits. `session` is None without a state store."""
        self._context.check_fence()
        if session is None:
            await self._cancel_reminders(interrupted_jobs=())
            self._deactivate(None)
            return

        final_write = self._prepare_final_write(session)
        # The final write also deletes the records that deduplicate jobs. So each job that has run here, completely or
        # in part, must leave its outbox. Otherwise it would be redelivered, and run again on the empty grain.
        committed = await session.journal.done_jobs()
        interrupted = await find_interrupted_jobs(session)
        if self._has_reminders_with_state(session):
            await self._drop_later_successors(session.block, final_write)
            final_write.reminders |= await self._start_successor(session.block)
            final_write.reminders |= dict.fromkeys(interrupted.in_own_outbox, ReminderWrite())  # empty means delete
        remaining_jobs = await self._start_removing_jobs(session, final_write, committed, interrupted.in_other_outboxes)

        delete_external = partial(self._delete_external, session, interrupted.in_own_outbox, remaining_jobs)
        final_write.external.append(delete_external)  # it cannot be rolled back, so it waits for any commit
        if (transaction := session.block) is None:
            await final_write.apply_external()
        else:
            self._warn_if_not_exactly_once(transaction)
        await session.save(final_write)

    def _prepare_final_write(self, session: StateSession) -> Changes:
        """The changes that delete the state, and deactivate the grain once they are saved."""
        if not capabilities_of(session.store).forgets_grains:
            raise ConfigError(
                f"state of {session.what}: {session.store!r} cannot delete a grain; expected `forgets_grains`, and a "
                "`write` that supports `Write.forgets`"
            )
        # The write names each map to delete. Lists and idempotency keys are stored as maps too.
        fields = () if self._cls is None else declarations_of(self._cls)
        maps = {field.name: MapWrite(clears=True) for field in fields if not field._is_value}
        if session.supports_keys:
            maps[KEYS] = MapWrite(clears=True)
        return Changes(maps=maps, forgets=True, saved=partial(self._deactivate, session))

    async def _drop_later_successors(self, transaction: Block | None, final_write: Changes) -> None:
        """Make `final_write` delete the successors that are due later, except those that `transaction` has stored.

        A successor shares the entry of a job that is due, and that entry survives the deletion. Only the entry of the
        calling job is changed in the write itself. A queue may change any other one, which would fail the write.
        """
        store, calling_job = REMINDERS.for_system(self._context.system).store, calling_outbox(self._context)
        for entry in await store.of_grain(self._grain_key):
            job = without_later_successor(entry, store.now_us)
            if job is None or (transaction is not None and job.name in transaction.reminders):
                continue
            if calling_job is not None and (calling_job.grain, calling_job.name) == (job.grain, job.name):
                write = ReminderWrite(job.due_us, job.due_us, job.plan, job.progress, before=job.version)
                final_write.reminders[job.name] = write
            else:
                final_write.external.append(partial(drop_later_successor, store, job.grain, job.name))

    async def _start_successor(self, transaction: Block | None) -> dict[str, ReminderWrite]:
        """The change that replaces the grain's own job with its successor, if `transaction` acknowledges that job.

        Otherwise a job with a successor stays stored until its method returns. Until then only a journal record
        rejects a duplicate, and the final write deletes that record. Like any job, a successor that is due later is
        deleted, unless `transaction` itself has stored it.
        """
        job, store = calling_outbox(self._context), self._reminder_store
        if transaction is None or not transaction._has_acknowledged or store is None:
            return {}
        if job is None or job.grain != self._grain_key or not job.has_key:
            return {}
        if (stored := await find_job(store, job)) is None:
            return {}
        plan = transaction.reminders.get(job.name, stored).plan  # empty if the transaction removes the entry
        if not plan or (successor := msgspec.json.decode(plan, type=Plan).successor) is None:
            return {}
        if plan == stored.plan and successor.due_us > store.now_us:
            return {job.name: ReminderWrite()}
        due_us, progress = successor.due_us, successor.progress.as_text()
        return {job.name: ReminderWrite(due_us, due_us, successor.plan.as_text(), progress, before=stored.version)}

    async def _start_removing_jobs(
        self, session: StateSession, final_write: Changes, committed: list[CallId], interrupted: list[CallId]
    ) -> list[CallId]:
        """Remove jobs that have run on this grain from their senders' outboxes, either now or as part of `final_write`.

        The `committed` jobs have finished, and the `interrupted` ones have partly run. Returns the jobs that are left
        for the caller to remove just before the final write.
        """
        holds_sql_connection = session.block is not None and session.block.transaction is not None
        if holds_sql_connection and self._has_reminders_with_state(session):
            # A separate removal needs a second connection. Transactions that each wait for one would exhaust the pool.
            # But the write deletes by name, which could hit a newer job with the same key, so it skips jobs with keys.
            jobs = committed + interrupted
            final_write.done_calls = [job for job in jobs if not job.has_key]
            return [job for job in jobs if job.has_key]
        # A committed job is finished in any case. An interrupted one must continue if the deletion is rolled back.
        await self._remove_jobs(committed)
        return interrupted

    async def _delete_external(self, session: StateSession, own_jobs: set[str], other_jobs: list[CallId]) -> None:
        """Delete the data that the final write cannot cover. This runs just before that write.

        Topic subscriptions and `other_jobs` are always removed here. The grain's reminders, and the interrupted
        `own_jobs` in its outbox, are removed here only if they are not in the same database as its state.
        """
        context = self._context
        context.check_fence()  # the lease may have expired since `run`, and no store fences these deletions
        # A subscription inside a transaction takes effect even without a commit, so `topics` may not list it.
        for topic in {*session.topics, *session.topics_of_blocks}:
            pubsub = PUBSUB.for_system(context.system)
            await pubsub.unsubscribe(context.cluster, topic, context.cluster_identity, timeout=None)
        await self._remove_jobs(other_jobs)
        if not self._has_reminders_with_state(session):
            await self._cancel_reminders(interrupted_jobs=own_jobs)

    async def _remove_jobs(self, jobs: Sequence[CallId]) -> None:
        for start in range(0, len(jobs), PAGE_MAX):
            store = REMINDERS.for_system(self._context.system).store
            await asyncio.gather(*(remove_job(store, job) for job in jobs[start : start + PAGE_MAX]))

    async def _cancel_reminders(self, *, interrupted_jobs: Collection[str]) -> None:
        """Cancel the grain's reminders and jobs one by one, for when no write of its state can delete them.

        A job that is already due is still delivered, like a call that was sent, unless `interrupted_jobs` names it.
        """
        store, grain = self._reminder_store, self._grain_key
        if store is None or not (entries := await store.of_grain(grain)):
            return
        # This read is only for the database's exact time. `store.now_us` may lag, so a new job would not seem due.
        page = await store.due(shard_of(grain, store.queues), Place(), 1)
        for entry in entries:
            if entry.name in interrupted_jobs or not entry.is_due_call(page.now_us):
                await store.cancel(grain, entry.name)
            elif without_later_successor(entry, page.now_us) is not None:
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
        self._context._deactivate_deleted()

    def _warn_if_not_exactly_once(self, transaction: Block) -> None:
        """Warn if a transaction both deletes the grain and sends jobs ("outbox calls"), and may not run exactly once.

        For example, a topic handler sends a refund job and calls `forget()`. That also deletes the record that the
        message was handled, so a redelivery would send a second refund. The same happens in a job from another grain.
        A job from the grain's own outbox needs no such record, because the commit itself removes the job.
        """
        context = self._context
        running_job = calling_outbox(context)
        is_job_of_other_grain = running_job is not None and running_job.grain != self._grain_key
        may_run_again = is_job_of_other_grain or handles_message(transaction)
        # `reminders` has the transaction's changes to jobs too, because both are kept in the reminder store.
        if may_run_again and any(stores_job(change) for change in transaction.reminders.values()):
            context.system.summary.warning(
                "forget in a topic handler or another grain's job: the transaction's outbox calls may be lost or "
                "duplicated",
                {"identity": context.identity},
                kind=context.kind,
                help="move these calls and `forget` into another @transaction method, and call that by "
                "`self.outbox.call`",
            )
