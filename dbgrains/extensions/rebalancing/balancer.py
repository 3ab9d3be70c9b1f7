"""Balancer: migrates idle grains to members that have significantly fewer, after members have joined or left.

Each member decides on its own, from the activation counts in the other members' heartbeats. It scans its activations of
each kind and deactivates some that are idle. They are activated on the new member immediately, and their callers are
redirected (`Activator.hand_over`). The kind's placement strategy chooses that member, as it does for a new activation,
so weights and zones apply and a grain that is already where it belongs does not move. `rebalancing/rules` has the
thresholds.

This applies to the database lookup, and to the partition lookup that `postgres=` creates. Any other partition lookup
leaves grains in place, and the consistent-hash lookup has a fixed location for each identity.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from dbgrains.actor.cells.queries import has_timers
from dbgrains.core.activation.lifecycle.reasons_to_stay import reason_to_stay
from dbgrains.core.cluster.extensions import NodePlugin
from dbgrains.core.cluster.internals import internals
from dbgrains.core.membership.heartbeat import MemberState
from dbgrains.errors import DbgrainsError
from dbgrains.errors.failure_text import failure_fields
from dbgrains.extensions.rebalancing.rules import (
    CLEARLY,
    JOINED_S,
    RELIEF_S,
    UNEVEN,
    UNEVEN_MARGIN,
    MigrationWindow,
    StabilityTimer,
    adaptive_rate,
    excess_of,
    has_clearly_more,
    next_relief,
    share_of,
)
from dbgrains.interfaces.capabilities import flag_of, trouble_of
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import is_system_kind
from dbgrains.model.placement import weights_of
from dbgrains.util.backoff import backoff_s
from dbgrains.util.token_bucket import TokenBucket
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.core.membership.member_list import TopologyChanged
lazy from dbgrains.model.topology import Member

ROUND_S: Final = 0.2

BALANCED_ROUND_S: Final = 1.0
"""Replaces `ROUND_S` while no kind is uneven. The other members' counts change only with their heartbeats."""

PASS_S: Final = 5.0
"""The interval between scans of a kind's activations, which retry the ones that were busy. It doubles up to
`PASS_MAX_S` while no grain can be migrated.
"""

PASS_MAX_S: Final = 300.0

SCAN_BATCH_MAX: Final = 1_000
"""The most activations scanned in one round, which takes ten milliseconds. Among n members, only one grain in n belongs
on a new member, so the scan must be several times faster than the migrations.
"""

GOSSIP_ROUNDS: Final = 4
"""The number of gossip rounds until a heartbeat has reached all members."""

FAILED_S: Final = 30.0
"""The backoff after an error, such as an exception in a placement strategy."""

log = get_logger(__name__)


