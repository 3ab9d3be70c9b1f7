"""LimitGrain: the queue and the holders of one limit, whose name is its identity.

Members of different releases call these methods, and stored jobs name them. Each may come twice, or out of order.
"""

import asyncio
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Final, NamedTuple, cast

from dbgrains.api.grain import Grain
from dbgrains.core.activation.turns.queries import method_turns
from dbgrains.core.cluster.extensions import core_cluster
from dbgrains.core.grains.grain import idempotent, internal, reentrant
from dbgrains.jobs.queue.calls import running_job
from dbgrains.jobs.queue.job_entries import ended_jobs
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.queue.usage import Usage
from dbgrains.jobs.reminders.schedule import NEVER_US, SECOND_US, from_us
from dbgrains.model.identity import LIMIT_KIND, key_form
from dbgrains.state.commit.changes import Changes
from dbgrains.state.map import StateMap
from dbgrains.state.session import session_of
from dbgrains.state.transaction import transaction
from dbgrains.state.value import State
from dbgrains.workflows.cluster_limit.updates import Action, Update, UpdateQueue, repeatable_job
from dbgrains.workflows.names import RunName
from dbgrains.workflows.records import Ticket
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.model.topology import Topology
lazy from dbgrains.workflows.runs.run_grain import RunGrain

GRANTS_MAX: Final = 100
"""The grants that one transaction sends."""

SKIPS_MAX: Final = 2_000
"""The tickets of unhosted workflows that one transaction passes over."""

RECHECK_MIN_US: Final = 5 * SECOND_US
RECHECK_MAX_US: Final = 60 * SECOND_US
"""The interval at which a limit looks for their hosts. It grows with their absence."""

HOLDERS_SHOWN: Final = 10

AUDIT_MIN: Final = timedelta(minutes=1)
AUDIT_MAX: Final = timedelta(days=1)
AUDIT_PER_SLOT: Final = timedelta(seconds=0.1)


class Request(NamedTuple):
    run_id: str
    ticket: Ticket


