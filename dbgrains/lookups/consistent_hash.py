"""The consistent-hash lookup: a grain lives on the member that owns its identity, and no directory is kept.

All members compute the owner alike from their list of members. So a first call costs one hop and no memory. The price
is paid when members change: a grain whose identity has a new owner must end where it runs, and start again there. The
new owner starts nothing before all members have told it that they ended what is no longer theirs (`handover`). So there
are never two activations of one identity while lists of members have an order.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from typing import Final

from dbgrains.errors import ClusterNotRunningError
from dbgrains.interfaces.plugins import Activation, Admission, ClusterServices, Elsewhere, Granted, Placement
from dbgrains.logger import get_logger
from dbgrains.lookups.batching import ACTIVATIONS_PER_STEP
from dbgrains.lookups.handover.codec import HeldIdentity
from dbgrains.lookups.handover.exchange import Handover
from dbgrains.lookups.handover.lookup import NOT_STARTED, HandoverLookup, new_handover
from dbgrains.lookups.handover.rules import Ownership, Tenure, next_token
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.placement import SLOTS
from dbgrains.model.topology import Member
from dbgrains.util.time_slice import in_steps

DRAIN_TIMEOUT_S: Final = 5.0
"""Time that a turn may go on when its grain must move; then it is cancelled."""

ENDING_MAX: Final = 256

PAUSE_S: Final = 0.05
"""Interval at which `prepare` checks whether a turn takes too long."""

log = get_logger(__name__)


class ConsistentHashIdentityLookup(HandoverLookup):
    """Places every grain on the owner of its identity. One instance serves one cluster.

    `slots`: identities are folded into so many slots, and members own slots. All members need the same number; more
    slots spread better and cost more memory. A member's label `weight` gives it a proportional share.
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
        """The owner by the newest view of this process. `avoid` changes nothing: no other member can be asked."""
        if self._owners is None:
            raise ClusterNotRunningError(NOT_STARTED)
        return self._owners.owner_of(identity)

    async def admit(self, identity: ClusterIdentity) -> Admission:
        """Grant the identity if this member owns it, and all members have ended what they had of its share."""
        handover, services = self._handover, self._services
        if handover is None or services is None:
            raise ClusterNotRunningError(NOT_STARTED)
        tenure = handover.tenure
        owner = tenure.now.owner_of(identity.kind, identity.identity)
        if owner is not None and owner.id != tenure.me:
            return Elsewhere(owner.id, owner.address)
        if owner is None or not handover.is_registered or not handover.settled(identity.kind, identity.identity):
            return handover.later()
        self._last_token = token = next_token(self._last_token, tenure.now.view, services.clock.wall)
        return Granted(token, services.registration)

    async def release(self, identity: ClusterIdentity, token: int) -> None:
        """Let `prepare` go on, which may wait for this end. There is no record to release."""
        self._progress.set()

    # --- what this member holds (see Holdings) -------------------------------------------------------------

    def installed(self, tenure: Tenure, before: Ownership) -> None:
        """Do nothing yet: activations go on until `prepare` ends them."""

    async def prepare(self, tenure: Tenure, before: Ownership) -> None:
        """End the activations that have a new owner, each after its turn, some at a time."""
        services = self._services
        if services is None:
            return
        foreign: list[Activation] = []
        async for activations in in_steps(list(services.activations())):
            for activation in activations:
                name = activation.cluster_identity
                if not tenure.owns(name.kind, name.identity):
                    foreign.append(activation)
        if foreign:
            log.info(
                "grains move to their new owners",
                cluster=services.cluster_name,
                member=tenure.me,
                view=str(tenure.now.view.tag),
                count=len(foreign),
            )
        ending: dict[Activation, float] = {}
        """The time at which each turn is cancelled. It counts from the moment at which the activation begins to end."""
        while foreign or ending:
            # Cleared first, so that the wait below notices every activation that ends from here on.
            self._progress.clear()
            now = services.clock.now()
            for _ in range(min(len(foreign), ENDING_MAX - len(ending), ACTIVATIONS_PER_STEP)):
                activation = foreign.pop()
                ending[activation] = now + DRAIN_TIMEOUT_S
                services.passivate(activation)
            ending = {a: until for a, until in ending.items() if services.find_activation(a.cluster_identity) is a}
            for activation in [a for a, until in ending.items() if until <= now]:
                services.drop(activation, f"its turn did not end within {DRAIN_TIMEOUT_S:g} s, and it has to move")
                ending[activation] = math.inf
            if len(ending) == ENDING_MAX or (ending and not foreign):
                await self._pause(PAUSE_S)
            else:
                await asyncio.sleep(0)

    def held_for(self, member_id: str, *, everything: bool) -> Sequence[Activation]:
        """Return nothing: activations that other members own have ended."""
        return ()

    def merge_report(self, source: str, rows: Sequence[HeldIdentity]) -> list[int]:
        """Take over nothing: activations of our share have ended on other members."""
        return []

    def deactivate_duplicates(self, activations: Sequence[Activation]) -> None:
        """Do nothing: without a directory no member finds duplicates."""

    def report_acknowledged(self, member_id: str) -> None:
        """Do nothing: no list is kept for the member."""

    def _active_here(self, identity: ClusterIdentity) -> Placement | None:
        services = self._services
        activation = None if services is None else services.find_activation(identity)
        if services is None or activation is None:
            return None
        return Placement(services.member.id, services.member.address, activation.token, live=True)

    async def _pause(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._progress.wait()
        except TimeoutError:
            return
