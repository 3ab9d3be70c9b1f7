"""The base class of the lookups without a database, and the search for an identity's owner."""

from collections.abc import Callable
from typing import Final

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
    """Manages one `Handover` per member id, and reports to health checks whether grains can be activated."""

    _stores_no_records = True

    strict_only = True

    def __init__(self, slots: int) -> None:
        self._slots = check_count("slots", slots, minimum=256)
        self._services: ClusterServices | None = None
        self._owners: OwnerLookup | None = None
        self._handover: Handover | None = None
        """None on a client, and before `start`."""
        self._had_opened = False

    def _new_handover(self, services: ClusterServices) -> Handover:
        raise NotImplementedError

    def _active_here(self, identity: ClusterIdentity) -> Placement | None:
        raise NotImplementedError

    async def start(self, services: ClusterServices) -> None:
        """Start following the views of `services`. A client only computes owners, and has no handover."""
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
        """The reason why new activations may be delayed, or an empty string."""
        return "it has not joined" if self._handover is None else self._handover.trouble

    @property
    def has_opened(self) -> bool:
        """True if this process has ever been able to activate grains, including under an earlier member id."""
        return self._had_opened or (self._handover is not None and self._handover.has_opened)

    @property
    def told_bytes(self) -> int:
        """The bytes of handover reports that this member has sent under its current id."""
        return 0 if self._handover is None else self._handover.bytes_sent


class OwnerLookup:
    """Computes the owner of an identity and queries it for the activation. Read-only; used by members and clients."""

    def __init__(
        self, services: ClusterServices, slots: int, here: Callable[[ClusterIdentity], Placement | None]
    ) -> None:
        """`here` returns the location of an identity that this member owns."""
        self._services = services
        self._ownership = Ownership(services.view, slots)
        self._active_here = here

    def owner_of(self, identity: ClusterIdentity) -> Member | None:
        """Return the owner in the latest view, or in the unnumbered topology while there is no view.

        A client also falls back to the topology when all members of its view are gone. A recreated registry may use
        smaller view numbers, which the client would never accept.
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
        """Query the owner for the location of the activation."""
        owner = self.owner_of(identity)
        if owner is None:
            return None
        if owner.id == self._services.member.id:
            return self._active_here(identity)
        response = await self._services.ask(
            owner, SERVICE, Find(kind=identity.kind, identity=identity.identity), RPC_TIMEOUT_S
        )
        if not isinstance(response, Found) or not response.member_id:
            return None
        return Placement(response.member_id, response.address, response.token, live=True)

    def serve(self, handover: Handover) -> None:
        """Respond to such queries from other processes."""
        handover.serve(Find, self._on_find)

    def _on_find(self, find: Find) -> Found:
        placement = self._active_here(ClusterIdentity(find.kind, find.identity))
        if placement is None:
            return Found()
        return Found(member_id=placement.member_id, address=placement.address, token=placement.token)


def new_handover(services: ClusterServices, slots: int, holdings: Holdings, *, pull: bool) -> Handover:
    return (Handover if services.orders_views else UnorderedHandover)(services, slots, holdings, pull=pull)
