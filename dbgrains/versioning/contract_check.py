"""ContractCheck: compare the contracts of grain kinds between members.

Members gossip a fingerprint for each hosted kind with a declared contract. If it differs from the fingerprint of the
same kind in this process (hosted, or called), this member asks for the whole contract and reports the differences: in
the log, as `KindsDiffer` on the event stream, and to operators. No member is refused. During an upgrade two versions
run side by side, and most calls fit; a call that an older member can't read goes to a newer one (`unread_calls`).

While members have different fingerprints for a kind, two versions of the program run side by side. The log and the
events say when that begins and ends, and again when it goes on for long: a deployment may have stopped half-way.

Each fingerprint is asked for once, whichever member shows it: a hundred new members cause one question.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dbgrains.cluster.service import Service
from dbgrains.errors import DbgrainsError, MessageError
from dbgrains.logger import get_logger
from dbgrains.membership.heartbeat import GossipKeys
from dbgrains.model.contract import ContractShape, Fingerprints, differences
from dbgrains.model.topology import by_age, is_older
from dbgrains.util.failure_text import failure_fields
from dbgrains.util.tasks import new_task

if TYPE_CHECKING:
    from dbgrains.cluster.node import Node
    from dbgrains.grains.contract import GrainContract
    from dbgrains.grains.method import GrainMethod

SERVICE: Final = "$contracts"
"""Name of the service that describes a contract: asked with a kind, answered with the shape as JSON."""

TIMEOUT_S: Final = 2.0
PAUSE_S: Final = 1.0
ATTEMPTS_MAX: Final = 3
KINDS_NAMED_MAX: Final = 5
LONG_S: Final = 3600.0
"""Time after which a member with an older version warns of it for the first time. The pause doubles each time."""

KNOWN_MAX: Final = 10_000
"""Fingerprints whose differences are remembered; the oldest are forgotten, and asked for again."""

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class KindsDiffer:
    """Event on the event stream of the system: the contract of a kind differs between a member and this process."""

    member_id: str
    kind: str
    differences: tuple[str, ...]
    """One sentence per difference; "here" is this process, "there" is the member."""


@dataclass(frozen=True, slots=True)
class _Question:
    kind: str
    fingerprint: str
    mine: str


@dataclass(frozen=True, slots=True)
class _Comparison:
    differences: tuple[str, ...]
    missing: frozenset[str]
    """Methods that only this process knows."""


class ContractCheck:
    """Compares contracts, for one incarnation."""

    def __init__(self, node: Node, contracts: Callable[[], Iterable[GrainContract]]) -> None:
        """`contracts` returns the contracts of the kinds that this process hosts or calls."""
        self._node = node
        self._contracts = contracts
        self._known: dict[_Question, _Comparison] = {}
        self._reported: set[tuple[str, _Question]] = set()
        self._asking: asyncio.Task[None] | None = None
        self._reminder: asyncio.TimerHandle | None = None
        """Timer while versions are side by side."""
        self._rolled_back: set[str] = set()
        """Kinds for which the newest member has gone back to the version of this one."""

    def start(self) -> None:
        """Answer questions about contracts, and publish the fingerprints of the hosted kinds."""
        node = self._node
        if node.is_client:
            return
        node.system.registry.add(SERVICE, Service(SERVICE, lambda kind, _: self._describe(kind)))
        hosted = {kind.name: kind.contract.fingerprint for kind in node.kinds.values() if kind.contract is not None}
        if hosted:
            node.gossiper.publish(GossipKeys.CONTRACTS, Fingerprints(hosted))

    async def stop(self) -> None:
        if self._reminder is not None:
            self._reminder.cancel()
        if not self._node.is_client:
            self._node.system.registry.remove(SERVICE)
        asking = self._asking
        if asking is not None:
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)

    def look(self) -> None:
        """Compare again after a change: of members, of their fingerprints, or of the kinds called from here."""
        questions = self._questions()
        self._note_versions({question.kind for _, question in questions}.intersection(self._node.kinds))
        self._note_roll_back()
        self._reported.intersection_update(questions)
        for member_id, question in questions:
            found = self._known.get(question)
            if found is not None and found.differences and (member_id, question) not in self._reported:
                self._reported.add((member_id, question))
                self._report(KindsDiffer(member_id, question.kind, found.differences))
        if self._asking is None and any(question not in self._known for _, question in questions):
            self._asking = new_task(self._ask(), name="dbgrains contracts")
            self._asking.add_done_callback(self._asking_ended)

    def outdated_kinds(self) -> list[str]:
        """Kinds that this member hosts in another version than the member that was started last."""
        return sorted(kind for kind in self._changed_later() if not self._is_as_newest(kind))

    def _changed_later(self) -> set[str]:
        """Kinds that this member hosts in another version than any member that was started later."""
        me = self._node.member.id
        newer = {question.kind for member_id, question in self._questions() if is_older(me, member_id)}
        return newer.intersection(self._node.kinds)

    def _is_as_newest(self, kind: str) -> bool:
        known = (member.id for member in self._node.topology.members if kind in self._node.fingerprints_of(member.id))
        return self._node.has_same_contract(max(known, key=by_age), kind)

    def _note_roll_back(self) -> None:
        """Tell operators when a member with this version has joined after members with another one."""
        before, self._rolled_back = self._rolled_back, set(filter(self._is_as_newest, self._changed_later()))
        if kinds := self._rolled_back - before:
            names = ", ".join(sorted(kinds)[:KINDS_NAMED_MAX])
            self._tell("back to an earlier version", f"the newest member has this member's version of {names} again")

    def _note_versions(self, kinds: set[str]) -> None:
        """Tell operators when versions begin to run side by side, and when that is over."""
        if bool(kinds) is (self._reminder is not None):
            return
        if self._reminder is None:
            names = ", ".join(sorted(kinds)[:KINDS_NAMED_MAX])
            self._tell("versions side by side", f"members have different versions of {names}")
            self._reminder = asyncio.get_running_loop().call_later(LONG_S, self._remind, LONG_S)
        else:
            self._reminder.cancel()
            self._reminder = None
            self._tell("one version again", "all members have the same version of each kind")

    def _tell(self, what: str, text: str) -> None:
        log.info(what, cluster=self._node.cluster_name, member=self._node.member.id, text=text)
        self._node.notify(what, text)

    def _remind(self, after_s: float) -> None:
        self._reminder = asyncio.get_running_loop().call_later(after_s * 2, self._remind, after_s * 2)
        if kinds := self.outdated_kinds():
            log.warning(
                "this member still runs an older version", cluster=self._node.cluster_name, member=self._node.member.id,
                kinds=kinds[:KINDS_NAMED_MAX],
                help="replace this member to finish the deployment, or replace the newer ones to take it back",
            )  # fmt: skip

    def differences(self) -> list[KindsDiffer]:
        return [
            KindsDiffer(member_id, question.kind, found.differences)
            for member_id, question in self._questions()
            if (found := self._known.get(question)) is not None and found.differences
        ]

    def agrees(self, member_id: str, method: GrainMethod) -> bool:
        """True if a member is known to mean the same by the kind of `method` as this process."""
        mine = self._contract(method.kind)
        return (
            mine is not None
            and mine.methods.get(method.attribute) is method  # a second class for a kind is not compared
            and self._node.fingerprints_of(member_id).get(method.kind) == mine.fingerprint
        )

    def members_without(self, method: GrainMethod) -> frozenset[str]:
        """Members that host the kind of `method` and are known to lack it."""
        kind, mine = method.kind, self._contract(method.kind)
        if mine is None:
            return frozenset()
        found = {
            member.id: self._known.get(_Question(kind, fingerprint, mine.fingerprint))
            for member in self._node.topology.hosting(kind)
            if (fingerprint := self._node.fingerprints_of(member.id).get(kind)) is not None
        }
        return frozenset(id for id, known in found.items() if known is not None and method.name in known.missing)

    def _contract(self, kind: str) -> GrainContract | None:
        return next((contract for contract in self._contracts() if contract.kind == kind), None)

    def _questions(self) -> list[tuple[str, _Question]]:
        """Members and kinds whose fingerprint differs from the one in this process."""
        node = self._node
        mine = {contract.kind: contract for contract in self._contracts()}
        return [
            (member.id, _Question(kind, theirs, mine[kind].fingerprint))
            for member in node.topology.members
            if member.id != node.member.id
            for kind, theirs in self._node.fingerprints_of(member.id).items()
            if kind in mine and mine[kind].fingerprint != theirs
        ]

    async def _ask(self) -> None:
        """Ask for unknown contracts, one after the other. Any member with a fingerprint can describe its contract."""
        failures = Counter[_Question]()
        while waiting := [
            (member_id, question)
            for member_id, question in self._questions()
            if question not in self._known and failures[question] < ATTEMPTS_MAX
        ]:
            member_id, question = waiting[0]
            found = await self._compare(member_id, question.kind)
            if found is None:
                failures[question] += 1
                await asyncio.sleep(PAUSE_S)
                continue
            self._known[question] = found
            if len(self._known) > KNOWN_MAX:
                del self._known[next(iter(self._known))]
            self.look()

    def _asking_ended(self, task: asyncio.Task[None]) -> None:
        self._asking = None
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("contracts not compared", **failure_fields(error))

    async def _compare(self, member_id: str, kind: str) -> _Comparison | None:
        node = self._node
        member = node.topology.get(member_id)
        mine = self._contract(kind)
        if member is None or mine is None:
            return None
        try:
            told = await node.ask(member, SERVICE, kind, TIMEOUT_S)
            theirs = ContractShape.from_plain(json.loads(told))
            missing = {method.name for method in mine.shape.methods} - {method.name for method in theirs.methods}
            return _Comparison(differences(mine.shape, theirs), frozenset(missing))
        except (DbgrainsError, ValueError, TypeError, KeyError) as error:
            log.info(
                "contract not received", cluster=node.cluster_name, member=node.member.id, peer=member_id, kind=kind,
                error=str(error),
            )  # fmt: skip
            return None

    def _describe(self, kind: object) -> str:
        hosted = self._node.kinds.get(kind) if isinstance(kind, str) else None
        if hosted is None or hosted.contract is None:
            raise MessageError(f"member {self._node.member.id} hosts no kind {kind!r:.80} with a contract")
        return json.dumps(hosted.contract.shape.plain())

    def _report(self, found: KindsDiffer) -> None:
        log.warning(
            "kinds differ",
            cluster=self._node.cluster_name, member=self._node.member.id, peer=found.member_id, kind=found.kind,
            differences=list(found.differences),
        )  # fmt: skip
        self._node.system.event_stream.publish(found)

    def __repr__(self) -> str:
        return f"ContractCheck({len(self._known)} compared, {len(self._reported)} told)"
