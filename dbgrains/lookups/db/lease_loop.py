"""The loop that renews a member's lease on one shard, and its reaction to a database outage.

`lease` interprets the replies, and `shard` applies the result to the fences.
"""

import asyncio
import math
from collections.abc import Callable

from dbgrains.core.cluster.data_loss import POSSIBLE_DATA_LOSS
from dbgrains.errors import HandshakeError, StorageError, StorageUnavailableError
from dbgrains.errors.failure_text import failure_fields
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logs.logger import Logger, get_logger
from dbgrains.lookups.db import lease as decide
from dbgrains.lookups.db.lease import (
    DropAll,
    LeaseCode,
    LeaseReply,
    Lost,
    Phase,
    Rejoin,
    Restore,
    Step,
    Verify,
)
from dbgrains.lookups.db.shard import Shard
from dbgrains.lookups.db.storage import IdentityStorage
from dbgrains.util.clock import SHORTEST_TIMER_S

log = get_logger(__name__)


class LeaseLoop:
    """Acquires a member's lease on one database shard and keeps renewing it. The member's grains on that shard are
    suspended whenever the lease has expired.

    The loop does nothing else, so other storage calls cannot delay a renewal. Claims, releases and re-assertion run in
    their own tasks, and request an early renewal with `Shard.renew_now`.

    The boottime is read *before* a request is sent. The database extends the lease later than that, so the lease always
    expires locally first, however long the reply is delayed.
    """

    def __init__(
        self,
        shard: Shard,
        storage: IdentityStorage,
        services: ClusterServices,
        *,
        on_renewed: Callable[[], None],
        on_lost: Callable[[str], None],
    ) -> None:
        self._shard = shard
        self._storage = storage
        self._services = services
        self._config = services.config.lease
        self._address = services.member.address
        self._on_renewed = on_renewed
        self._on_lost = on_lost
        self._log = log.bind(cluster=services.cluster_name, member=shard.member_id, shard=shard.number)
        self._stopping = False
        self._outage = _OutageHandler(shard, services, self._log)

    async def join(self) -> None:
        """Acquire the lease. Raises HandshakeError if the database rejects this member ID.

        If the database is unavailable, this retries for one lease duration and then raises the last error.
        """
        shard, config, clock = self._shard, self._config, self._services.clock
        deadline = clock.now() + config.ttl_s
        retry_delay_s = decide.retry_delay_s(config)
        while not self._stopping:
            sent_at = shard.boottime()  # the lease is measured from the request, so it expires here first
            try:
                reply = await self._send_join()
            except StorageUnavailableError:
                if clock.now() + retry_delay_s >= deadline:
                    raise
                await self._sleep(retry_delay_s)
                continue
            if reply.code is not LeaseCode.OK:
                raise HandshakeError(
                    f"cluster {self._services.cluster_name!r}: member {shard.member_id} cannot join shard "
                    f"{shard.number}: the storage answered {reply.code.value}; join with a new member ID"
                )
            step = decide.renewed(shard.lease, sent_at, reply, shard.boottime(), config)
            shard.set_lease(step.lease)  # the first lease has no grains to check, so `step.actions` is empty
            return

    async def run(self) -> None:
        """Renew at a fixed interval until the loop is stopped or the lease is lost permanently."""
        shard = self._shard
        while await self._wait_until_due():
            database_responded = await self._renew_without_raising()
            shard.wake_renewal_waiters()
            if shard.lease.phase is Phase.ENDED:
                break
            # Requests for suspended grains are queued while the database responds, and rejected during an outage.
            if database_responded:
                self._outage.stop_rejecting_requests()
                self._on_renewed()
            else:
                self._outage.reject_requests_when_due()

        # No renewal follows, so leave no timer running and no task waiting for one.
        self._outage.stop_rejecting_requests()
        shard.wake_renewal_waiters()

    def stop(self) -> None:
        """Stop after the in-flight renewal, without ending the lease."""
        self._stopping = True
        self._shard.renewal_due.set()

    async def _wait_until_due(self) -> bool:
        """Wait until the next renewal is due. False when the loop was stopped."""
        now = self._shard.boottime()
        await self._sleep(decide.next_attempt_at(self._shard.lease, now, self._config) - now)
        return not self._stopping

    async def _renew_without_raising(self) -> bool:
        """Treat an unexpected error as a failed renewal. If it ended the loop, the grains would stay suspended."""
        try:
            return await self._renew()
        except Exception as error:  # noqa: BLE001 - logged below
            self._log.error("renewal failed in an unexpected way", **failure_fields(error))
            self._shard.set_lease(decide.failed(self._shard.lease))
            return False

    async def _renew(self) -> bool:
        """Make one attempt to renew, and apply its outcome to the lease. Return True if the database responded."""
        shard = self._shard
        try:
            step = await self._request_renewal()
        except StorageError as error:
            shard.set_lease(decide.failed(shard.lease))
            self._outage.renewal_failed(error)
            return False
        shard.set_lease(step.lease)
        self._outage.database_responded()
        for action in step.actions:
            self._report(action)
        return True

    async def _request_renewal(self) -> Step:
        """Ask the database to extend the lease, and return the resulting lease and actions without applying them."""
        shard, config = self._shard, self._config
        # While this member restores its records after data loss, it asks the database to extend the quarantine: the
        # period in which no other member can claim those grains.
        extends_quarantine = shard.lease.reconciling
        sent_at = shard.boottime()  # the lease is measured from the request, so it expires here first
        reply = await self._storage.renew(
            shard.number,
            shard.member_id,
            shard.nonce,
            token_seen=shard.lease.token_seen,
            generation=shard.lease.generation,
            more=extends_quarantine,
        )
        step = decide.renewed(
            shard.lease, sent_at, reply, shard.boottime(), config, extends_quarantine=extends_quarantine
        )
        if Rejoin() in step.actions:
            # The database lost the lease with its data. Joining recreates it, and takes the place of the renewal.
            sent_at = shard.boottime()
            reply = await self._send_join()
            step = decide.renewed(shard.lease, sent_at, reply, shard.boottime(), config)
        shard.latency_s = shard.boottime() - sent_at
        return step

    async def _send_join(self) -> LeaseReply:
        shard = self._shard
        return await self._storage.join(
            shard.number, shard.member_id, shard.nonce, self._address, shard.lease.token_seen
        )

    def _report(self, action: decide.Action) -> None:
        """Log an unusual outcome of a renewal, and notify the cluster.

        Grains that must not run are already suspended. `Reconciler` later decides which of them resume.
        """
        match action:
            case Restore(confirm_by):  # data may be lost, but the lease is valid, so the grains keep running
                window_s = round(confirm_by - self._shard.boottime(), 3)
                self._log.warning(
                    "storage history broke, re-asserting what runs",
                    within_s=window_s,
                    help="the database may have lost data in a restart, failover or flush. Active grains keep running "
                    "while this member restores their ownership records",
                )
                self._services.notify(POSSIBLE_DATA_LOSS, "the database may have lost data; restoring records")
            case Verify():  # the lease had expired, so other members may have taken over grains
                self._log.warning(
                    "lease had lapsed, verifying suspended grains",
                    help="the lease expired before it was renewed. Each grain resumes if this member still owns it",
                )
                self._services.notify("lease is back", "suspended grains are verified")
            case DropAll(reason):  # data loss and an expired lease leave no proof of ownership
                self._log.error("dropping all grains of the shard", reason=reason)
                self._services.notify("grains dropped", reason)
                self._services.notify(POSSIBLE_DATA_LOSS, "the database may have lost data")
            case Lost(reason):  # the database permanently rejects this member ID
                self._log.error(
                    "incarnation lost",
                    reason=reason,
                    help="the database no longer accepts this member ID, so this member gives up all of its grains",
                )
                self._on_lost(reason)
            case Rejoin():
                pass  # `_request_renewal` has already rejoined, and JOIN never returns LOST_DATA

    async def _sleep(self, seconds: float) -> None:
        """Sleep for `seconds`, or until `Shard.renew_now` or `stop` is called. A call made earlier skips the sleep."""
        due = self._shard.renewal_due
        if seconds > 0 and not due.is_set():
            timer = asyncio.get_running_loop().call_later(seconds, due.set)
            try:
                await due.wait()
            finally:
                timer.cancel()
        due.clear()


