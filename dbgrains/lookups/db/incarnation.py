"""Connects the components of the lookup for one member ID, and starts and stops them in a safe order."""

import asyncio
import itertools
from collections.abc import Mapping, Sequence
from itertools import batched

from dbgrains.concurrency.periodic import StopSignal
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.cluster.hard_fence import HardFence
from dbgrains.core.membership.heartbeat import GossipKeys
from dbgrains.errors import (
    HandshakeError,
    StorageError,
)
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logs.logger import get_logger
from dbgrains.lookups.db import lease as decide
from dbgrains.lookups.db.audit import Auditor
from dbgrains.lookups.db.claims import Claims, RecordReads, Releases, queued_requests_max
from dbgrains.lookups.db.cleanup import DeadProcessReaper, LeaseRevoker, Sweeper
from dbgrains.lookups.db.grant_status import GrantStatus
from dbgrains.lookups.db.lease_loop import LeaseLoop
from dbgrains.lookups.db.local_activations import LocalActivations
from dbgrains.lookups.db.orphans import Orphans
from dbgrains.lookups.db.reconcile import Reconciler
from dbgrains.lookups.db.shard import Shard
from dbgrains.lookups.db.storage import IdentityStorage
from dbgrains.lookups.process_lock import ProcessLock, lock_process
from dbgrains.model.identity import shard_of
from dbgrains.model.token_floor import floors_to_publish, merge_floors

log = get_logger(__name__)


