"""The periodic audit, which detects records that were changed from outside or left behind."""

from collections.abc import Sequence
from itertools import batched
from typing import Final

from dbgrains.actor.fence import Fence
from dbgrains.concurrency.periodic import StopSignal
from dbgrains.concurrency.time_slice import TURNS_PER_STEP, paced
from dbgrains.errors import StorageError
from dbgrains.interfaces.plugins import Activation, ClusterServices
from dbgrains.logs.log_summary import LogSummary
from dbgrains.logs.logger import get_logger
from dbgrains.lookups.db.lease import ReassertCode
from dbgrains.lookups.db.local_activations import ActivationsByFence, LocalActivations
from dbgrains.lookups.db.reconcile import Reconciler

AUDIT_PERIOD_S: Final = 60.0
"""Target time for auditing every record: half between rounds, half for a round. A member with more than about 15,000
activations takes longer.
"""

VERIFICATION_S: Final = AUDIT_PERIOD_S / 4
"""Time over which a round spreads its checks of activations. The rest of the round is for orphaned records."""

AUDITED_PER_S_MAX: Final = 1_000
"""Rate limit for the audit, which bounds the CPU cost of idle grains."""

PAGE_PAUSE_S: Final = 0.1
"""Delay between pages of a few hundred keys, to limit CPU use."""

log = get_logger(__name__)


class Auditor:
    """Periodically checks that every activation on this member has its ownership record in the database, and that
    every record of this member has an activation.

    The protocol never loses the record of an active grain, but an operator can delete the key or the server can drop
    it. Another member could then claim the identity, so the auditor drops the activation.

    A record without an activation remains if all replies to a claim were lost, or a release was abandoned. It pins the
    identity to this member, which may be full, so the auditor releases it.

    Records that are about to be restored after data loss are not mistaken for deleted ones: the database rejects
    requests that carry an old generation.
    """

    def __init__(
        self,
        reconcilers: Sequence[Reconciler],
        services: ClusterServices,
        activations: LocalActivations,
        stop: StopSignal,
        *,
        batch_max: int,
    ) -> None:
        self._reconcilers = reconcilers
        self._services = services
        self._activations = activations
        self._stop = stop
        self._batch_max = batch_max
        self._log = log.bind(cluster=services.cluster_name, member=services.member.id)
        self._summary = LogSummary(self._log)

    async def run(self) -> None:
        """Audit in rounds until stopped. Jitter keeps the members from auditing simultaneously."""
        try:
            while await self._stop.pause(self._services.random.uniform(0.3, 0.5) * AUDIT_PERIOD_S):
                activations = await self._activations.by_fence()
                await self._drop_permanently_fenced(activations)
                if not await self._verify_activations(activations):
                    return
                if not await self._release_orphans():
                    return
        finally:
            self._summary.close()

    async def _drop_permanently_fenced(self, snapshot: ActivationsByFence) -> None:
        """Drop the activations that would otherwise stay suspended forever.

        An activation runs only while lease renewals keep its fence open. After a lease expiry or data loss, the
        reconciler moves activations to a new fence and discards the old one. This finds any that it missed.
        """
        suspects: list[Activation] = []
        for fence, activations in snapshot.items():
            if self._is_shut_permanently(fence):
                suspects.extend(activations)
        async for activation in paced(suspects, TURNS_PER_STEP):
            # Check again: the activation may have moved to another fence since the snapshot.
            if activation.fence is not None and self._is_shut_permanently(activation.fence):
                self._services.drop(activation, "its ownership was not confirmed after a lease expiry or data loss")

    def _is_shut_permanently(self, fence: Fence) -> bool:
        """Return True if no shard tracks the fence any more, so that no lease renewal can reopen it."""
        return all(reconciler.shard.era_of(fence) is None for reconciler in self._reconcilers)

    async def _verify_activations(self, snapshot: ActivationsByFence) -> bool:
        """Check the activations' records, pausing between batches to limit the load. Return False if stopped."""
        work: list[tuple[Reconciler, Sequence[Activation]]] = []
        for reconciler in self._reconcilers:
            # A shard replaces its fence after a lease expiry or data loss. Its reconciler is already checking the
            # activations from before that, so audit only those with the current fence.
            activations = snapshot.get(reconciler.shard.fence, ())
            work.extend((reconciler, batch) for batch in batched(activations, self._batch_max))

        for reconciler, batch in work:
            try:
                await self._verify_batch(reconciler, batch)
            except StorageError as error:  # the next round checks this batch again
                self._log.info("audit interrupted", shard=reconciler.shard.number, error=str(error))
            # Spread the batches evenly over VERIFICATION_S, but take longer if that would exceed the rate limit.
            even_pause_s = VERIFICATION_S / len(work)
            rate_limit_pause_s = len(batch) / AUDITED_PER_S_MAX
            if not await self._stop.pause(max(even_pause_s, rate_limit_pause_s)):
                return False
        return True

    async def _verify_batch(self, reconciler: Reconciler, batch: Sequence[Activation]) -> None:
        """Check the records of one batch without changing them, and drop each activation whose record is no longer
        ours. Another member could activate the same grain, or already has.
        """
        fence_at_send = reconciler.shard.fence
        activations = self._activations.still_using(fence_at_send, batch)
        codes = await reconciler.reassert(activations, restore=False)
        was_lease_interrupted = reconciler.shard.fence is not fence_at_send
        if codes is None or was_lease_interrupted:
            # The lease expired or the database lost data. The reconciler takes over, and may yet restore the records.
            return

        for activation, code in zip(activations, codes, strict=False):
            # An activation that stopped during the request has released its own record, which is not an error.
            if code is ReassertCode.LOST and self._activations.is_live(activation):
                identity = activation.cluster_identity
                details = {"identity": identity.identity, "token": activation.token}
                self._summary.error("record is missing or has another owner", details, kind=identity.kind)
                self._services.drop(activation, "its record was removed or changed from outside")

    async def _release_orphans(self) -> bool:
        """Release the records without an activation on every shard, pausing between pages. Return False if stopped."""
        for reconciler in self._reconcilers:
            cursor = 0
            while True:
                try:
                    page = await reconciler.orphans.release_page(cursor)
                except StorageError as error:
                    self._log.info("audit interrupted", shard=reconciler.shard.number, error=str(error))
                    break  # the next round checks this shard again
                if not await self._stop.pause(PAGE_PAUSE_S):
                    return False
                cursor = page.next_cursor
                if cursor == 0:  # that was the last page
                    break
        return True