class _OutageHandler:
    """Reacts to failing lease renewals. It logs the outage, and once the grains have been suspended for a while, it
    rejects their requests, so that the callers do not wait until they time out.
    """

    def __init__(self, shard: Shard, services: ClusterServices, log: Logger) -> None:
        self._shard = shard
        self._services = services
        self._log = log
        self._last_error: StorageError | None = None
        self._is_lapse_reported = False
        self._rejection_timer: asyncio.TimerHandle | None = None

    def renewal_failed(self, error: StorageError) -> None:
        """Log a failed renewal only if the situation has changed, because there are several attempts per second."""
        failures = self._shard.lease.failures
        lease_left_s = max(0.0, self._shard.lease.valid_until - self._shard.boottime())
        previous_error, self._last_error = self._last_error, error

        # One timeout may be a bad connection. Other errors, such as a wrong password, are logged the first time.
        became_unavailable = failures == decide.FAILURES_UNTIL_UNAVAILABLE
        has_new_cause = not isinstance(error, StorageUnavailableError) and type(error) is not type(previous_error)
        if became_unavailable or has_new_cause:
            self._log.warning(
                "lease not renewed", failures=failures, acts_for_s=round(lease_left_s, 3), error=str(error)
            )

        has_lapsed = lease_left_s == 0
        if has_lapsed and not self._is_lapse_reported:
            self._is_lapse_reported = True
            self._log.error("lease lapsed, grains are suspended", failures=failures, error=str(error))
            self._services.notify("lease lapsed", f"its grains are suspended: {error}")

    def database_responded(self) -> None:
        """End the outage, so that the next one is logged too."""
        self._last_error = None
        self._is_lapse_reported = False

    def reject_requests_when_due(self) -> None:
        """Reject requests for suspended grains if the outage has lasted long enough, or set a timer for that time.

        Called after each failed renewal, and by that timer.
        """
        self._cancel_timer()
        wait_s = decide.rejects_at(self._shard.lease) - self._shard.boottime()
        if wait_s == math.inf:
            return  # too few renewals have failed to call it an outage
        if wait_s > 0:
            loop = asyncio.get_running_loop()
            self._rejection_timer = loop.call_later(max(wait_s, SHORTEST_TIMER_S), self.reject_requests_when_due)
            return
        for fence in self._shard.shut_fences:
            self._services.reject_requests(fence, self._suspension_error)

    def stop_rejecting_requests(self) -> None:
        """Queue requests again, because the suspended grains will soon be resumed or dropped."""
        self._cancel_timer()
        for fence in self._shard.shut_fences:
            fence.queue_requests()

    def _cancel_timer(self) -> None:
        if self._rejection_timer is not None:
            self._rejection_timer.cancel()
            self._rejection_timer = None

    def _suspension_error(self) -> StorageUnavailableError:
        return StorageUnavailableError(
            f"nothing was run: grains are suspended on member {self._shard.member_id}, which could not renew its lease "
            f"({self._last_error})",
            retry_after_s=self._services.config.lease.renew_interval_s,
        )
