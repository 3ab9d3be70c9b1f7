"""The partition lookup: a grain lives where its kind's strategy puts it, and the owner of its identity remembers where.

The owner is a member that all members compute alike from their list. A member that is asked for an identity it does not
run asks the owner, where the database lookup would ask the database. When members change, grains stay where they are
and only the directory moves: each member tells the new owners which activations of their share it has (`handover`).
Until all members have done so, requests for identities with a new owner wait.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Literal

from dbgrains.errors import ClusterNotRunningError, ConfigError, RequestError
from dbgrains.interfaces.plugins import Activation, Admission, Asker, ClusterServices, Granted, Later, Placement
from dbgrains.logger import get_logger
from dbgrains.lookups.batching import AwaitedAdmission, StopSignal
from dbgrains.lookups.handover.codec import (
    RPC_TIMEOUT_S,
    SERVICE,
    HeldIdentity,
    identities_from_wire,
    identities_to_wire,
)
from dbgrains.lookups.handover.exchange import Handover
from dbgrains.lookups.handover.lookup import NOT_STARTED, HandoverLookup, new_handover
from dbgrains.lookups.handover.rules import Ownership, Tenure
from dbgrains.lookups.partition.claims import ClaimService
from dbgrains.lookups.partition.directory import Directory, Superseded
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.placement import SLOTS
from dbgrains.model.topology import Member
from dbgrains.util.tasks import TaskSet
from dbgrains.util.time_slice import in_steps
from dbgrains.wire.lookup_pb2 import Supersede, SupersedeReply

SUPERSEDE_ATTEMPTS: Final = 60
"""Attempts to tell a member of its duplicate. One that no member reaches is out of the list long before."""

SUPERSEDE_PAUSE_S: Final = 1.0

log = get_logger(__name__)


class PartitionIdentityLookup(HandoverLookup):
    """Finds and admits activations by the directories of their owners. One instance serves one cluster.

    `slots`: identities are folded into so many slots, and members own slots; all members need the same number.
    `transfer`: after a change of members, either each member tells the new owners at once ("push"), or the new owners
    ask each member ("pull"). Pushing is faster; pulling leaves the pace to the receivers.
    """

    def __init__(self, *, slots: int = SLOTS, transfer: Literal["push", "pull"] = "push") -> None:
        if transfer not in ("push", "pull"):
            raise ConfigError(f"transfer: got {transfer!r}; expected 'push' or 'pull'")
        super().__init__(slots)
        self._transfer = transfer
        self._member: _PartitionMember | None = None

    @property
    def settings(self) -> str:
        """The settings that all members must share."""
        return f"lookup=partition hash=rendezvous/{self._slots}"

    def _new_handover(self, services: ClusterServices) -> Handover:
        self._member = _PartitionMember(services, self._slots, pull=self._transfer == "pull")
        return self._member.handover

    async def locate(self, identity: ClusterIdentity, avoid: frozenset[str]) -> Member | None:
        """The member that the kind's strategy chooses. That member asks the owner, or names the member that runs the
        grain."""
        if self._services is None:
            raise ClusterNotRunningError(NOT_STARTED)
        return self._services.choose_member(identity.kind, identity.identity, avoid)

    async def admit(self, identity: ClusterIdentity) -> Admission:
        """Ask the owner for a grant. Takes no message if this member is the owner."""
        waiter = AwaitedAdmission()
        self.ask(identity, waiter)
        member = self._member
        view = None if member is None else member.handover.tenure.now.view
        admission = await waiter.answer
        if isinstance(admission, Granted) and member is not None and not member.handover.is_current(view):
            return member.handover.later()  # the view changed between the grant and the end of this wait
        return admission

    def ask(self, identity: ClusterIdentity, asker: Asker) -> None:
        """Do as `admit`, but pass the answer to `asker`."""
        if self._member is None:
            asker.refused(ClusterNotRunningError(NOT_STARTED))
        else:
            self._member.ask(identity.kind, identity.identity, asker)

    async def release(self, identity: ClusterIdentity, token: int) -> None:
        """Tell the owner that the activation has ended. Waits for its first answer; failures are repeated in the
        background."""
        if self._member is not None:
            await self._member.release(HeldIdentity(identity.kind, identity.identity, token))

    async def stop(self) -> None:
        member, self._member = self._member, None
        await super().stop()
        if member is not None:
            await member.stop()

    @property
    def duplicates(self) -> int:
        """Duplicate activations that this member has found as an owner. Always 0 where views have an order."""
        return 0 if self._member is None else self._member.directory.duplicates

    def entries(self) -> Iterable[tuple[str, str, str]]:
        """The kind, identity and member of all entries that this member has as owner."""
        return [] if self._member is None else [(k, i, e.member_id) for k, i, e in self._member.directory.entries()]

    def _active_here(self, identity: ClusterIdentity) -> Placement | None:
        return None if self._member is None else self._member.directory.find(identity.kind, identity.identity)


class _PartitionMember:
    """The lookup of one member under one member id, from its start to its end.

    As `Holdings`, it tells the new owners about the activations of this member.
    """

    owner_prepares = True

    def __init__(self, services: ClusterServices, slots: int, *, pull: bool) -> None:
        self._services = services
        self.handover = new_handover(services, slots, self, pull=pull)
        self.directory = Directory(self.handover)
        self._claims = ClaimService(self.handover, self.directory)
        self._by_owner = _ActivationsByOwner(services)
        self._tasks = TaskSet(log)
        self._stop = StopSignal()
        self.handover.serve(Supersede, self._on_supersede)

    def ask(self, kind: str, identity: str, asker: Asker) -> None:
        handover = self.handover
        tenure = handover.tenure
        owner = tenure.now.owner_of(kind, identity)
        if owner is None or not tenure.is_member or not handover.is_registered:
            asker.admitted(handover.later())
        elif owner.id != tenure.me:
            self._claims.ask(owner, kind, identity, asker)
        else:
            asker.admitted(self._decide(kind, identity))

    def _decide(self, kind: str, identity: str) -> Admission:
        tenure = self.handover.tenure
        match self.directory.claim(tenure.me, kind, identity):
            case Granted(token, _):
                return self._claims.checked(kind, identity, Granted(token, self._services.registration))
            case Later() as later:
                return later if tenure.settled(kind, identity) else self.handover.later()
            case elsewhere:
                return elsewhere

    async def release(self, held: HeldIdentity) -> None:
        tenure = self.handover.tenure
        if tenure.owns(held.kind, held.identity):
            self.directory.release(tenure.me, held)
        elif tenure.is_member:
            await self._claims.release(held)

    async def stop(self) -> None:
        """End what is left when the handover has ended."""
        self._stop.set()
        await self._claims.stop()
        await self._tasks.idle(RPC_TIMEOUT_S)

    # --- what this member holds (see Holdings) -------------------------------------------------------------

    def installed(self, tenure: Tenure, before: Ownership) -> None:
        """Begin a new view. From here on nothing is granted by the view before."""
        self.directory.install(tenure)
        self._claims.installed()
        self._by_owner.clear()

    async def prepare(self, tenure: Tenure, before: Ownership) -> None:
        """Sort the activations of this member by their new owners, and take over our own share first."""
        await self._by_owner.sort(tenure.now, before)
        async for own in in_steps(self._by_owner.share_of(tenure.me, everything=True)):
            names = [(a, a.cluster_identity) for a in own if self._runs(a)]
            self.merge_report(tenure.me, [HeldIdentity(name.kind, name.identity, a.token) for a, name in names])
        self._by_owner.forget(tenure.me)
        await self.directory.update_entries()

    def held_for(self, member_id: str, *, everything: bool) -> Sequence[Activation]:
        """The activations here that `member_id` owns."""
        return self._by_owner.share_of(member_id, everything=everything)

    def merge_report(self, source: str, rows: Sequence[HeldIdentity]) -> list[int]:
        """Remember where the identities are active.

        Of two activations the younger must end. Returns those of `source`; other members get a message.
        """
        numbers = {held: row for row, held in enumerate(rows)}
        ending: list[int] = []
        for duplicate in self.directory.merge_report(source, rows):
            if duplicate.member_id == source:
                ending.append(numbers[duplicate.held])
            else:
                self._tasks.spawn(self._supersede(duplicate), "end a duplicate")
        if source == self.handover.tenure.me:
            self.deactivate_duplicates([a for row in ending if (a := self._activation(rows[row])) is not None])
        return ending

    def deactivate_duplicates(self, activations: Sequence[Activation]) -> None:
        """End activations after their turn, because there are older ones."""
        for activation in activations:
            if self._runs(activation):
                name = activation.cluster_identity
                log.error(
                    "this activation ends, an older one was found",
                    cluster=self._services.cluster_name,
                    member=self.handover.tenure.me,
                    kind=name.kind,
                    identity=name.identity,
                    token=activation.token,
                )
                self._services.passivate(activation)

    def report_acknowledged(self, member_id: str) -> None:
        self._by_owner.forget(member_id)

    # --- duplicates ---------------------------------------------------------------------------------------

    async def _supersede(self, duplicate: Superseded) -> None:
        """Tell a member that its activation is the younger one of two.

        Repeated if it fails: the directory has only the older one, so the duplicate would not be found again.
        """
        tenure = self.handover.tenure
        if duplicate.member_id == tenure.me:
            activation = self._activation(duplicate.held)
            self.deactivate_duplicates([] if activation is None else [activation])
            return
        message = Supersede(member_id=tenure.me, superseded=identities_to_wire([duplicate.held]))
        for attempt in range(1, SUPERSEDE_ATTEMPTS + 1):
            member = self.handover.tenure.now.view.topology.get(duplicate.member_id)
            if member is None:
                return
            try:
                await self._services.ask(member, SERVICE, message, RPC_TIMEOUT_S)
            except RequestError as error:
                if attempt == SUPERSEDE_ATTEMPTS or not await self._stop.pause(SUPERSEDE_PAUSE_S):
                    log.warning(
                        "duplicate activation not reported to its member",
                        cluster=self._services.cluster_name,
                        member=member.id,
                        kind=duplicate.held.kind,
                        identity=duplicate.held.identity,
                        error=str(error),
                    )
                    return
            else:
                return

    def _on_supersede(self, message: Supersede) -> SupersedeReply:
        if message.member_id in self.handover.tenure.now.view:
            rows = identities_from_wire(message.superseded)
            self.deactivate_duplicates([a for held in rows if (a := self._activation(held)) is not None])
        return SupersedeReply()

    def _activation(self, held: HeldIdentity) -> Activation | None:
        activation = self._services.find_activation(ClusterIdentity(held.kind, held.identity))
        return activation if activation is not None and activation.token == held.token else None

    def _runs(self, activation: Activation) -> bool:
        return self._services.find_activation(activation.cluster_identity) is activation


class _ActivationsByOwner:
    """The activations of this member, by the owners that must know of them in the present view.

    With each view all activations are gone through once, some at a time. Activations that had the same owner before are
    kept apart: that owner knows them, unless it says otherwise.
    """

    def __init__(self, services: ClusterServices) -> None:
        self._services = services
        self._moved: dict[str, list[Activation]] = {}
        self._kept: dict[str, list[Activation]] = {}

    def clear(self) -> None:
        """Begin again: the owners have changed."""
        self._moved, self._kept = {}, {}

    async def sort(self, now: Ownership, before: Ownership) -> None:
        moved, kept = self._moved, self._kept
        async for activations in in_steps(list(self._services.activations())):
            for activation in activations:
                name = activation.cluster_identity
                owner = now.owner_of(name.kind, name.identity)
                if owner is not None:
                    last = before.owner_of(name.kind, name.identity)
                    shares = kept if last is not None and last.id == owner.id else moved
                    shares.setdefault(owner.id, []).append(activation)

    def share_of(self, member_id: str, *, everything: bool) -> Sequence[Activation]:
        """The activations that `member_id` must know of. Not `everything`: only those with another owner before."""
        moved = self._moved.get(member_id, [])
        return [*moved, *self._kept.get(member_id, [])] if everything else moved

    def forget(self, member_id: str) -> None:
        self._moved.pop(member_id, None)
        self._kept.pop(member_id, None)
