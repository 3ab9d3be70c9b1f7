"""Evictor: measures a member against its limits, warns, and evicts as many grains as `rules` decides."""

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Final
from weakref import WeakValueDictionary

from dbgrains.concurrency.time_slice import TURNS_PER_STEP, paced
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.cluster.extensions import NodePlugin
from dbgrains.core.cluster.internals import internals
from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.internal_kinds import internal_kind_names
from dbgrains.extensions.eviction import rules
from dbgrains.extensions.eviction.candidates import Candidates, rank_of
from dbgrains.extensions.eviction.gauge import Gauge
from dbgrains.extensions.eviction.notices import Notices
from dbgrains.extensions.eviction.usage import Limit, Usage, activation_usage
from dbgrains.extensions.eviction.watched_kind import WatchedKind
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.cluster.node import Node

IDLE_CHECK_INTERVAL_S: Final = 1.0
"""While grains start or are evicted, the member checks at every heartbeat instead."""


class Evictor(NodePlugin):
    """Limits the activations of one incarnation. The member's `Heartbeat` drives it, ten times a second."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._gauge = Gauge(node)
        self._notices = Notices(node)
        self._slots = rules.ActivationSlots()
        self._paces = {Limit.MEMORY: rules.Pace(), Limit.PAUSE: rules.Pace()}
        self._kinds: dict[str, WatchedKind] = {}
        self._unfreed: WeakValueDictionary[int, GrainBase] = WeakValueDictionary()
        """The evicted grains that are still in memory."""
        self._next_check_at = 0.0
        self._started_count = 0
        self._rejected_count = 0
        self._evicted_since_check = 0
        self._is_evicting = False

    def joined(self) -> None:
        node = self._node
        pinned = internals(node.cluster).hooks.pinned
        internal = internal_kind_names(node.cluster.kinds.values())  # a run looks idle while its steps execute
        for name, hosted in node.activator.kinds.items():
            if name not in internal:
                self._kinds[name] = WatchedKind(hosted, Candidates(hosted, pinned))
        self._gauge.log_limit()
        node.heartbeat.on_tick.append(self._tick)

    def _tick(self) -> None:
        activator, now = self._node.activator, self._node.clock.now()
        if self._is_evicting or activator.closed is not None:
            return
        started_count = sum(kind.hosted.started_count for kind in self._kinds.values())
        has_rejected = activator.rejected_count > self._rejected_count
        has_changed = started_count > self._started_count or self._evicted_since_check > 0
        if has_rejected or has_changed or now >= self._next_check_at:
            self._started_count, self._rejected_count = started_count, activator.rejected_count
            self._next_check_at = now + IDLE_CHECK_INTERVAL_S
            self._check(has_rejected=has_rejected)

    def _check(self, *, has_rejected: bool) -> None:
        """Warn, and start the evictions that are due."""
        activator, count_max = self._node.activator, self._node.config.activations_max
        new = {name: count for name, kind in self._kinds.items() if (count := kind.take_new()) > 0}
        measured = self._gauge.measure()
        slots = activation_usage(activator.count - activator.stopping.count, count_max)
        for usage in (slots, *measured):
            self._warn_if_near(usage)

        plan = self._plan(measured, new)
        for name, kind in self._kinds.items():
            kind.record(measured, plan, is_growing=name in new)
        if plan is not None and plan.is_needed and plan.usage.limit is Limit.MEMORY:
            self._free_cycles()

        sizes = {
            name: rules.KindSize(kind.active, kind.growth_near(Limit.ACTIVATIONS)) for name, kind in self._kinds.items()
        }
        surplus = self._slots.update(slots, count_max, sizes, has_rejected=has_rejected)
        due = [(scope, counts) for scope, counts in ((rules.Plan(slots), surplus), (plan, new)) if scope and counts]
        if due:
            self._is_evicting = True
            activator.run_until_closed(self._evict_all(due), "dbgrains eviction")

    def _warn_if_near(self, usage: Usage) -> None:
        kinds = self._kinds.values()
        if usage.is_near:
            self._notices.near(usage, grown=[kind.hosted for kind in kinds if kind.growth_near(usage.limit) > 0])
        else:
            for kind in kinds:
                kind.record_room(usage.limit)

    def _plan(self, measured: Sequence[Usage], new: Mapping[str, int]) -> rules.Plan | None:
        """The stricter of the plans for memory and for the pause."""
        active = sum(kind.active for name, kind in self._kinds.items() if kind.has_grown or name in new)
        grains = rules.Grains(active, sum(new.values()), self._evicted_since_check)
        self._evicted_since_check = 0
        plans = [self._paces[usage.limit].update(usage, grains) for usage in measured]
        return max(filter(None, plans), key=attrgetter("is_needed", "per_new_grain"), default=None)

    def _free_cycles(self) -> None:
        """Python would collect evicted grains with reference cycles only after more growth than there is room for."""
        manager = self._node.gc_manager
        active = sum(kind.active for kind in self._kinds.values() if kind.has_grown)
        unfreed = len(self._unfreed) - self._node.activator.stopping.count
        if manager is not None and self._paces[Limit.MEMORY].needs_collection(active, unfreed):
            manager.collect_soon()
            self._unfreed.clear()  # the survivors are no garbage: the application refers to them

    async def _evict_all(self, due: Sequence[tuple[rules.Plan, Mapping[str, int]]]) -> None:
        try:
            for plan, counts in due:
                for name, count in counts.items():
                    await self._evict_for(self._kinds[name], count, plan)
        finally:
            self._is_evicting = False

    async def _evict_for(self, growing: WatchedKind, new: int, plan: rules.Plan) -> None:
        async for evicted in paced(range(plan.per_new_grain * new), TURNS_PER_STEP):
            cell = await self._choose(growing, plan)
            if cell is None:
                if plan.is_needed and evicted < new:
                    self._notices.cannot_evict(growing.hosted, plan.usage, growing.why_none_is_evictable())
                return
            self._evict(cell, plan.usage)

    async def _choose(self, growing: WatchedKind, plan: rules.Plan) -> GrainCell | None:
        """The grain to evict for a new one of the `growing` kind."""
        sources = [kind for kind in self._kinds.values() if (kind is growing or kind.has_grown) and kind.has_surplus]
        for kind in sources:
            await kind.candidates.refill()
        cells = [cell for kind in sources if (cell := kind.candidates.first()) is not None]
        if plan.is_urgent:
            cells = [cell for cell in cells if cell.hosted is growing.hosted] or cells
        return max(cells, key=rank_of, default=None)

    def _evict(self, cell: GrainCell, usage: Usage) -> None:
        self._kinds[cell.hosted.name].candidates.remove_first()
        self._notices.evicting(cell, usage)
        if isinstance(grain := grain_in(cell), GrainBase):
            self._unfreed[id(grain)] = grain
        cell.hosted.evicted_count += 1
        self._evicted_since_check += 1
        self._node.activator.passivate(cell)
