"""Removes what dead members left in the database, and lets no blocked member renew its lease.

Safety does not depend on this module: a member's lease runs out by itself, and its records are then claimed one by one
when they are needed. Each class shortens a wait or frees memory:

    Sweeper             deletes the records of members whose lease ran out long ago
    LeaseRevoker        forbids members that the cluster has blocked to renew their leases
    DeadProcessReaper   ends the leases of dead processes of this host at once, on proof by a `ProcessLock`
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from dbgrains.errors import ConfigError, StorageError
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logger import get_logger
from dbgrains.lookups.db.lease import refusal
from dbgrains.lookups.db.process_lock import DeadProcess, ProcessLock
from dbgrains.lookups.db.shard import Shard
from dbgrains.lookups.db.storage import IdentityStorage, SweepCode
from dbgrains.util.periodic import StopSignal

SWEPT_PER_S_MAX: Final = 2_000
"""Records that a member deletes per second, so that the records of a large member are no burst."""

BLOCKED_MAX: Final = 1_024
"""Blocked members whose leases are yet to be revoked. The oldest are dropped first: their leases are the most likely to
have ended."""

REAPED_PER_ROUND_MAX: Final = 16
"""Dead processes of one round. Further ones are found in the next round."""

log = get_logger(__name__)


class Sweeper:
    """Deletes the records of dead members on all shards, at random intervals of about `sweep_grace_s`.

    Any member may do this at any time, and two at once do no harm.
    """

    def __init__(
        self, shards: list[Shard], storage: IdentityStorage, services: ClusterServices, stop: StopSignal
    ) -> None:
        self._shards = shards
        self._storage = storage
        self._services = services
        self._grace_s = services.config.lease.sweep_grace_s
        self._stop = stop
        self._log = log.bind(cluster=services.cluster_name, member=services.member.id)

    async def run(self) -> None:
        """Sweep until stopped. Random intervals keep the members from sweeping all at once."""
        while await self._stop.pause(self._services.random.uniform(0.5, 1.5) * self._grace_s):
            for shard in self._shards:
                try:
                    await self._sweep(shard)
                except StorageError as error:
                    self._log.info("sweep interrupted", shard=shard.number, error=str(error))

    async def _sweep(self, shard: Shard) -> None:
        for owner in await self._storage.expired_members(shard.number, self._grace_s):
            if owner != shard.member_id:
                await self._sweep_member(shard, owner)

    async def _sweep_member(self, shard: Shard, owner: str) -> None:
        swept, left = 0, None
        while True:
            reply = await self._storage.sweep(shard.number, owner, self._grace_s)
            swept += reply.deleted
            if reply.code is not SweepCode.DONE or reply.left == 0 or (left is not None and reply.left >= left):
                break  # closed for now, alive after all, finished, or swept by another member meanwhile
            left = reply.left
            if not await self._stop.pause(max(1, reply.deleted) / SWEPT_PER_S_MAX):
                break
        if swept:
            self._log.info("swept a dead member's records", shard=shard.number, owner=owner, records=swept)


class LeaseRevoker:
    """Forbids blocked members to renew their leases, on all shards.

    A member that its peers can't reach may still reach the database. It would renew its lease and keep its grains, and
    no caller could reach them until the network is repaired. So each member that learns of a block forbids the blocked
    member to renew (KILL). The running lease is not shortened: the blocked member still stops before another one can
    start its grains. Then its identities are free. The blocked member learns of it from the database, drops its grains
    and joins again under another id.

    Every member does this, because the one that decided on the block may be gone the next moment, and a repeated KILL
    changes nothing. But a member does it only while its own lease runs: if it is cut off from the database itself, it
    must not judge the leases of others.
    """

    def __init__(
        self, shards: list[Shard], storage: IdentityStorage, services: ClusterServices, stop: StopSignal
    ) -> None:
        self._shards = shards
        self._storage = storage
        self._interval_s = services.config.lease.renew_interval_s
        self._stop = stop
        self._blocked: dict[str, None] = {}
        self._log = log.bind(cluster=services.cluster_name, member=services.member.id)
        services.on_block(self._block)

    async def run(self) -> None:
        """Revoke until stopped. Members for which the database did not answer are tried again in the next round."""
        while await self._stop.pause(self._interval_s):
            members = list(islice(self._blocked, self._storage.batch_max))
            if members and all([await self._revoke(shard, members) for shard in self._shards]):
                for member in members:
                    self._blocked.pop(member, None)

    def _block(self, member_id: str) -> None:
        self._blocked[member_id] = None
        if len(self._blocked) > BLOCKED_MAX:
            del self._blocked[next(iter(self._blocked))]

    async def _revoke(self, shard: Shard, members: list[str]) -> bool:
        """Forbid it on one shard. False when the database did not answer, or must not be asked."""
        if refusal(shard.lease, shard.boottime()) is not None:
            return False
        try:
            left_s = await self._storage.kill(shard.number, members, None)
        except StorageError as error:
            self._log.info("blocked members may still renew", shard=shard.number, peers=members, error=str(error))
            return False
        for member, seconds in zip(members, left_s or (), strict=False):
            if seconds > 0:
                self._log.info(
                    "blocked member may not renew", shard=shard.number, peer=member, lease_left_s=round(seconds, 3)
                )
        return True


class DeadProcessReaper:
    """Ends the leases of dead member processes of this host, which would otherwise have to run out.

    The proof of death is a `ProcessLock`. Dead processes are looked for when this process takes its own lock, which
    usually belonged to its predecessor, and then once per renewal interval. Needs `process_lock_folder`.
    """

    def __init__(self, storage: IdentityStorage, services: ClusterServices, stop: StopSignal) -> None:
        folder = services.config.process_lock_folder
        assert folder is not None
        self._storage = storage
        self._services = services
        self._stop = stop
        self._lock = ProcessLock(folder, services.cluster_name)
        self._log = log.bind(cluster=services.cluster_name, member=services.member.id)

    async def start(self, nonce: str) -> None:
        """Take a lock for this incarnation, and retire its former owner. Raises ConfigError if no lock is free."""
        for dead in self._lock.acquire(self._services.member.id, nonce):
            await self._retire(dead)

    async def run(self) -> None:
        while await self._stop.pause(self._services.config.lease.renew_interval_s):
            try:
                for number, dead in enumerate(self._lock.dead(), 1):
                    await self._retire(dead)
                    if number == REAPED_PER_ROUND_MAX:
                        break
            except ConfigError as error:
                self._log.warning("locks of dead processes cannot be read", error=str(error))

    def stop(self) -> None:
        """Release the lock. This incarnation has given its leases back."""
        self._lock.release()

    async def _retire(self, dead: DeadProcess) -> None:
        done = False
        try:
            for shard in range(self._storage.shards):
                await self._storage.retire(shard, dead.member_id, dead.nonce)
            done = True
            self._log.warning("retired a dead member of this host", retired=dead.member_id)
        except StorageError as error:
            self._log.info("a dead member is not retired yet", retired=dead.member_id, error=str(error))
        finally:
            self._lock.settled(dead, done=done)
