"""Balancer: hands grains over to members that have clearly fewer, after members have joined or left.

Each member decides for itself, by the counts in the heartbeats of the others. It goes through its activations of one
kind after the other, and ends some that are idle at this moment. They start on the next member at once, and their
callers are sent on (`Activator.hand_over`). The strategy of the kind names that member, as it does for a grain that
starts. So weights and zones count, and a grain that has its place already stays there. `rebalancing/rules` has the
rules.

This is for the database lookup. With the partition lookup grains stay where they are when members join, which is a
reason to choose it, and the consistent-hash lookup has a place for each identity.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

from dbgrains.errors import DbgrainsError
from dbgrains.logger import get_logger
from dbgrains.membership.heartbeat import MemberState
from dbgrains.model.placement import weights_of
from dbgrains.rebalancing.rules import (
    CLEARLY,
    JOINED_S,
    RELIEF_S,
    UNEVEN,
    UNEVEN_MIN,
    QuietTime,
    Transfers,
    has_clearly_more,
    next_relief,
    share_of,
)
from dbgrains.util.failure_text import failure_fields
from dbgrains.util.rate_limit import TokenBucket

if TYPE_CHECKING:
    from collections.abc import Callable

    from dbgrains.activation.activation import GrainCell
    from dbgrains.activation.hosted_kind import HostedKind
    from dbgrains.cluster.node import Node
    from dbgrains.interfaces.plugins import IdentityLookup
    from dbgrains.messaging.client import RequestPath
    from dbgrains.model.topology import Member

ROUND_S: Final = 0.2

PASS_S: Final = 5.0
"""Time between two passes through the activations of a kind, for those that were busy. It doubles when none could be
handed over, up to `PASS_MAX_S`."""

PASS_MAX_S: Final = 300.0

LOOKED_AT_MAX: Final = 200
"""Activations that are looked at in one round, which takes two milliseconds."""

GOSSIP_ROUNDS: Final = 4
"""Rounds of gossip after which all members have a heartbeat."""

FAILED_S: Final = 30.0
"""Pause after an error, such as one of a strategy."""

log = get_logger(__name__)


class Balancer:
    """Evens out the load of one member, for one incarnation."""

    def __init__(
        self, node: Node, lookup: IdentityLookup, requests: RequestPath, is_subscribed: Callable[[str], bool]
    ) -> None:
        """`is_subscribed` tells whether the actor with this local id is subscribed to a topic."""
        self._node = node
        self._lookup = lookup
        self._requests = requests
        self._is_subscribed = is_subscribed
        self._now = node.system.clock.now
        self._quiet = QuietTime(self._now())
        self._uneven: dict[str, UnevenKind] = {}
        """Kinds of which another member has clearly fewer grains."""
        self._processor: Callable[[], float] | None = getattr(node.system.clock, "processor", None)
        """Processor time that the event loop has used."""
        self._measured = self._now(), 0.0
        """Time of the latest measurement, and what it was."""

    def members_changed(self, *, has_left: bool) -> None:
        """Wait again until the members have not changed for a while."""
        self._quiet.members_changed(self._now(), has_left=has_left)
        self._uneven.clear()

    async def run(self) -> None:
        """Hand over grains where needed. Runs until cancelled."""
        per_s = self._node.config.balance_per_s
        if not per_s:
            return
        bucket = TokenBucket(per_s, max(1, round(per_s * ROUND_S)))
        self._measured = self._now(), 0.0 if self._processor is None else self._processor()
        while True:
            await asyncio.sleep(ROUND_S)
            try:
                self._take_relief()
                if self._is_calm():
                    for hosted in self._node.activator.kinds.values():
                        self._even_out(hosted, bucket)
            except Exception as error:  # noqa: BLE001  a strategy is code of the application
                log.error("load not evened out", member=self._node.member.id, **failure_fields(error))
                await asyncio.sleep(FAILED_S)

    def _is_calm(self) -> bool:
        """True if all members are there and well, and the database answers."""
        node = self._node
        members = node.members
        if len(members.topology) < 2 or not self._quiet.is_over(self._now()) or members.suspected:
            return False
        beats = [node.gossiper.machine.heartbeat_of(member.id) for member in members.topology.members]
        return (
            all(beat is not None and beat.state is MemberState.ACTIVE for beat in beats)
            and not getattr(self._lookup, "trouble", "")
            and not members.unreachable
        )

    def _take_relief(self) -> None:
        """Let other members have some grains while this one is much busier."""
        began, before_s = self._measured
        if self._processor is None or (now := self._now()) < began + RELIEF_S:
            return
        node, machine = self._node, self._node.gossiper.machine
        self._measured = now, self._processor()
        heartbeat = node.heartbeat
        heartbeat.busy = (self._measured[1] - before_s) / (now - began)
        if not self._is_calm():
            return
        beats = [machine.heartbeat_of(member.id) for member in node.topology.members if member.id != node.member.id]
        others = [beat.busy for beat in beats if beat is not None and beat.busy]  # released versions don't tell
        relief = next_relief(heartbeat.relief, heartbeat.busy, others)
        if relief == heartbeat.relief:
            return
        heartbeat.relief = relief
        what = "this member is much busier than others" if relief else "this member takes its whole share again"
        text = f"takes {1 - relief:.0%} of its share of grains; it uses {heartbeat.busy:.0%} of a processor"
        node.notify(what, text)
        log.info(what, member=node.member.id, busy=round(heartbeat.busy, 2), relief=round(relief, 2))

    def _even_out(self, hosted: HostedKind, bucket: TokenBucket) -> None:
        """Hand over some grains of a kind, if another member has clearly fewer."""
        node, name, now = self._node, hosted.name, self._now()
        if hosted.kind.stays or not hosted.active or len(hosts := node.topology.hosting(name)) < 2:
            return
        counts, weights = node.gossiper.machine.loads(name), weights_of(hosts, node.gossiper.machine.reliefs)
        own_weight = weights.get(node.member.id, 1.0)

        def has_fewer(id_: str, coming: int = 0, by: float = CLEARLY) -> bool:
            share = share_of(counts.get(id_, 0) + coming, weights.get(id_, 1.0))
            return has_clearly_more(share_of(len(hosted.active), own_weight), share, by)

        unwanted = {node.member.id, *node.flapping.ids(now)}
        others = [host.id for host in hosts if host.id not in unwanted]
        fewer = [id_ for id_ in others if has_fewer(id_) and node.contract_check.is_same(id_, name)]
        uneven = self._uneven.get(name)
        if not fewer:
            if uneven is not None:
                del self._uneven[name]
                self._tell_even(hosted, uneven, counts)
            return
        if uneven is None:
            uneven = self._uneven[name] = UnevenKind()
        gossip = node.config.gossip
        for id_ in fewer:
            if id_ not in uneven.transfers:
                uneven.transfers[id_] = Transfers(gossip.heartbeat_interval_s + GOSSIP_ROUNDS * gossip.interval_s)

        def takes_more(id_: str) -> bool:
            transfers = uneven.transfers[id_]
            # The other members hand over as much to that one as this one does.
            return transfers.has_room(now) and has_fewer(id_, transfers.uncounted(now) * (len(hosts) - 1))

        def tell_end() -> None:
            if len(hosted.active) >= UNEVEN_MIN and any(has_fewer(id_, by=UNEVEN) for id_ in fewer):
                self._tell_uneven(hosted, counts)
            else:
                self._tell_even(hosted, uneven, counts)

        ready = {id_ for id_ in fewer if takes_more(id_)}
        if not ready or bucket.wait_s(now):
            return
        for cell in uneven.next_cells(hosted, now, tell_end):
            to = node.choose_member(name, cell.identity) if self._may_move(cell, now) else None
            if to is None or to.id not in ready:
                continue
            bucket.take(now)
            self._hand_over(cell, to, uneven)
            if not takes_more(to.id):
                ready.remove(to.id)
            if not ready or bucket.wait_s(now):
                return

    def _hand_over(self, cell: GrainCell, to: Member, uneven: UnevenKind) -> None:
        node, hosted, transfers = self._node, cell.hosted, uneven.transfers[to.id]
        uneven.handed_over += 1
        transfers.begin()
        node.activator.hand_over(cell, to, node.config.pid_cache_ttl_s)  # callers remember its place for so long
        start = self._start_there(hosted, cell.identity, to, transfers)
        node.activator.run_until_closed(start, f"dbgrains start {hosted.name}")

    async def _start_there(self, hosted: HostedKind, identity: str, to: Member, transfers: Transfers) -> None:
        """Start a grain that was handed over, before its callers need it. It goes on here if that fails."""
        try:
            pid = await self._requests.get(identity, hosted.name)
        except DbgrainsError as error:
            transfers.end(self._now(), has_arrived=False)
            hosted.failures.pop(identity, None)
            self._node.system.summary.warning(
                "grain did not start where it was handed over",
                {"identity": identity, "error": str(error)},
                member=self._node.member.id,
                peer=to.id,
                kind=hosted.name,
            )
        else:
            transfers.end(self._now(), has_arrived=pid.member_id == to.id)  # a faulty version sends it to an older one

    def _may_move(self, cell: GrainCell, now: float) -> bool:
        """True if an activation can end without a loss, and was not handed over to this member just now."""
        kind, config = cell.hosted.kind, self._node.config
        return (
            (
                cell.created_at < self._quiet.changed_at + JOINED_S / 2
                or cell.created_at < now - config.pid_cache_ttl_s  # see `Activator.hand_over`
            )
            and cell.is_idle
            and cell.may_act
            and (
                cell.identity in kind.always
                or (
                    not cell.has_dependents
                    and kind.may_move(getattr(cell.actor, "grain", None))
                    and not self._is_subscribed(cell.id)
                )
            )
        )

    def _tell_even(self, hosted: HostedKind, uneven: UnevenKind, counts: Mapping[str, int]) -> None:
        if handed_over := uneven.handed_over - uneven.told:
            uneven.told = uneven.handed_over
            text = f"{handed_over} grains of kind {hosted.name} were handed over to members with fewer"
            self._node.notify("load evened out", text)
            log.info(
                "load evened out", member=self._node.member.id, kind=hosted.name, handed_over=handed_over,
                left=len(hosted.active), others=sorted(counts.values()),
            )  # fmt: skip

    def _tell_uneven(self, hosted: HostedKind, counts: Mapping[str, int]) -> None:
        why = "its grains are busy, would forget something elsewhere, or belong here by their strategy"
        text = f"has {len(hosted.active)} grains of kind {hosted.name}, far more than another member: {why}"
        self._node.notify("load stays uneven", text)
        log.info(
            "load stays uneven", member=self._node.member.id, kind=hosted.name, activations=len(hosted.active),
            others=sorted(counts.values()), help=why,
        )  # fmt: skip


class UnevenKind:
    """Kind of which this member has clearly more grains than another one."""

    def __init__(self) -> None:
        self.handed_over = 0
        self.told = 0
        """Grains that had been handed over when operators were told last."""
        self.transfers: dict[str, Transfers] = {}
        """Grains on their way to each other member, by its id."""
        self._cells: list[GrainCell] = []
        """Activations that were not looked at in this pass."""
        self._next_pass_at = 0.0
        self._pause_s = PASS_S
        self._handed_over_before = -1
        """Grains that had been handed over when this pass began."""

    def next_cells(self, hosted: HostedKind, now: float, on_stuck: Callable[[], None]) -> Iterator[GrainCell]:
        """Go on through the activations, some in each round. After the last one the next pass begins.

        `on_stuck` is called after the first of the passes in which no grain could be handed over.
        """
        if not self._cells and now >= self._next_pass_at:
            is_stuck = self.handed_over == self._handed_over_before
            if is_stuck and self._pause_s == PASS_S:
                on_stuck()
            self._pause_s = min(PASS_MAX_S, 2 * self._pause_s) if is_stuck else PASS_S
            self._handed_over_before = self.handed_over
            self._cells = list(hosted.active.values())
            self._next_pass_at = now + self._pause_s
        for _ in range(min(len(self._cells), LOOKED_AT_MAX)):
            yield self._cells.pop()