class Incarnation:
    """One run of a member under one member ID, from `join` to `leave`. It holds a lease on every database shard. A
    *fence* enforces a lease inside the process: grains check it before each turn, and cannot run once it is shut.

    A blocked member rejoins as a new incarnation, which inherits the highest tokens seen so far.
    """

    def __init__(
        self,
        storage: IdentityStorage,
        services: ClusterServices,
        tokens_seen: Mapping[int, int],
        grant_status: GrantStatus,
    ) -> None:
        self.storage = storage
        self.services = services
        self.log = log.bind(cluster=services.cluster_name, member=services.member.id)
        self._grant_status = grant_status
        self._has_ended = False

        self.tasks = TaskSet(log)  # storage calls and reconciliation passes, which finish without being stopped
        self._loops = TaskSet(log)  # periodic work, which runs until `leave` stops it
        self._stop_loops = StopSignal()

        self._process_lock: ProcessLock | None = None  # lets members on this host detect that this process has died
        self._hard_fence: HardFence | None = None  # kills this process if it blocks the event loop past its lease
        if services.config.hard_fence == "kill":
            self._hard_fence = HardFence(services.clock.boottime, services.config.lease, self.log)

        self._nonce = f"{services.random.getrandbits(128):032x}"  # distinguishes processes with the same member ID
        self.request_numbers = itertools.count(1)  # the database recognizes retried and outdated claims by these
        self.activations = LocalActivations(services, self.tasks)
        self.shards = [self._new_shard(number, tokens_seen.get(number, 0)) for number in range(storage.shards)]
        self._token_exchange = TokenExchange(self.shards, services)
        self._sessions = [ShardSession(self, shard) for shard in self.shards]

    def session_for(self, key: str) -> ShardSession:
        """Return the session of the shard that stores the record of `key`."""
        return self._sessions[shard_of(key, len(self._sessions))]

    async def join(self) -> None:
        """Acquire the lease of every shard and start renewing. If this raises, call `leave`."""
        # Set up both before the first lease exists: each renewal arms the hard fence, and the lock lets other members
        # on this host end our leases early if this process dies.
        if self._hard_fence is not None:
            self._hard_fence.begin()
        self._process_lock = lock_process(self.services, self._nonce)

        # Let every attempt finish before raising the first error, so that `leave` finds no join in flight.
        attempts = [self._loops.spawn(self._try_join(session), "join") for session in self._sessions]
        await asyncio.wait(attempts)
        for attempt in attempts:
            if (error := attempt.result()) is not None:
                raise error
        self.update_grant_status()
        self._start_maintenance()

    async def leave(self) -> None:
        """Give up the ownership of all grains: stop them from running, end the leases, and then delete the database
        records that name this member as their owner. Called at shutdown, and after a failed `join`.
        """
        # After one TTL the leases have expired anyway. Half of the shutdown timeout is left for other components.
        config = self.services.config
        deadline = self.services.clock.now() + min(config.lease.ttl_s, config.shutdown_timeout_s / 2)

        # Stop renewing and claiming, and wait for the renewals that are in flight.
        self._stop_loops.set()
        for session in self._sessions:
            session.lease_loop.stop()
            session.claims.close()
        await self._loops.idle()

        # The fences must shut before the leases end, because other members can then activate the same grains.
        self._shut_all_fences("the member has left the cluster")
        await asyncio.wait([self.tasks.spawn(session.end_lease(), "end lease") for session in self._sessions])

        await self._release_records(deadline)
        if self._process_lock is not None:
            self._process_lock.release()
            self._process_lock = None

    def on_renewed(self, shard: Shard) -> None:
        """Update what spans all shards, after a renewal on one of them."""
        self._extend_hard_fence(shard)
        self.update_grant_status()
        self._token_exchange.exchange()

    def on_lost(self, reason: str) -> None:
        """Shut all fences and notify the cluster, once. Losing the lease on one shard ends the whole incarnation."""
        if not self._has_ended:
            self._shut_all_fences(reason)
            self.services.lost(reason)

    def update_grant_status(self) -> None:
        """Check whether new activations can start, once all shards have joined."""
        if all(session.has_joined for session in self._sessions):
            self._grant_status.update(self.shards, self.services.config.lease, self.log)

    def tokens_seen(self) -> dict[int, int]:
        """Return the highest token observed on each shard."""
        return {shard.number: shard.lease.token_seen for shard in self.shards}

    def _new_shard(self, number: int, token_seen: int) -> Shard:
        member_id, boottime = self.services.member.id, self.services.clock.boottime
        available_s = self.services.config.lease.available_s
        return Shard(number, member_id, self._nonce, boottime, token_seen=token_seen, available_s=available_s)

    async def _try_join(self, session: ShardSession) -> Exception | None:
        """Acquire the lease of one shard and start renewing it, without waiting for the other shards.

        An expected error is returned for `join` to raise. If this task raised it, `TaskSet` would log it as well.
        """
        try:
            await session.lease_loop.join()
        except (StorageError, HandshakeError) as error:
            return error
        session.has_joined = True
        self._extend_hard_fence(session.shard)
        self._loops.spawn(session.lease_loop.run(), "lease loop")
        return None

    def _start_maintenance(self) -> None:
        """Start the loops that audit this member's records, and clean up after dead and blocked members."""
        storage, services, stop = self.storage, self.services, self._stop_loops
        reconcilers = [session.reconciler for session in self._sessions]
        auditor = Auditor(reconcilers, services, self.activations, stop, batch_max=storage.batch_max)
        self._loops.spawn(Sweeper(self.shards, storage, services, stop).run(), "sweeper")
        self._loops.spawn(auditor.run(), "auditor")
        self._loops.spawn(LeaseRevoker(self.shards, storage, services, stop).run(), "lease revoker")
        if self._process_lock is not None:
            reaper = DeadProcessReaper(self._process_lock, storage, services, stop)
            self._loops.spawn(reaper.run(), "dead process reaper")

    def _extend_hard_fence(self, shard: Shard) -> None:
        if self._hard_fence is not None and not self._has_ended:
            self._hard_fence.renewed(shard.number, shard.lease.valid_until)

    def _shut_all_fences(self, reason: str) -> None:
        """End the incarnation locally, so that none of its grains can run again."""
        self._has_ended = True
        if self._hard_fence is not None:
            self._hard_fence.ended()
        for session in self._sessions:
            session.lease_loop.stop()
            session.shard.set_lease(decide.ended(session.shard.lease, reason))

    async def _release_records(self, deadline: float) -> None:
        """Send the pending releases, then delete all other records of this member.

        The leases have ended, so the records block no other member. Deleting them only frees database memory early.
        """
        for session in self._sessions:
            session.releases.retry()
        await self._finish_tasks(deadline)
        deletions = [
            self.tasks.spawn(session.delete_records_and_lease(deadline), "leave") for session in self._sessions
        ]
        await asyncio.wait(deletions)
        await self._finish_tasks(deadline)

    async def _finish_tasks(self, deadline: float) -> None:
        """Wait for pending storage calls. Releases that are still unsent at the deadline are dropped."""
        finished_in_time = await self.tasks.idle(deadline - self.services.clock.now())
        if not finished_in_time:
            for session in self._sessions:
                session.releases.give_up()
            await self.tasks.idle()


