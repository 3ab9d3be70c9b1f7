"""The consistent-hash lookup: each grain runs on the member that owns its identity, so no directory is needed.

Every process computes the owner from its view, so a first call takes one hop. The cost comes when the membership
changes: grains with a new owner are deactivated, and reactivated there on their next call. The new owner activates
nothing until every member has reported that it has deactivated the grains it no longer owns (`handover`). With ordered
views, an identity therefore never has two activations.

A grain that must move has 5 s to deactivate, and its turn is then cancelled. That also hits a short turn that calls
another moving grain, which cannot activate until this one is gone. For the same reason, a moving topic cannot deliver
its last messages to a moving grain.
"""

import asyncio
import math
from collections.abc import Sequence
from typing import Final

from dbgrains.concurrency.periodic import wait_for_event
from dbgrains.concurrency.time_slice import TURNS_PER_STEP, paced
from dbgrains.errors import ClusterNotRunningError
from dbgrains.interfaces.plugins import Activation, Admission, ClusterServices, Elsewhere, Granted, Placement
from dbgrains.logs.logger import get_logger
from dbgrains.lookups.handover.codec import HeldIdentity
from dbgrains.lookups.handover.exchange import Handover
from dbgrains.lookups.handover.lookup import NOT_STARTED, HandoverLookup, new_handover
from dbgrains.lookups.handover.rules import Ownership, Tenure, next_token
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.placement import SLOTS
from dbgrains.model.topology import Member

DRAIN_TIMEOUT_S: Final = 5.0
"""Time that a running turn may continue when its grain has to move. It is then cancelled."""

DEACTIVATING_MAX: Final = 256

DRAIN_POLL_S: Final = 0.05

log = get_logger(__name__)


class ConsistentHashIdentityLookup(HandoverLookup):
    """Places each grain on the member that owns its identity by rendezvous hashing. Use one instance per cluster.

    Grains move as soon as the membership changes, and calls between two moving grains can fail. Placement strategies
    are ignored. A single activation is guaranteed only with an ordered provider. A rolling restart moves most grains,
    some of them several times.

    Identities are hashed into `slots` slots, which the members own. All members must use the same number. More slots
    balance better and use more memory. A member's `weight` label sets its relative fraction of the slots.
    """

    owner_prepares = False

    def __init__(self, *, slots: int = SLOTS) -> None:
        super().__init__(slots)
        self._last_token = 0
        self._progress = asyncio.Event()

    @property
    def settings(self) -> str:
        """The settings that all members must share."""
        return f"lookup=consistent-hash hash=rendezvous/{self._slots}"

    def _new_handover(self, services: ClusterServices) -> Handover:
        return new_handover(services, self._slots, self, pull=False)

    async def locate(self, identity: ClusterIdentity, avoid: frozenset[str]) -> Member | None:
        """Return the owner in the latest view. `avoid` is ignored, because only the owner can host the grain."""
        if self._owners is None:
            raise ClusterNotRunningError(NOT_STARTED)
        return self._owners.owner_of(identity)

    async def admit(self, identity: ClusterIdentity) -> Admission:
        """Grant the identity if this member owns it and no previous owner can still be running it."""
        handover, services = self._handover, self._services
        if handover is None or services is None:
            raise ClusterNotRunningError(NOT_STARTED)
        tenure = handover.tenure
        owner = tenure.now.owner_of(identity.kind, identity.identity)
        if owner is not None and owner.id != tenure.me:
            return Elsewhere(owner.id, owner.address)
        # `settled` is false after a membership change has moved the identity here, until all other members confirm
        # that they have deactivated the grains they lost. With an expired registration, we may have been replaced.
        if owner is None or not handover.is_registered or not handover.settled(identity.kind, identity.identity):
            return handover.later()
        self._last_token = token = next_token(self._last_token, tenure.now.view, services.clock.wall)
        return Granted(token, services.registration)

    async def release(self, identity: ClusterIdentity, token: int) -> None:
        """Notify a handover that may be waiting for this deactivation. There is no record to release."""
        self._progress.set()

    # --- Holdings ------------------------------------------------------------------------------------------

    def installed(self, tenure: Tenure, before: Ownership) -> None:
        """Do nothing: activations keep running until `prepare` deactivates them."""

    async def prepare(self, tenure: Tenure, before: Ownership) -> None:
        """Deactivate the grains that have a new owner, in batches, letting running turns finish."""
        services = self._services
        if services is None:
            return
        to_move: list[Activation] = []
        async for activation in paced(list(services.activations())):
            name = activation.cluster_identity
            if not tenure.owns(name.kind, name.identity):
                to_move.append(activation)
        if to_move:
            log.info(
                "grains move to their new owners",
                cluster=services.cluster_name,
                member=tenure.me,
                view=str(tenure.now.view.tag),
                count=len(to_move),
            )
        deactivating: dict[Activation, float] = {}
        """The drain deadline of each activation, counted from the start of its deactivation."""
        while to_move or deactivating:
            # Clear first, so that the wait below cannot miss a deactivation.
            self._progress.clear()
            now = services.clock.now()
            free_places = DEACTIVATING_MAX - len(deactivating)
            for _ in range(min(len(to_move), free_places, TURNS_PER_STEP)):
                activation = to_move.pop()
                deactivating[activation] = now + DRAIN_TIMEOUT_S
                services.passivate(activation)
            deactivating = {
                activation: deadline
                for activation, deadline in deactivating.items()
                if services.find_activation(activation.cluster_identity) is activation
            }
            overdue = [activation for activation, deadline in deactivating.items() if deadline <= now]
            for activation in overdue:
                services.drop(activation, f"its turn did not end within {DRAIN_TIMEOUT_S:g} s, and it has to move")
                deactivating[activation] = math.inf  # keep waiting for it, but do not drop it again
            if len(deactivating) == DEACTIVATING_MAX or (deactivating and not to_move):
                await wait_for_event(self._progress, DRAIN_POLL_S)
            else:
                await asyncio.sleep(0)

    def held_for(self, member_id: str, *, everything: bool) -> Sequence[Activation]:
        """Return an empty report: `prepare` has deactivated all grains that other members own."""
        return ()

    def merge_report(self, source: str, rows: Sequence[HeldIdentity]) -> list[int]:
        """Do nothing: reports are empty."""
        return []

    def deactivate_duplicates(self, activations: Sequence[Activation]) -> None:
        """Do nothing: without a directory, duplicates are not detected."""

    def report_acknowledged(self, member_id: str) -> None:
        """Do nothing: there is no report data to free."""

    def _active_here(self, identity: ClusterIdentity) -> Placement | None:
        services = self._services
        activation = None if services is None else services.find_activation(identity)
        if services is None or activation is None:
            return None
        return Placement(services.member.id, services.member.address, activation.token, live=True)
