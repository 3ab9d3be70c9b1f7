"""HandoverLookup: the part that the lookups without a database share.

Each member of theirs has a `Handover`, which ends with the member id. The lookup stays, and tells health checks whether
new activations can start (`StoredLookup`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from dbgrains.config import check_count
from dbgrains.errors import AlreadyStartedError, ClusterNotRunningError
from dbgrains.interfaces.plugins import ClusterServices, Placement
from dbgrains.lookups.handover.codec import RPC_TIMEOUT_S, SERVICE
from dbgrains.lookups.handover.exchange import Handover
from dbgrains.lookups.handover.rules import Ownership
from dbgrains.lookups.handover.sender import Holdings
from dbgrains.lookups.handover.unordered import UnorderedHandover
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import Member, View
from dbgrains.wire.lookup_pb2 import Find, Found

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


class OwnerLookup:
    """Computes the owner of an identity by the newest view, and asks it where the identity is active. Changes nothing.

    Members and clients use it alike.
    """

    def __init__(
        self, services: ClusterServices, slots: int, here: Callable[[ClusterIdentity], Placement | None]
    ) -> None:
        """`here` returns what this member knows of an identity that it owns."""
        self._services = services
        self._ownership = Ownership(services.view, slots)
        self._active_here = here

    def owner_of(self, identity: ClusterIdentity) -> Member | None:
        """The owner by the newest view, or by the plain list of members until there is a view.

        A client also goes by the plain list when all members of its view are gone: a registry that was set up anew
        knows nothing of that view, and may give smaller numbers.
        """
        view, topology = self._services.view, self._services.topology
        members = view.topology.members
        if not members or (self._services.is_client and not any(member.id in topology for member in members)):
            view = View(0, topology)
        ownership = self._ownership
        if view is not ownership.view and view != ownership.view:
            ownership = self._ownership = Ownership(view, ownership.slots, base=ownership)
        return ownership.owner_of(identity.kind, identity.identity)

    async def find(self, identity: ClusterIdentity) -> Placement | None:
        """Ask the owner where the identity is active."""
        owner = self.owner_of(identity)
        if owner is None:
            return None
        if owner.id == self._services.member.id:
            return self._active_here(identity)
        answer = await self._services.ask(
            owner, SERVICE, Find(kind=identity.kind, identity=identity.identity), RPC_TIMEOUT_S
        )
        if not isinstance(answer, Found) or not answer.member_id:
            return None
        return Placement(answer.member_id, answer.address, answer.token, live=True)

    def serve(self, handover: Handover) -> None:
        """Answer other processes that ask this member as the owner."""
        handover.serve(Find, self._on_find)

    def _on_find(self, find: Any) -> Found:
        placement = self._active_here(ClusterIdentity(find.kind, find.identity))
        if placement is None:
            return Found()
        return Found(member_id=placement.member_id, address=placement.address, token=placement.token)


def new_handover(services: ClusterServices, slots: int, holdings: Holdings, *, pull: bool) -> Handover:
    return (Handover if services.orders_views else UnorderedHandover)(services, slots, holdings, pull=pull)
