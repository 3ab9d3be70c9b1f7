"""Health: what the standard health service, grpc.health.v1.Health, says about this process. Transports serve it."""

from __future__ import annotations

import asyncio
from typing import Final

SERVING: Final = 1

NOT_SERVING: Final = 2

SERVICE_UNKNOWN: Final = 3


class Health:
    """Readiness of the services of this process, for load balancers and orchestrators that don't know dbgrains.

    The empty service name is the process as a whole, which serves while it takes part in its cluster. Other names
    belong to the application. The messages are defined in `protos/dbgrains/remote.proto`, equal on the wire to the
    public ones.
    """

    def __init__(self) -> None:
        self._status: dict[str, int] = {"": NOT_SERVING}
        self._changed: asyncio.Future[None] | None = None
        self.is_closed = False
        """True if nothing will change any more."""

    def set_serving(self, serving: bool, service: str = "") -> None:
        """Set whether `service` can be used now."""
        status = SERVING if serving else NOT_SERVING
        if self._status.get(service) != status:
            self._status[service] = status
            self._wake()

    def close(self) -> None:
        """Let no service serve any more, and end all waits for a change."""
        self.is_closed = True
        self._status = dict.fromkeys(self._status, NOT_SERVING)
        self._wake()

    def status(self, service: str = "") -> int:
        """SERVING, NOT_SERVING or SERVICE_UNKNOWN."""
        return self._status.get(service, SERVICE_UNKNOWN)

    async def wait_for_change(self, service: str, status: int) -> int:
        """Wait until the status of `service` isn't `status` any more, or this is closed. Returns the new status."""
        while self.status(service) == status and not self.is_closed:
            if self._changed is None:
                self._changed = asyncio.get_running_loop().create_future()
            await asyncio.shield(self._changed)
        return self.status(service)

    def _wake(self) -> None:
        changed, self._changed = self._changed, None
        if changed is not None and not changed.done():
            changed.set_result(None)