class ShardSession:
    """A member's work on one database shard: renewing its lease, and claiming, releasing, reading and reconciling the
    records that name the owners of grains.
    """

    def __init__(self, incarnation: Incarnation, shard: Shard) -> None:
        storage, services, tasks = incarnation.storage, incarnation.services, incarnation.tasks
        request_numbers = incarnation.request_numbers
        self._incarnation = incarnation
        self._storage = storage
        self._log = incarnation.log.bind(shard=shard.number)
        self.shard = shard
        self.has_joined = False

        # Operations that callers request.
        waiting_max = queued_requests_max(services.config)
        self.reads = RecordReads(shard.number, storage, tasks, waiting_max=waiting_max)
        self.releases = Releases(shard, storage, tasks)
        self.claims = Claims(
            shard, storage, tasks, self.releases, request_numbers, services.config.lease, waiting_max=waiting_max
        )

        # Background work. Each renewal starts the reconciler, if there is anything to reconcile.
        orphans = Orphans(shard, storage, services, self.claims)
        self.reconciler = Reconciler(
            shard, storage, services, incarnation.activations, orphans, self.releases, tasks, request_numbers
        )
        self.lease_loop = LeaseLoop(shard, storage, services, on_renewed=self._on_renewed, on_lost=incarnation.on_lost)

    async def end_lease(self) -> None:
        """End the lease, so that other members can claim the records that still name this member."""
        try:
            await self._storage.leave(self.shard.number, self.shard.member_id, self.shard.nonce)
        except StorageError as error:
            self._log.info("could not end the lease, it will expire", error=str(error))

    async def delete_records_and_lease(self, deadline: float) -> None:
        """Delete this member's remaining records and then its lease row, as the last step of leaving.

        A failure is only logged. The lease has ended, so other members ignore these records and delete them later.
        """
        shard, clock = self.shard, self._incarnation.services.clock
        cursor = 0
        try:
            while clock.now() < deadline:
                # On a shard that was never joined, records with this member ID belong to another process.
                if self.has_joined:
                    cursor = await self._release_page(cursor)
                if cursor == 0:  # no page is left
                    # `end_lease` made this call too, but the database keeps the lease row while records remain.
                    await self._storage.leave(shard.number, shard.member_id, shard.nonce)
                    return
            self._log.warning("left without releasing all records", error="out of time")
        except StorageError as error:
            self._log.warning("left without releasing all records", error=str(error))

    async def _release_page(self, cursor: int) -> int:
        """Release one page of this member's records, and return the next cursor."""
        shard, storage = self.shard, self._storage
        next_cursor, records = await storage.records_of(shard.number, shard.member_id, cursor)
        unique_records = list(dict(records).items())  # a page can list a key twice, but a batch must not
        for batch in batched(unique_records, storage.batch_max):
            await storage.release(shard.number, shard.member_id, batch)
        return next_cursor

    def _on_renewed(self) -> None:
        """Resume the work that waits for the database to respond."""
        self._incarnation.on_renewed(self.shard)
        self.releases.retry()
        self.reconciler.start_pass()


class TokenExchange:
    """Gossips the highest fencing tokens that members have seen, so that tokens keep increasing after data loss.

    Each renewal sends the highest token to the database, which grants none below it. See `model/token_floor.py`.
    """

    def __init__(self, shards: Sequence[Shard], services: ClusterServices) -> None:
        self._shards = shards
        self._services = services
        self._interval_s = services.config.lease.renew_interval_s
        self._due = 0.0

    def exchange(self) -> None:
        """Exchange tokens, about once per renewal interval. Called after a renewal on any shard."""
        now = self._services.clock.now()
        if now < self._due:
            return
        self._due = now + self._interval_s / 2  # renewals come a little early now and then
        told = merge_floors(self._services.said(GossipKeys.TOKENS), len(self._shards))
        for shard, token in zip(self._shards, told, strict=True):
            shard.observe(token)
        floors = floors_to_publish([shard.lease.token_seen for shard in self._shards], told)
        if floors is not None:
            self._services.say(GossipKeys.TOKENS, floors)
