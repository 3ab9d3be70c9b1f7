"""Cleanup after dead and blocked members.

Safety does not depend on this module: a dead member's lease expires, and other members then claim its records on
demand. Each class speeds up recovery or frees memory:

    Sweeper             deletes the records of members whose lease expired long ago
    LeaseRevoker        prevents blocked members from renewing their leases
    DeadProcessReaper   immediately ends the leases of processes on this host that a `ProcessLock` proves dead
"""

from itertools import islice
from typing import Final

from dbgrains.concurrency.periodic import StopSignal
from dbgrains.errors import StorageError
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logs.logger import get_logger
from dbgrains.lookups.db.lease import reason_not_to_claim
from dbgrains.lookups.db.shard import Shard
from dbgrains.lookups.db.storage import IdentityStorage, SweepCode
from dbgrains.lookups.process_lock import LockOwner, ProcessLock

SWEPT_PER_S_MAX: Final = 2_000
"""Rate limit per member, so that sweeping a large member causes no load spike."""

BLOCKED_MAX: Final = 1_024
"""Limit on pending revocations. The oldest are dropped first, because their leases have most likely expired."""

REAPED_PER_ROUND_MAX: Final = 16
"""Limit on dead processes handled in one round. The rest wait for the next round."""

log = get_logger(__name__)


class Sweeper:
    """Deletes the records of dead members on all shards, about every `sweep_grace_s`. Concurrent sweeps are safe."""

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
        """Sweep until stopped. Jitter keeps the members from sweeping simultaneously."""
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
        swept = 0
        left_before: int | None = None
        while True:
            reply = await self._storage.sweep(shard.number, owner, self._grace_s)
            swept += reply.deleted
            if reply.code is not SweepCode.DONE or reply.left == 0:
                break
            if left_before is not None and reply.left >= left_before:
                break  # no progress; the next round tries again
            left_before = reply.left
            if not await self._stop.pause(max(1, reply.deleted) / SWEPT_PER_S_MAX):
                break
        if swept:
            self._log.info("swept a dead member's records", shard=shard.number, owner=owner, records=swept)


class LeaseRevoker:
    """Prevents blocked members from renewing their leases, on all shards.

    A member that is partitioned from its peers may still reach the database. It would keep renewing its lease, and its
    grains would be unreachable until the partition heals. So members mark a blocked member's lease as killed (KILL).
    The current lease is not shortened, so the blocked member still stops before another can activate its grains. Its
    next renewal fails, and it drops its grains and rejoins under a new ID.

    Every member sends the idempotent KILL, because the member that decided on the block may crash. A member sends it
    only while its own lease is valid: otherwise it may be the partitioned one.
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
        """Revoke leases until stopped. Failed revocations are retried in the next round."""
        while await self._stop.pause(self._interval_s):
            members = list(islice(self._blocked, self._storage.batch_max))
            if not members:
                continue
            revoked_everywhere = True
            for shard in self._shards:
                if not await self._try_revoke(shard, members):
                    revoked_everywhere = False
            if revoked_everywhere:
                for member in members:
                    self._blocked.pop(member, None)

    def _block(self, member_id: str) -> None:
        self._blocked[member_id] = None
        if len(self._blocked) > BLOCKED_MAX:
            del self._blocked[next(iter(self._blocked))]

    async def _try_revoke(self, shard: Shard, members: list[str]) -> bool:
        """Revoke leases on one shard. Return False if the call failed or this member has no valid lease."""
        if reason_not_to_claim(shard.lease, shard.boottime()) is not None:
            return False
        try:
            left_s = await self._storage.kill(shard.number, members, None)
        except StorageError as error:
            self._log.info("blocked members may still renew", shard=shard.number, peers=members, error=str(error))
            return False
        for member, seconds in zip(members, left_s or (), strict=False):
            if seconds > 0:
                self._log.info(
                    "blocked member may not renew",
                    shard=shard.number,
                    peer=member,
                    lease_left_s=round(seconds, 3),
                    help="the peer was declared dead. Its grains can be activated elsewhere when its lease expires",
                )
        return True


class DeadProcessReaper:
    """Ends the leases of dead member processes on this host without waiting for them to expire.

    It checks at startup, when it usually finds its predecessor, and then once per renewal interval.
    """

    def __init__(
        self, lock: ProcessLock, storage: IdentityStorage, services: ClusterServices, stop: StopSignal
    ) -> None:
        self._lock = lock
        self._storage = storage
        self._services = services
        self._stop = stop
        self._retired: set[LockOwner] = set()
        self._log = log.bind(cluster=services.cluster_name, member=services.member.id)

    async def run(self) -> None:
        await self._reap()
        while await self._stop.pause(self._services.config.lease.renew_interval_s):
            await self._reap()

    async def _reap(self) -> None:
        dead = self._lock.dead()
        shards = range(self._storage.shards)
        # Lock files keep naming dead processes. Remember the retired ones for as long, to retire each only once.
        self._retired &= dead
        for owner in list(dead - self._retired)[:REAPED_PER_ROUND_MAX]:
            try:
                had_leases = [await self._storage.retire(shard, owner.member_id, owner.nonce) for shard in shards]
            except StorageError as error:
                self._log.info("a dead member is not retired yet", retired=owner.member_id, error=str(error))
                return
            self._retired.add(owner)
            if any(had_leases):
                self._log.warning(
                    "retired a dead member of this host",
                    retired=owner.member_id,
                    help="its process has exited, so its lease was ended early to let other members take over",
                )
