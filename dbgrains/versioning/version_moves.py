"""VersionMoves: move a grain here from a member that is too old for its callers.

A call that an older member couldn't read arrives here with the name of that member (see `unread_calls`). If the grain
is still active there, this member asks it to end the activation after its turn, and then starts the next one. A grain
only moves forwards, to a member that was started later: so callers of two versions can't pull it back and forth, and a
roll-back is a deployment like any other.

The older member sends later callers here. Members of e41f445 and 0.1.0 can't: they only know the `PoisonPill`, and
start the grain again for the next call. So this member asks for the grant many times in a row, to get it in between.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from dbgrains.activation.hosted_kind import RecentFailure
from dbgrains.actor.messages import POISON_PILL
from dbgrains.actor.pid import PID
from dbgrains.errors import ActivationFailedError, MessageError, MovedError, NotHereError, RequestError
from dbgrains.interfaces.plugins import Admission, Elsewhere, Later
from dbgrains.logger import get_logger
from dbgrains.model.identity import ClusterIdentity, key_form
from dbgrains.model.topology import is_older
from dbgrains.versioning.rerouting import refused_by

if TYPE_CHECKING:
    from dbgrains.activation.hosted_kind import HostedKind, PendingActivation
    from dbgrains.cluster.node import Node
    from dbgrains.interfaces.plugins import IdentityLookup

SERVICE: Final = "$moves"
"""Name of the service that ends a grain here: asked with its kind and identity by the member that takes it over."""

TIMEOUT_S: Final = 2.0
PAUSES_S: Final = (0.0,) * 10 + (0.002, 0.005, 0.01, 0.02)
"""Pauses between the attempts to get the grant, after each time that the older member was told to end the grain."""

PAUSE_S: Final = 0.05
"""Pause before it is told again: it may be in a long turn."""

FAILING_S: Final = 10.0
"""Time for which no grain is taken from an older member after one of its kind couldn't start here."""

log = get_logger(__name__)


class VersionMoves:
    """Moves grains to this incarnation of the member, and away from it."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._failing: dict[str, RecentFailure] = {}
        """Kinds of which no grain has started here, although they run on older members."""

    def start(self) -> None:
        """Let newer members take over grains from here."""
        self._node.serve(SERVICE, self._give_up)

    def is_wanted(self, pending: PendingActivation, owner: Elsewhere) -> bool:
        """True if a grain that callers want here is to move here from its present owner."""
        return is_older(owner.member_id, self._node.member.id) and any(
            owner.member_id in refused_by(headers) for _, _, headers, _ in pending.parked
        )

    async def take_over(self, name: ClusterIdentity, owner: Elsewhere, lookup: IdentityLookup) -> Admission:
        """End the activation on its owner, and ask for the grant. Later: the owner hasn't ended it yet.

        Raises ActivationFailedError while grains of the kind don't start here: so they stay where they work.
        """
        failing = self._failing.get(name.kind)
        if failing is not None and self._node.clock.now() < failing.until:
            raise failing.error.again()
        await self._end_at(owner, name)
        for pause_s in PAUSES_S:
            admission = await lookup.admit(name)
            if admission != owner:
                log.info(
                    "grain moved to a newer version", member=self._node.member.id, peer=owner.member_id, kind=name.kind,
                    identity=name.identity,
                )  # fmt: skip
                return admission
            await asyncio.sleep(pause_s)
        return Later(PAUSE_S, f"it is still active on {owner.member_id}, whose version is too old for this call")

    def way_back(self, hosted: HostedKind, identity: str, error: ActivationFailedError) -> MovedError | None:
        """The way to an older member on which grains of the kind run, if none has ever started here.

        Then this version is at fault, and not the grain.
        """
        node, kind = self._node, hosted.name
        if hosted.started_count:
            return None
        loads = node.gossiper.machine.loads(kind)
        hosts = node.topology.hosting(kind)
        works = {host.id for host in hosts if loads.get(host.id) and is_older(host.id, node.member.id)}
        member = node.choose_member(kind, identity, frozenset(host.id for host in hosts if host.id not in works))
        if member is None or member.id not in works:
            return None
        if kind not in self._failing:
            log.warning(
                "grains do not start in this version, older members run them", member=node.member.id, kind=kind,
                error=str(error),
            )  # fmt: skip
            node.notify("grains do not start", f"{kind}: {error}. Older members run them")
        self._failing[kind] = RecentFailure(error, 1, node.clock.now() + FAILING_S)
        return MovedError(f"{error}; ask {member.id}", member_id=member.id, address=member.address)

    async def _end_at(self, owner: Elsewhere, name: ClusterIdentity) -> None:
        node = self._node
        member = node.topology.get(owner.member_id)
        if member is None or node.remote is None:
            return  # it leaves, and releases its grants by itself
        try:
            await node.ask(member, SERVICE, [name.kind, name.identity], TIMEOUT_S)
        except NotHereError:  # a released version, without this service
            node.remote.post(
                PID(member.address, f"@grain/{key_form(name.kind, name.identity)}", member.id), POISON_PILL
            )
        except RequestError as error:
            log.info("grain not asked to move", member=node.member.id, peer=member.id, error=str(error))

    def _give_up(self, asked: object, asker_id: str | None) -> None:
        """End an activation here, and send its callers to the member that asks."""
        node = self._node
        asker = None if asker_id is None else node.topology.get(asker_id)
        match asked:
            case [str(kind), str(identity)] if asker is not None and is_older(node.member.id, asker.id):
                hosted = node.activator.kinds.get(kind)
                cell = None if hosted is None or hosted.is_activating(identity) else hosted.cell(identity)
                if cell is not None:
                    node.activator.hand_over(cell, asker)  # asked again while its turn goes on, so it lasts until then
            case _:
                raise MessageError(f"member {node.member.id} gives grains only to members that were started later")
