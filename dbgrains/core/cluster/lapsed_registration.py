"""Reject calls while this member cannot renew its registration.

With the partition and consistent-hash lookups, a member may run grains only while its registration with the provider is
valid. If the registration has expired and the provider's database is unreachable, the outage may last indefinitely, so
calls fail as not started instead of waiting. The database lookup does the same for its leases.
"""

import asyncio

from dbgrains.config import LAPSED_WAIT_S
from dbgrains.errors import StorageUnavailableError
from dbgrains.interfaces.plugins import StoredProvider
from dbgrains.util.clock import SHORTEST_TIMER_S
lazy from dbgrains.actor.fence import Fence
lazy from dbgrains.interfaces.plugins import ClusterProvider, ClusterServices


class LapsedRegistration:
    """Checks one incarnation's registration whenever its renewal is overdue."""

    def __init__(self, services: ClusterServices, provider: ClusterProvider, registration: Fence) -> None:
        self._services = services
        self._provider = provider
        self._registration = registration
        self._timer = self._check_in(0.0)

    def end(self) -> None:
        self._timer.cancel()

    def _check_in(self, seconds: float) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(seconds, self._check)

    def _check(self) -> None:
        registration = self._registration
        left_s = registration.valid_until + LAPSED_WAIT_S - registration.boottime()
        if left_s <= 0 and isinstance(self._provider, StoredProvider) and self._provider.trouble:
            self._services.reject_requests(registration, self._rejection)
        # Expiry alone rejects nothing: a process that was paused is about to renew its registration.
        self._timer = self._check_in(max(left_s, SHORTEST_TIMER_S) if left_s > 0 else LAPSED_WAIT_S / 4)

    def _rejection(self) -> StorageUnavailableError:
        trouble = self._provider.trouble if isinstance(self._provider, StoredProvider) else ""
        return StorageUnavailableError(
            f"nothing was run: grains are suspended on member {self._services.member.id}, which could not renew its "
            f"registration ({trouble})",
            retry_after_s=self._services.config.lease.renew_interval_s,
        )
