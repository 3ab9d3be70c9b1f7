"""Migrates a grain to this member from a member that is too old for its callers.

A call that an older member could not decode arrives here with that member's ID (`rerouting`). If the grain is still
active there, this member asks the owner to deactivate it after the current turn, and then activates it here. The old
owner redirects later callers to this member.

A grain only migrates to a member that started later. So callers of two versions cannot pull it back and forth, and a
rollback works like any other deployment.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from dbgrains.core.activation.delivery import reject
from dbgrains.core.activation.hosted_kind import RecentFailure
from dbgrains.core.activation.lifecycle.activate import moved
from dbgrains.core.activation.turns.call_chain import call_name, calls_in
from dbgrains.errors import ActivationFailedError, MessageError, MovedError, RequestError
from dbgrains.extensions.versioning.rerouting import Rerouting, rejected_by
from dbgrains.interfaces.plugins import Admission, Elsewhere, Later
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import is_older
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.core.activation.pending_activation import PendingActivation
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.core.messaging.dispatcher import Dispatcher
lazy from dbgrains.extensions.versioning.contract_check import ContractCheck
lazy from dbgrains.interfaces.plugins import IdentityLookup

SERVICE: Final = "$moves"
"""The service that hands over a grain. The request is `[kind, identity]`, from the member that takes the grain."""

TIMEOUT_S: Final = 2.0

RELEASE_S: Final = 0.005
"""Time for an idle grain to release its grant before this member claims it."""

RETRY_S: Final = 0.05
"""Delay before the owner is asked again. The grain may be in a long turn."""

FAILING_S: Final = 10.0
"""After a grain fails to activate here, no grain of its kind is taken from an older member for this long."""

log = get_logger(__name__)


class VersionMoves:
    """Migrates grains to and from one incarnation. Implements `activate.MigrationHooks`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._failing: dict[str, RecentFailure] = {}
        """Kinds that run on older members, but have never been activated successfully here."""

    def start(self, dispatcher: Dispatcher, contracts: ContractCheck) -> None:
        """Install the hooks, and let newer members take over grains from this member."""
        dispatcher.on_rejected = Rerouting(dispatcher, contracts).on_rejected
        if not self._node.is_client:
            self._node.activator.migration = self
            self._node.serve(SERVICE, self._hand_over)

    def wants(self, pending: PendingActivation, owner: Elsewhere) -> bool:
        return is_older(owner.member_id, self._node.member.id) and any(
            owner.member_id in rejected_by(headers) for _, _, headers, _ in pending.parked
        )

    async def on_owned_elsewhere(
        self, pending: PendingActivation, owner: Elsewhere, lookup: IdentityLookup
    ) -> Admission:
        """Take a grain over from a member whose older version of the application has rejected a call to it.

        This asks the owner to deactivate the grain, waits briefly, and claims it. If it is still busy there, the result
        tells the activator to try again. Raises ActivationFailedError while grains of this kind fail here, so that they
        stay where they work.
        """
        node, grain = self._node, ClusterIdentity(pending.hosted.name, pending.identity)
        failing = self._failing.get(grain.kind)
        if failing is not None and node.clock.now() < failing.until:
            raise failing.error.again()
        if (member := node.topology.get(owner.member_id)) is not None:  # a leaving member releases its grants anyway
            try:
                await node.ask(member, SERVICE, [grain.kind, grain.identity], TIMEOUT_S)
            except RequestError as error:
                log.info("grain handover request failed", member=node.member.id, peer=member.id, error=str(error))
        await asyncio.sleep(RELEASE_S)
        admission = await lookup.admit(grain)
        if not isinstance(admission, Elsewhere) or admission.member_id != owner.member_id:
            log.info(
                "grain moved to a newer version", member=node.member.id, peer=owner.member_id, kind=grain.kind,
                identity=grain.identity,
            )  # fmt: skip
            return admission
        # The grain's current turn may be waiting for a call that is parked here, and the grain cannot move before that
        # turn ends. Break the deadlock by sending such calls back.
        prefix = call_name(grain.kind, grain.identity, "")  # without a method, it matches every call to the grain

        def comes_from_grain(headers: Headers | None) -> bool:
            return any(call.startswith(prefix) for call in calls_in(headers))

        self._redirect(pending, moved(pending, owner), comes_from_grain)
        return Later(RETRY_S, f"it is still active on {owner.member_id}, whose version is too old for this call")

    def on_activation_failed(self, pending: PendingActivation, error: ActivationFailedError) -> None:
        """Redirect callers to an older member if the kind runs there and has never been activated here.

        In that case this version of the application is at fault, and not the grain.
        """
        node, hosted, kind = self._node, pending.hosted, pending.hosted.name
        if hosted.started_count:
            return
        loads = node.gossiper.machine.loads(kind)  # by member; any activation proves that the kind works there
        hosts = node.topology.hosting(kind)
        working = {host.id for host in hosts if loads.get(host.id) and is_older(host.id, node.member.id)}
        avoid = frozenset(host.id for host in hosts) - working
        member = node.choose_member(kind, pending.identity, avoid)
        if member is None or member.id in avoid:
            return
        if kind not in self._failing:
            log.warning(
                "grains do not start in this version, older members run them", member=node.member.id, kind=kind,
                error=str(error),
            )  # fmt: skip
            node.notify("grains do not start", f"{kind}: {error}. Older members run them")
        self._failing[kind] = RecentFailure(error, 1, node.clock.now() + FAILING_S)
        redirect = MovedError(
            f"{error}; redirecting to member {member.id}", member_id=member.id, address=member.address
        )
        hosted.failures[pending.identity].error = redirect  # for calls that arrive during the backoff
        self._redirect(pending, redirect, lambda _: True)

    def _redirect(self, pending: PendingActivation, to: MovedError, selects: Callable[[Headers | None], bool]) -> None:
        """Redirect the selected parked calls, except those that the destination has already rejected."""
        for request in pending.take_parked():
            _, _, headers, _ = request
            if selects(headers) and to.member_id not in rejected_by(headers):
                reject(request, to.again(), self._node.system)
            else:
                pending.park(request)

    def _hand_over(self, request: object, asker_id: str | None) -> None:
        node = self._node
        asker = None if asker_id is None else node.topology.get(asker_id)
        match request:
            case [str(kind), str(identity)] if asker is not None and is_older(node.member.id, asker.id):
                hosted = node.activator.kinds.get(kind)
                cell = None if hosted is None or hosted.is_activating(identity) else hosted.cell(identity)
                if cell is not None:
                    node.activator.hand_over(cell, asker)  # each repeated request extends the redirect
            case _:
                raise MessageError(f"member {node.member.id} hands over grains only to members that started later")