class Balancer(NodePlugin):
    """Rebalances the grains of one incarnation."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._now = node.system.clock.now
        self._stability = StabilityTimer(self._now())
        self._uneven: dict[str, UnevenKind] = {}
        """The kinds of which another member has significantly fewer grains."""
        self._cpu_time: Callable[[], float] | None = getattr(node.system.clock, "processor", None)
        """Returns the CPU time that the event loop has used."""
        self._measured = self._now(), 0.0
        """The time and the CPU time of the last measurement."""

    def joined(self) -> None:
        node = self._node
        is_allowed = not node.uses_views or flag_of(node.cluster.lookup, "_allows_rebalancing")
        if node.config.balance_per_s != 0 and is_allowed:
            node.activator.run_until_closed(self._run(node.config.balance_per_s), "dbgrains balancer")

    def topology_changed(self, change: TopologyChanged) -> None:
        """Pause until the membership is stable again. Flapping members are ignored, or they would prevent that."""
        now = self._now()
        if not all(self._node.flapping.includes(member, now) for member in (*change.joined, *change.left)):
            self._stability.members_changed(now, has_left=bool(change.left))
            self._uneven.clear()

    async def _run(self, limit_per_s: float | None) -> None:
        """Migrate grains to other members in rounds. Without a limit, the rate rises with the imbalance."""
        per_s = limit_per_s or adaptive_rate(excess=0)
        bucket = TokenBucket(per_s, max(1, round(per_s * ROUND_S)))
        self._measured = self._now(), 0.0 if self._cpu_time is None else self._cpu_time()
        while True:
            await asyncio.sleep(ROUND_S if self._uneven else BALANCED_ROUND_S)
            try:
                self._adjust_relief()  # lowers this member's share of the grains if it uses much more CPU than others
                if limit_per_s is None:
                    excess = sum(uneven.excess for uneven in self._uneven.values() if not uneven.is_stuck)
                    bucket.rate_per_s = adaptive_rate(excess)
                    bucket.burst = round(bucket.rate_per_s * ROUND_S)
                if self._is_stable():
                    for hosted in self._node.activator.kinds.values():
                        self._rebalance(hosted, bucket)
            except Exception as error:  # noqa: BLE001  a strategy is application code
                log.error("rebalancing failed", member=self._node.member.id, **failure_fields(error))
                await asyncio.sleep(FAILED_S)

    def _is_stable(self) -> bool:
        """True if the membership is stable, all members are healthy, and the database is reachable."""
        node = self._node
        members = node.members
        if len(members.topology) < 2 or not self._stability.is_over(self._now()) or members.suspected:
            return False
        beats = [node.gossiper.machine.heartbeat_of(member.id) for member in members.topology.members]
        return (
            all(beat is not None and beat.state is MemberState.ACTIVE for beat in beats)
            and not trouble_of(node.cluster.lookup)
            and not members.unreachable
        )

    def _adjust_relief(self) -> None:
        """Measure CPU use, and reduce this member's weight while it is much busier than the others."""
        if self._cpu_time is None:
            return
        measured_at, cpu_before_s = self._measured
        now = self._now()
        if now < measured_at + RELIEF_S:
            return
        node, machine = self._node, self._node.gossiper.machine
        cpu_s = self._cpu_time()
        self._measured = now, cpu_s
        heartbeat = node.heartbeat
        heartbeat.busy = (cpu_s - cpu_before_s) / (now - measured_at)
        if not self._is_stable():
            return
        beats = [machine.heartbeat_of(member.id) for member in node.topology.members if member.id != node.member.id]
        others = [beat.busy for beat in beats if beat is not None and beat.busy]  # 0 until measured
        relief = next_relief(heartbeat.relief, heartbeat.busy, others)
        if relief == heartbeat.relief:
            return
        heartbeat.relief = relief
        what = "this member is much busier than others" if relief else "this member takes its whole share again"
        text = f"takes {1 - relief:.0%} of its share of grains; it uses {heartbeat.busy:.0%} of a CPU core"
        node.notify(what, text)
        log.info(what, member=node.member.id, busy=round(heartbeat.busy, 2), relief=round(relief, 2))

    def _rebalance(self, hosted: HostedKind, bucket: TokenBucket) -> None:
        """Migrate some grains of a kind if another member has significantly fewer."""
        node = self._node
        name = hosted.name
        now = self._now()
        if hosted.kind.stays or not hosted.active:
            return
        hosts = node.topology.hosting(name)
        if len(hosts) < 2:
            return
        counts = node.gossiper.machine.loads(name)
        weights = weights_of(hosts, node.gossiper.machine.reliefs)
        own_weight = weights.get(node.member.id, 1.0)

        def has_fewer(id_: str, coming: int = 0, by: float = CLEARLY) -> bool:
            share = share_of(counts.get(id_, 0) + coming, weights.get(id_, 1.0))
            return has_clearly_more(share_of(len(hosted.active), own_weight), share, by)

        unwanted = {node.member.id, *node.flapping.ids(now)}
        others = [host.id for host in hosts if host.id not in unwanted]
        fewer = [id_ for id_ in others if has_fewer(id_) and node.has_same_contract(id_, name)]
        uneven = self._uneven.get(name)
        if not fewer:
            if uneven is not None:
                del self._uneven[name]
                self._report_balanced(hosted, uneven, counts)
            return
        if uneven is None:
            uneven = self._uneven[name] = UnevenKind()
        host_counts = {host.id: counts.get(host.id, 0) for host in hosts} | {node.member.id: len(hosted.active)}
        uneven.excess = excess_of(node.member.id, host_counts, weights)
        counted_after_s = node.config.gossip.heartbeat_interval_s + GOSSIP_ROUNDS * node.config.gossip.interval_s
        for id_ in fewer:
            if id_ not in uneven.windows:
                uneven.windows[id_] = MigrationWindow(counted_after_s, senders=len(hosts) - 1)

        def accepts_more(id_: str) -> bool:
            window = uneven.windows[id_]
            # Assume that every other host migrates as many grains to that member as this one does.
            return window.has_capacity(now) and has_fewer(id_, window.uncounted(now) * (len(hosts) - 1))

        def report_stuck() -> None:
            if not is_system_kind(name) and any(has_fewer(id_, UNEVEN_MARGIN, by=UNEVEN) for id_ in fewer):
                self._report_unbalanced(hosted, counts)
            else:
                self._report_balanced(hosted, uneven, counts)

        ready = {id_ for id_ in fewer if accepts_more(id_)}
        if not ready or bucket.wait_s(now):
            return
        for cell in uneven.next_cells(hosted, now, report_stuck):
            to = node.choose_member(name, cell.identity) if self._may_move(cell, now) else None
            if to is None or to.id not in ready:
                continue
            bucket.take(now)
            self._migrate(cell, to, uneven)
            if not accepts_more(to.id):
                ready.remove(to.id)
            if not ready or bucket.wait_s(now):
                return

    def _migrate(self, cell: GrainCell, to: Member, uneven: UnevenKind) -> None:
        node, hosted, window = self._node, cell.hosted, uneven.windows[to.id]
        uneven.migrated += 1
        window.begin()
        node.activator.hand_over(cell, to, node.config.pid_cache_ttl_s)  # as long as callers cache its location
        start = self._activate_migrated(hosted, cell.identity, to, window)
        node.activator.run_until_closed(start, f"dbgrains start {hosted.name}")

    async def _activate_migrated(self, hosted: HostedKind, identity: str, to: Member, window: MigrationWindow) -> None:
        """Activate a migrated grain before its callers need it. If that fails, it can be reactivated here."""
        try:
            pid = await self._node.cluster.get(identity, hosted.name)
        except DbgrainsError as error:
            window.end(self._now(), has_arrived=False)
            hosted.failures.pop(identity, None)
            self._node.system.summary.warning(
                "migrated grain failed to activate",
                {"identity": identity, "error": str(error)},
                member=self._node.member.id,
                peer=to.id,
                kind=hosted.name,
            )
        else:
            window.end(self._now(), has_arrived=pid.member_id == to.id)  # a faulty version redirects it

    def _may_move(self, cell: GrainCell, now: float) -> bool:
        """True if the activation can be deactivated without losing anything, and has not just migrated here."""
        kind, config = cell.hosted.kind, self._node.config
        # After a migration, the previous host redirects calls to this one for a while (`Activator.hand_over`), so a
        # recently activated grain must stay. The exception is a grain that cannot have come by migration: migrations
        # pause for at least `JOINED_S` after a membership change. Using half of that time leaves a safety margin.
        predates_migrations = cell.created_at < self._stability.changed_at + JOINED_S / 2
        is_settled = predates_migrations or cell.created_at < now - config.pid_cache_ttl_s
        if not is_settled:
            return False
        if cell.identity in kind.always:  # an always-running grain, which is reactivated without a call
            return cell.is_idle and cell.may_act
        if has_timers(cell) and kind.stays is not False:  # only a kind that is declared movable may restart them
            return False
        return reason_to_stay(cell, internals(self._node.cluster).hooks.pinned) is None

    def _report_balanced(self, hosted: HostedKind, uneven: UnevenKind, counts: Mapping[str, int]) -> None:
        if migrated := uneven.migrated - uneven.reported:
            uneven.reported = uneven.migrated
            if not is_system_kind(hosted.name):
                text = f"{migrated} grains of kind {hosted.name} were migrated to members with fewer"
                self._node.notify("load evened out", text)
            log.info(
                "load evened out", member=self._node.member.id, kind=hosted.name, handed_over=migrated,
                left=len(hosted.active), others=sorted(counts.values()),
            )  # fmt: skip

    def _report_unbalanced(self, hosted: HostedKind, counts: Mapping[str, int]) -> None:
        why = "its grains are busy, would lose in-memory data by migrating, or belong here by their strategy"
        text = f"has {len(hosted.active)} grains of kind {hosted.name}, far more than another member: {why}"
        self._node.notify("load stays uneven", text)
        log.info(
            "load stays uneven", member=self._node.member.id, kind=hosted.name, activations=len(hosted.active),
            others=sorted(counts.values()), help=why,
        )  # fmt: skip