class LimitGrain(Grain, kind=LIMIT_KIND, transactional=False):
    """One cluster-wide limit on concurrency and rate. Runs queue their *tickets* in `waiting`, and become `holders`
    when those are granted. A periodic *audit* recovers the slots of holders that have ended without a release.
    """

    usage = State(Usage, default=Usage())
    waiting = StateMap(str, Request)
    holders = StateMap(str, Request)
    """Both are sorted by the keys of their tickets."""
    wake_us = State(int, default=NEVER_US)
    """The due time of the reminder that calls `wake`."""

    def __init__(self, run_class: Callable[[str], type[RunGrain]]) -> None:
        self._run_class = run_class
        self._updates = UpdateQueue()
        self._unhosted: set[str] = set()
        """The workflows whose tickets were passed over, because no member hosts them."""
        self._unhosted_since_us = 0
        self._scan_from = ""
        """All tickets before this key are of those workflows, so that each release need not read them again."""
        self._topology: Topology | None = None
        self._unhosted_grants: set[str] = set()
        """The keys of the unconfirmed tickets whose runs have no host in that topology."""

    @internal
    @idempotent
    @reentrant
    @repeatable_job
    async def request(self, run_id: str, ticket: Ticket) -> None:
        await self._updates.commit(Update(Action.REQUEST, ticket, running_job(), run_id), self._apply)

    @internal
    @idempotent
    @transaction
    async def adopt_numbers(self, ticket: Ticket) -> None:
        """A grant has found edited code. Otherwise a backlog would keep its old numbers until another run arrives."""
        self.usage.value.adopt_numbers(ticket)
        await self._advance()

    @internal
    @idempotent
    @reentrant
    async def confirm(self, ticket: Ticket) -> None:
        """The ticket's run has entered its block."""
        await self._updates.commit(Update(Action.CONFIRM, ticket), self._apply)

    @internal
    @idempotent
    @reentrant
    @repeatable_job
    async def release(self, ticket: Ticket) -> None:
        """Remove a ticket, whether it waits or was granted."""
        await self._updates.commit(Update(Action.RELEASE, ticket, running_job()), self._apply)

    @internal
    @idempotent
    @transaction
    async def may_enter(self, ticket: Ticket) -> bool:
        """False if a late grant would exceed the rate. It is then sent again."""
        await self._follow_topology()
        due_us = self.usage.value.earliest_entry_us(ticket, self._unhosted_grants)
        now_us = self._now_us
        if due_us <= now_us or (holder := await self.holders.get(ticket.key)) is None:
            return True
        delay_us = SECOND_US if due_us == NEVER_US else due_us - now_us
        await self.outbox.call_later(delay_us / SECOND_US, self._run_of(holder).grant, ticket)
        return False

    @internal
    @transaction
    async def wake(self) -> None:
        self.wake_us.value = NEVER_US
        await self._advance()

    @internal
    @transaction
    async def audit(self, first: str = "") -> None:
        """Send each holder its grant again. A run that has ended without a release then returns its slot.

        That happens if the run's record has leftover tickets, or an operator has removed the run's data or its job.
        """
        sent = 0
        async for key, holder in self.holders.items(first):
            if sent == GRANTS_MAX:
                await self.outbox.call(self.audit, key)
                return
            await self._send_grant(holder)
            sent += 1
        if self.usage.value.has_holders:
            await self._schedule_audit()
        else:
            await self._advance()

    @internal
    @idempotent
    @reentrant
    async def oldest_holders(self) -> list[str]:
        """The ids of the first runs that have a grant."""
        run_ids: list[str] = []
        async for _, holder in self.holders.items():
            run_ids.append(holder.run_id)
            if len(run_ids) == HOLDERS_SHOWN:
                break
        return run_ids

    async def _apply(self, updates: Sequence[Update]) -> None:
        """Commit the updates in one transaction, together with the grants that they allow."""
        async with transaction(self) as block:
            # A job that is no longer stored is ignored: a failover may have undone the write of the run that sent it.
            gone, holders, waiting = await asyncio.gather(
                ended_jobs(
                    REMINDERS.for_system(self.context.system).store, [update.job for update in updates if update.job]
                ),
                self.holders.get_many(update.ticket.key for update in updates if update.action is not Action.CONFIRM),
                self.waiting.get_many(update.ticket.key for update in updates if update.action is Action.REQUEST),
            )
            usage, may_grant = self.usage.value, False
            for update in updates:
                if update.job in gone:
                    continue
                if update.job is not None:  # a duplicate's original may be on the primary only
                    block._require_write()
                ticket, key = update.ticket, update.ticket.key
                match update.action:
                    case Action.REQUEST:
                        if key not in holders and key not in waiting:
                            self._adopt_numbers(ticket, update.run_id)
                            self._scan_from = min(self._scan_from, key)
                            await self.waiting.put(key, Request(update.run_id, ticket))
                    case Action.CONFIRM:
                        usage.confirm(ticket, self._now_us)
                    case Action.RELEASE if key in holders:
                        del holders[key]
                        await self.holders.remove(key)
                        usage.release(ticket, self._now_us)
                    case Action.RELEASE:
                        await self.waiting.remove(key)
                may_grant |= update.action is not Action.REQUEST or usage.has_slot_for(ticket)
            if may_grant:  # otherwise a release will advance the queue
                await self._advance()

    def _adopt_numbers(self, ticket: Ticket, run_id: str) -> None:
        """The latest numbers apply, because they may come from a deployment. But two workflows may also disagree."""
        if conflicts := self.usage.value.conflicts_with(ticket):
            self.context.system.summary.warning(
                "a run has changed the numbers of a limit that is in use",
                {"limit": ticket.limit, "change": conflicts, "run": run_id},
                workflow=RunName.parse(run_id).kind,
                help="they now apply to all runs. Pass the same numbers wherever you use this name",
            )
        self.usage.value.adopt_numbers(ticket)

    async def _advance(self) -> None:
        """Grant what the limit allows. Then schedule the next call of this method, or delete an unused limit."""
        usage, now_us = self.usage.value, self._now_us
        had_holders, granted_before_us = usage.has_holders, usage.granted_us
        due_us = await self._grant_in_order(now_us)  # updates `usage`
        if usage.has_holders and not had_holders:
            await self._schedule_audit()  # each audit schedules the next one, as long as there are holders
        if due_us is None:  # the queue is empty
            # A holder's release calls this method. Without one, keep the state only while the rate depends on it.
            due_us = NEVER_US if usage.has_holders else usage.rate_expires_us
            # `forget` would drop the jobs of other running calls. If there are any, `wake` deletes the limit later.
            if due_us <= now_us and len(method_turns(cast("GrainCell", self.context))) == 1:
                await self.forget()
                return
            due_us = max(due_us, now_us)
        if is_sooner := due_us < self.wake_us.value:  # an earlier reminder can stay, because it calls this method too
            self.wake_us.value = due_us
            await self.reminders.set("wake", self.wake, at=from_us(due_us))
        has_granted = usage.granted_us != granted_before_us
        if is_sooner or has_granted:
            self._wake_queue_after_commit()  # so that the new reminder and grants do not wait for a poll

    async def _grant_in_order(self, now_us: int) -> int | None:
        """Returns the time at which the next ticket may be granted, or None if the queue is empty.

        A run that no member hosts could neither use nor return a slot. It is passed over, and keeps its place.
        """
        hosts_of = (await self._follow_topology()).hosting
        usage, sent, skipped = self.usage.value, 0, 0
        async for key, request in self.waiting.items(self._scan_from):
            if not hosts_of(workflow := RunName.parse(request.run_id).kind):
                if workflow not in self._unhosted:
                    self._unhosted.add(workflow)
                    self._unhosted_since_us = now_us
                if not sent:  # a rollback would put a granted ticket back
                    self._scan_from = key
                if (skipped := skipped + 1) == SKIPS_MAX:
                    return now_us
                continue
            due_us = max(usage.earliest_grant_us(request.ticket, self._unhosted_grants), now_us)
            if due_us == NEVER_US and usage.has_slot_for(request.ticket):
                return now_us + RECHECK_MIN_US  # it waits for a confirmation, which a crashed service never sends
            if due_us > now_us or sent == GRANTS_MAX:
                return min(due_us, self._recheck_us(now_us)) if self._unhosted else due_us
            usage.grant(request.ticket, now_us)
            await self.waiting.remove(key)
            await self.holders.put(key, request)
            await self._send_grant(request)
            sent += 1
        is_empty = not self._unhosted or await anext(self.waiting.items(), None) is None
        return None if is_empty else self._recheck_us(now_us)

    async def _follow_topology(self) -> Topology:
        """Update `_unhosted_grants`, and resend the grants if their host may be back: their jobs have backed off."""
        topology = core_cluster(self.context.system).member_list.topology
        if topology is not self._topology:
            unconfirmed = self.usage.value.unconfirmed
            before = unconfirmed if self._topology is None else self._unhosted_grants
            holders = [await self.holders.get(key) for key in sorted(unconfirmed)]
            self._unhosted_grants = {
                holder.ticket.key
                for holder in holders
                if holder and not topology.hosting(RunName.parse(holder.run_id).kind)
            }
            self._topology = topology
            has_new_host = any(map(topology.hosting, self._unhosted))
            if has_new_host:
                self._unhosted, self._scan_from = set(), ""
            if (has_new_host and self.usage.value.has_holders) or before - self._unhosted_grants:
                await self.outbox.call(self.audit)
        return topology

    def _recheck_us(self, now_us: int) -> int:
        return now_us + min(max(RECHECK_MIN_US, (now_us - self._unhosted_since_us) // 10), RECHECK_MAX_US)

    async def _send_grant(self, request: Request) -> None:
        await self.outbox.call(self._run_of(request).grant, request.ticket)

    def _run_of(self, request: Request) -> RunGrain:
        name = RunName.parse(request.run_id)
        return self.context.cluster.grain(self._run_class(name.kind), name.identity)

    async def _schedule_audit(self) -> None:
        """Audits are rarer if there are many holders, or if they stay for long."""
        usage = self.usage.value
        unchanged_for = timedelta(seconds=(self._now_us - usage.granted_us) / SECOND_US)
        delay = max(AUDIT_MIN, AUDIT_PER_SLOT * usage.slots_taken, unchanged_for)
        await self.reminders.set("audit", self.audit, after=min(delay, AUDIT_MAX))

    def _wake_queue_after_commit(self) -> None:
        """Otherwise each slot would stay unused until the queue of this grain's jobs polls the database."""
        reminders, session = REMINDERS.for_system(self.context.system), session_of(self)
        assert session is not None
        assert session.transaction is not None
        session.transaction.add(
            Changes(saved=partial(reminders.waker.wake_now, key_form(LIMIT_KIND, self.context.identity)))
        )

    @property
    def _now_us(self) -> int:
        return REMINDERS.for_system(self.context.system).store.now_us
