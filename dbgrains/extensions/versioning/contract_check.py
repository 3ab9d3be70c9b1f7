"""Compares the contracts of grain kinds between members.

Members gossip a fingerprint of each hosted kind's contract. If one differs from that of the same kind in this process
(hosted or called), this process fetches the whole contract. It reports the differences in the log, as a `KindsDiffer`
event, and to operators. No member is rejected: most calls are compatible during a rolling upgrade, and `rerouting`
handles the rest.

The log and the operator events also report when a mixed-version period starts and ends, and when it lasts so long that
the deployment may be stuck.

Each fingerprint is fetched once, so a hundred new members cause one request.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from math import inf
from typing import Final

from dbgrains.concurrency.tasks import new_task
from dbgrains.core.cluster.service import Service
from dbgrains.core.membership.heartbeat import GossipKeys
from dbgrains.errors import DbgrainsError, MessageError
from dbgrains.errors.failure_text import failure_fields
from dbgrains.logs.logger import get_logger
from dbgrains.model.contract import ContractShape, Fingerprints, decorator_differences, differences
from dbgrains.model.topology import by_age, is_older
from dbgrains.util.backoff import backoff_s
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.core.grains.contract import GrainContract
lazy from dbgrains.core.grains.method import GrainMethod

SERVICE: Final = "$contracts"
"""The service that describes a contract. The request is a kind, and the response its shape as JSON."""

TIMEOUT_S: Final = 2.0
RETRY_S: Final = 1.0
ATTEMPTS_MAX: Final = 3
KINDS_NAMED_MAX: Final = 5
FIRST_WARNING_S: Final = 3600.0
"""Delay before an outdated member first logs a warning. The interval then doubles."""

KNOWN_MAX: Final = 10_000
"""Size limit of the comparison cache. The oldest are dropped, and fetched again if needed."""

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class KindsDiffer:
    """Published on the system's event stream when a kind's contract differs between a member and this process."""

    member_id: str
    """The ID of the member whose contract differs."""
    kind: str
    """The name of the kind."""
    differences: tuple[str, ...]
    """One sentence per difference; "here" is this process, "there" is the member."""


@dataclass(frozen=True, slots=True)
class _Mismatch:
    kind: str
    fingerprint: str
    mine: str


@dataclass(frozen=True, slots=True)
class _Comparison:
    differences: tuple[str, ...]
    missing: frozenset[str]
    """Methods that only this process has."""
    theirs: ContractShape


class ContractCheck:
    """Compares contracts for one incarnation."""

    def __init__(
        self, node: Node, contracts: Callable[[], Iterable[GrainContract]], on_checked: Callable[[], None]
    ) -> None:
        """`contracts` returns the contracts of the kinds that this process hosts or calls."""
        self._node, self._on_checked = node, on_checked
        self._contracts = contracts
        self._known: dict[_Mismatch, _Comparison] = {}
        self._reported: set[tuple[str, _Mismatch]] = set()
        self._fetching: asyncio.Task[None] | None = None
        self._warning_timer: asyncio.TimerHandle | None = None
        """Set while members run different versions."""
        self._rolled_back: set[str] = set()
        """Kinds for which the newest member has rolled back to this member's version."""

    def start(self) -> None:
        """Serve this member's contracts, and gossip their fingerprints."""
        node = self._node
        if node.is_client:
            return
        node.system.registry.add(SERVICE, Service(SERVICE, lambda kind, _: self._describe(kind)))
        hosted = {kind.name: kind.contract.fingerprint for kind in node.kinds.values() if kind.contract is not None}
        if hosted:
            node.gossiper.publish(GossipKeys.CONTRACTS, Fingerprints(hosted))

    async def stop(self) -> None:
        if self._warning_timer is not None:
            self._warning_timer.cancel()
        if not self._node.is_client:
            self._node.system.registry.remove(SERVICE)
        fetching = self._fetching
        if fetching is not None:
            fetching.cancel()
            await asyncio.gather(fetching, return_exceptions=True)

    def recheck(self) -> None:
        """Compare again, after the members, their fingerprints or the locally called kinds have changed."""
        mismatches = self._mismatches()
        self._track_mixed_versions({mismatch.kind for _, mismatch in mismatches}.intersection(self._node.kinds))
        self._track_rollback()
        self._on_checked()
        self._reported.intersection_update(mismatches)
        for member_id, mismatch in mismatches:
            found = self._known.get(mismatch)
            if found is not None and found.differences and (member_id, mismatch) not in self._reported:
                self._reported.add((member_id, mismatch))
                self._report(KindsDiffer(member_id, mismatch.kind, found.differences))
        if self._fetching is None and any(mismatch not in self._known for _, mismatch in mismatches):
            self._fetching = new_task(self._fetch_contracts(), name="dbgrains contracts")
            self._fetching.add_done_callback(self._fetching_ended)

    def outdated_kinds(self) -> list[str]:
        """The hosted kinds whose version differs from the newest member's."""
        return sorted(kind for kind in self._changed_later() if not self._matches_newest(kind))

    def _changed_later(self) -> set[str]:
        """The hosted kinds whose version differs on any member that started later."""
        me = self._node.member.id
        newer = {mismatch.kind for member_id, mismatch in self._mismatches() if is_older(me, member_id)}
        return newer.intersection(self._node.kinds)

    def _matches_newest(self, kind: str) -> bool:
        known = (member.id for member in self._node.topology.members if kind in self._node.fingerprints_of(member.id))
        return self._node.has_same_contract(max(known, key=by_age), kind)

    def _track_rollback(self) -> None:
        """Notify operators when a member with this version joins after members with another version."""
        before = self._rolled_back
        self._rolled_back = {kind for kind in self._changed_later() if self._matches_newest(kind)}
        if kinds := self._rolled_back - before:
            names = ", ".join(sorted(kinds)[:KINDS_NAMED_MAX])
            self._announce(
                "back to an earlier version", f"the newest member has this member's version of {names} again"
            )

    def _track_mixed_versions(self, kinds: set[str]) -> None:
        """Notify operators when a mixed-version period starts or ends."""
        is_mixed = bool(kinds)
        was_mixed = self._warning_timer is not None
        if is_mixed == was_mixed:
            return
        if self._warning_timer is None:
            names = ", ".join(sorted(kinds)[:KINDS_NAMED_MAX])
            self._announce("versions side by side", f"members have different versions of {names}")
            self._schedule_warning(0)
        else:
            self._warning_timer.cancel()
            self._warning_timer = None
            self._announce("one version again", "all members have the same version of each kind")

    def _announce(self, what: str, text: str) -> None:
        log.info(what, cluster=self._node.cluster_name, member=self._node.member.id, text=text)
        self._node.notify(what, text)

    def _schedule_warning(self, number: int) -> None:
        delay_s = backoff_s(number, first_s=FIRST_WARNING_S, max_s=inf)
        self._warning_timer = asyncio.get_running_loop().call_later(delay_s, self._warn_if_outdated, number)

    def _warn_if_outdated(self, number: int) -> None:
        self._schedule_warning(number + 1)
        if kinds := self.outdated_kinds():
            log.warning(
                "this member still runs an older version", cluster=self._node.cluster_name, member=self._node.member.id,
                kinds=kinds[:KINDS_NAMED_MAX],
                help="replace this member to finish the deployment, or replace the newer ones to roll it back",
            )  # fmt: skip

    def differences(self) -> list[KindsDiffer]:
        return [
            KindsDiffer(member_id, mismatch.kind, found.differences)
            for member_id, mismatch in self._mismatches()
            if (found := self._known.get(mismatch)) is not None and found.differences
        ]

    def agrees(self, member_id: str, method: GrainMethod) -> bool:
        """True if the member is known to have the same contract as this process for the method's kind."""
        mine = self._contract(method.kind)
        return (
            mine is not None
            and mine.methods.get(method.attribute) is method  # a second class for a kind is not compared
            and self._node.fingerprints_of(member_id).get(method.kind) == mine.fingerprint
        )

    def members_without(self, method: GrainMethod) -> frozenset[str]:
        """The members that host the method's kind, and are known to lack the method."""
        found = {host.id: self._comparison(host.id, method.kind) for host in self._node.topology.hosting(method.kind)}
        return frozenset(id for id, known in found.items() if known is not None and method.name in known.missing)

    def members_like(self, member_ids: Iterable[str], kind: str) -> frozenset[str]:
        """The members that are known to have the same contract for a kind as one of these."""
        node = self._node
        fingerprints = {node.fingerprints_of(member_id).get(kind) for member_id in member_ids} - {None}
        hosts = node.topology.hosting(kind)
        return frozenset(host.id for host in hosts if node.fingerprints_of(host.id).get(kind) in fingerprints)

    def shape_on(self, member_id: str, kind: str) -> ContractShape | None:
        """A member's contract for a kind, if it differs from this process's and has been fetched."""
        known = self._comparison(member_id, kind)
        return None if known is None else known.theirs

    def _comparison(self, member_id: str, kind: str) -> _Comparison | None:
        mine, theirs = self._contract(kind), self._node.fingerprints_of(member_id).get(kind)
        return None if mine is None or theirs is None else self._known.get(_Mismatch(kind, theirs, mine.fingerprint))

    def _contract(self, kind: str) -> GrainContract | None:
        return next((contract for contract in self._contracts() if contract.kind == kind), None)

    def _mismatches(self) -> list[tuple[str, _Mismatch]]:
        """(member ID, mismatch) for each fingerprint that differs from this process's.

        An interface that this process calls is always listed, because fingerprints do not cover decorators.
        """
        node = self._node
        mine = {contract.kind: contract for contract in self._contracts()}
        return [
            (member.id, _Mismatch(kind, theirs, mine[kind].fingerprint))
            for member in node.topology.members
            if member.id != node.member.id
            for kind, theirs in self._node.fingerprints_of(member.id).items()
            if kind in mine
            and (mine[kind].fingerprint != theirs or (mine[kind].is_interface and kind not in node.kinds))
        ]

    async def _fetch_contracts(self) -> None:
        """Fetch unknown contracts one at a time, each from any member that has its fingerprint."""
        failures = Counter[_Mismatch]()
        while True:
            # Recompute after every await, because members may have joined or left.
            unknown = [
                (member_id, mismatch)
                for member_id, mismatch in self._mismatches()
                if mismatch not in self._known and failures[mismatch] < ATTEMPTS_MAX
            ]
            if not unknown:
                return
            member_id, mismatch = unknown[0]
            found = await self._compare(member_id, mismatch.kind)
            if found is None:
                failures[mismatch] += 1
                await asyncio.sleep(RETRY_S)
                continue
            self._known[mismatch] = found
            if len(self._known) > KNOWN_MAX:
                del self._known[next(iter(self._known))]
            self.recheck()

    def _fetching_ended(self, task: asyncio.Task[None]) -> None:
        self._fetching = None
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("contracts not compared", **failure_fields(error))

    async def _compare(self, member_id: str, kind: str) -> _Comparison | None:
        """Fetch a member's contract for a kind, and compare ours with it. None if either is unavailable."""
        node = self._node
        member = node.topology.get(member_id)
        mine = self._contract(kind)
        if member is None or mine is None:
            return None
        try:
            description = json.loads(await node.ask(member, SERVICE, kind, TIMEOUT_S))
            theirs = ContractShape.from_plain(description)
            missing = {method.name for method in mine.shape.methods} - {method.name for method in theirs.methods}
            found = differences(mine.shape, theirs)
            if mine.is_interface:
                found += decorator_differences(kind, mine.decorators, description.get("decorators", {}))
            return _Comparison(found, frozenset(missing), theirs)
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
        return json.dumps(hosted.contract.shape.plain() | {"decorators": hosted.contract.decorators})

    def _report(self, found: KindsDiffer) -> None:
        log.warning(
            "kinds differ",
            cluster=self._node.cluster_name, member=self._node.member.id, peer=found.member_id, kind=found.kind,
            differences=list(found.differences),
        )  # fmt: skip
        self._node.system.event_stream.publish(found)
