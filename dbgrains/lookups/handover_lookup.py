"""HandoverLookup: the part that the lookups without a database share.

Each member of theirs has a `Handover`, which ends with the member id. The lookup stays, and tells health checks whether
new activations can start (`StoredLookup`).
"""

from __future__ import annotations

from typing import Final

from dbgrains.config import check_count
from dbgrains.errors import AlreadyStartedError, ClusterNotRunningError
from dbgrains.interfaces.plugins import ClusterServices, Placement
from dbgrains.lookups.handover import Handover, OwnerLookup
from dbgrains.model.identity import ClusterIdentity

NOT_STARTED: Final = "the identity lookup is not started; start the cluster it was given to"


class HandoverLookup:
    """Base of these lookups. They make the handover, and know what is active on this member."""

    strict_only = True

    def __init__(self, slots: int) -> None:
        self._slots = check_count("slots", slots, minimum=256)
        self._services: ClusterServices | None = None
        self._owners: OwnerLookup | None = None
        self._handover: Handover | None = None
        """None for a client, and before the start."""
        self._had_opened = False

    def _new_handover(self, services: ClusterServices) -> Handover:
        raise NotImplementedError

    def _active_here(self, identity: ClusterIdentity) -> Placement | None:
        raise NotImplementedError

    async def start(self, services: ClusterServices) -> None:
        """Follow the views of `services`. A client needs nothing else to find owners."""
        if self._services is not None:
            raise AlreadyStartedError(f"the identity lookup of cluster {services.cluster_name!r} is already started")
        self._services = services
        self._owners = OwnerLookup(services, self._slots, self._active_here)
        if not services.is_client:
            self._handover = self._new_handover(services)
            self._owners.serve(self._handover)
            self._handover.start()

    async def find(self, identity: ClusterIdentity) -> Placement | None:
        if self._owners is None:
            raise ClusterNotRunningError(NOT_STARTED)
        return await self._owners.find(identity)

    async def stop(self) -> None:
        self._had_opened = self.has_opened
        handover, self._handover = self._handover, None
        self._services = None
        self._owners = None
        if handover is not None:
            await handover.stop()

    @property
    def trouble(self) -> str:
        """Reason why new activations may have to wait now; empty when they don't."""
        return "it has not joined" if self._handover is None else self._handover.trouble

    @property
    def has_opened(self) -> bool:
        """True if new activations could start at any time so far, also under an earlier member id."""
        return self._had_opened or (self._handover is not None and self._handover.has_opened)

    @property
    def told_bytes(self) -> int:
        """Bytes that this incarnation has sent to new owners."""
        return 0 if self._handover is None else self._handover.bytes_sent
