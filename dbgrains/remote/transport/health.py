"""The status that transports report through the standard gRPC health service, grpc.health.v1.Health."""

import asyncio
from typing import Final

from dbgrains.concurrency.tasks import settle

SERVING: Final = 1

NOT_SERVING: Final = 2

SERVICE_UNKNOWN: Final = 3


class Health:
    """The readiness of this process's services, for load balancers and orchestrators.

    The empty service name means the whole process, which is serving while it is in its cluster. Other names belong to
    the application. The messages in `protos/dbgrains/remote.proto` are wire-compatible with the standard ones.
    """

    def __init__(self) -> None:
        self._status: dict[str, int] = {"": NOT_SERVING}
        self._changed: asyncio.Future[None] | None = None
        self.is_closed = False
        """True once the status is final."""

    def set_serving(self, serving: bool, service: str = "") -> None:
        status = SERVING if serving else NOT_SERVING
        if self._status.get(service) != status:
            self._status[service] = status
            self._wake()

    def close(self) -> None:
        """Mark all services as not serving, permanently, and wake all waiters."""
        self.is_closed = True
        self._status = dict.fromkeys(self._status, NOT_SERVING)
        self._wake()

    def status(self, service: str = "") -> int:
        """SERVING, NOT_SERVING or SERVICE_UNKNOWN."""
        return self._status.get(service, SERVICE_UNKNOWN)

    async def wait_for_change(self, service: str, status: int) -> int:
        """Wait until the service's status differs from `status`, or until `close`. Returns the new status."""
        while self.status(service) == status and not self.is_closed:
            if self._changed is None:
                self._changed = asyncio.get_running_loop().create_future()
            await asyncio.shield(self._changed)
        return self.status(service)

    def _wake(self) -> None:
        settle(self._changed)
        self._changed = None