class UnevenKind:
    """The progress of rebalancing one kind of which this member has too many grains."""

    def __init__(self) -> None:
        self.excess = 0.0
        """The number of grains beyond this member's fair share."""
        self.migrated = 0
        self.reported = 0
        """The value of `migrated` at the last report to operators."""
        self.windows: dict[str, MigrationWindow] = {}
        """The migrations to each other member, by member ID."""
        self._cells: list[GrainCell] = []
        """The activations that the current scan has not reached yet."""
        self._next_pass_at = 0.0
        self._stuck_scans = 0
        """The consecutive complete scans that migrated no grain."""
        self._migrated_before = -1
        """The value of `migrated` when the current scan started."""

    @property
    def is_stuck(self) -> bool:
        """True if neither the last complete scan nor the current one has migrated a grain."""
        return self._stuck_scans > 0 and self.migrated == self._migrated_before

    def next_cells(self, hosted: HostedKind, now: float, on_stuck: Callable[[], None]) -> Iterator[GrainCell]:
        """Yield the next batch of the current scan, or start a new scan if one is due.

        `on_stuck` is called after the first of consecutive scans that migrated no grain.
        """
        if not self._cells and now >= self._next_pass_at:
            is_stuck = self.migrated == self._migrated_before
            if is_stuck and self._stuck_scans == 0:
                on_stuck()
            self._stuck_scans = self._stuck_scans + 1 if is_stuck else 0
            self._migrated_before = self.migrated
            self._cells = list(hosted.active.values())
            self._next_pass_at = now + backoff_s(self._stuck_scans, first_s=PASS_S, max_s=PASS_MAX_S)
        for _ in range(min(len(self._cells), SCAN_BATCH_MAX)):
            yield self._cells.pop()
