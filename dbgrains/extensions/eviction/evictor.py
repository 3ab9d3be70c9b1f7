"""Evictor: measures a growing member against its limits, warns, and evicts as many grains as `rules` decides."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from dbgrains.actor.cells.queries import has_timers
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.cluster.extensions import NodePlugin
from dbgrains.core.cluster.garbage_collection.rules import tolerated_pause_s
from dbgrains.core.cluster.internals import internals
from dbgrains.core.grains.context import GrainBase
from dbgrains.core.grains.internal_kinds import internal_kind_names
from dbgrains.extensions.eviction import rules
from dbgrains.extensions.eviction.candidates import Candidates, rank_of
from dbgrains.logger import get_logger
from dbgrains.util.clock import SystemClock
from dbgrains.util.process_memory import tightest_limit
from dbgrains.util.time_slice import TURNS_PER_STEP, paced

if TYPE_CHECKING:
    from dbgrains.core.activation.activation import GrainCell
    from dbgrains.core.activation.hosted_kind import HostedKind
    from dbgrains.core.cluster.node import Node

WATCHED_MIN: Final = 100
"""A kind with fewer grains is not named in a warning, and a member with fewer measures nothing."""

WARNING_INTERVAL_S: Final = 3600.0

log = get_logger(__name__)


@dataclass(slots=True)
class _WatchedKind:
    hosted: HostedKind
    candidates: Candidates
    ceiling: rules.Ceiling = field(default_factory=rules.Ceiling)
    peak_demand: int = 0
    unfreed: WeakValueDictionary[int, GrainBase] = field(default_factory=WeakValueDictionary)
    """The evicted grains that are still in memory."""

    @property
    def size(self) -> rules.KindSize:
        return rules.KindSize(len(self.hosted.active), self.hosted.evicted_count)


class Evictor(NodePlugin):
    """Limits the activations of one incarnation. The member's `Heartbeat` drives it, ten times a second."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._kinds: dict[str, _WatchedKind] = {}
        self._slots = rules.ActivationSlots()
        self._next_check_at = 0.0
        self._started_count = 0
        self._rejected_count = 0
        self._is_evicting = False
        self._warned_at: dict[tuple[str, str, str], float] = {}

    def joined(self) -> None:
        node = self._node
        pinned = internals(node.cluster).hooks.pinned
        internal = internal_kind_names(node.cluster.kinds.values())  # a run looks idle while its steps execute
        for name, hosted in node.activator.kinds.items():
            if name not in internal:
                self._kinds[name] = _WatchedKind(hosted, Candidates(hosted, pinned))
        node.heartbeat.on_tick.append(self._tick)

    def _tick(self) -> None:
        activator = self._node.activator
        if activator.count < WATCHED_MIN or self._is_evicting or activator.closed is not None:
            return
        started_count = sum(hosted.started_count for hosted in activator.kinds.values())
        has_rejected = activator.rejected_count > self._rejected_count
        if has_rejected or (started_count > self._started_count and self._node.clock.now() >= self._next_check_at):
            self._started_count, self._rejected_count = started_count, activator.rejected_count
            self._check(has_rejected=has_rejected)

    def _check(self, *, has_rejected: bool) -> None:
        """Warn, and start the evictions that are due."""
        activator, count_max = self._node.activator, self._node.config.activations_max
        count = activator.count - activator.stopping.count
        slots = rules.activation_pressure(count, count_max)
        measured = self._measure()
        pressures = [slots, *measured]
        self._next_check_at = self._node.clock.now() + rules.check_delay_s(pressures)
        self._warn_of_growth([pressure for pressure in pressures if pressure.is_near])

        sizes = {name: kind.size for name, kind in self._kinds.items()}
        for_slots = self._slots.update(sizes, count, count_max, has_rejected=has_rejected)
        due = {name: (surplus, slots) for name, surplus in for_slots.items()}
        if measured:
            worst = max(measured, key=attrgetter("reserve_used"))
            for name, kind in self._kinds.items():
                if (surplus := kind.ceiling.update(sizes[name], worst.reserve_used)) > for_slots.get(name, 0):
                    due[name] = surplus, worst
            if worst.limit == "memory":
                self._free_cycles()
        if due:
            self._is_evicting = True
            activator.run_until_closed(self._evict_all(due), "dbgrains eviction")

    def _measure(self) -> list[rules.Pressure]:
        node = self._node
        if not isinstance(node.clock, SystemClock):  # a simulation must not depend on its machine
            return []
        found = []
        if (memory := tightest_limit()) is not None:
            found.append(rules.memory_pressure(memory.used_bytes, memory.limit_bytes))
        if node.gc_manager is not None and (pause_s := node.gc_manager.recurring_pause_s):
            found.append(rules.pause_pressure(pause_s, tolerated_pause_s(node.config.lease)))
        return found

    def _free_cycles(self) -> None:
        """Python would collect evicted grains with reference cycles only after more growth than there is room for."""
        kinds, manager = self._kinds.values(), self._node.gc_manager
        stopping_count = self._node.activator.stopping.count
        if manager is not None and any(
            kind.ceiling.needs_collection(len(kind.hosted.active), len(kind.unfreed) - stopping_count) for kind in kinds
        ):
            manager.collect_soon()
            for kind in kinds:
                kind.unfreed.clear()  # the survivors are no garbage: the application refers to them

    async def _evict_all(self, due: Mapping[str, tuple[int, rules.Pressure]]) -> None:
        evictable = {
            name: kind.size.evictable_while_growing(due[name][1]) if name in due else kind.size.evictable
            for name, kind in self._kinds.items()
        }
        try:
            for name, (count, pressure) in due.items():
                growing = self._kinds[name]
                sources = [kind for kind in self._kinds.values() if kind is growing or kind.ceiling.has_grown]
                async for _ in paced(range(count), TURNS_PER_STEP):
                    cell = await _choose([one for one in sources if evictable[one.hosted.name]], growing, pressure)
                    if cell is None:
                        if growing.size.active >= WATCHED_MIN:
                            reason = "they are too few, in use, or hold data only in memory"
                            self._warn("cannot evict grains", growing.hosted, pressure, reason)
                        break
                    evictable[cell.hosted.name] -= 1
                    self._evict(cell, growing, pressure)
        finally:
            self._is_evicting = False

    def _evict(self, cell: GrainCell, growing: _WatchedKind, pressure: rules.Pressure) -> None:
        hosted, kind = cell.hosted, self._kinds[cell.hosted.name]
        kind.candidates.remove_first()
        kind.ceiling.cede_to(growing.ceiling)
        if has_timers(cell):
            effect = "they lose their attributes, and their timers stop until their next call"
            self._warn("evicting grains with timers", hosted, pressure, effect)
        else:
            self._warn("evicting idle grains", hosted, pressure, "they keep their state, but lose their attributes")
        if isinstance(grain := grain_in(cell), GrainBase):
            kind.unfreed[id(grain)] = grain
        hosted.evicted_count += 1
        self._node.activator.passivate(cell)

    def _warn_of_growth(self, near: list[rules.Pressure]) -> None:
        for kind in self._kinds.values():
            if (demand := kind.size.demand) > max(kind.peak_demand, WATCHED_MIN):
                kind.peak_demand = demand
                for pressure in near:
                    self._warn("member is near a limit", kind.hosted, pressure, "their number keeps growing")

    def _warn(self, event: str, hosted: HostedKind, pressure: rules.Pressure, detail: str) -> None:
        """Log a warning, and add it to the operators' events, unless that was done recently."""
        node, key = self._node, (event, hosted.name, pressure.limit)
        now = node.clock.now()
        if key in self._warned_at and now < self._warned_at[key] + WARNING_INTERVAL_S:
            return
        self._warned_at[key] = now
        used = f"{pressure.used:.0%}"
        text = f"{len(hosted.active):,} grains of kind {hosted.name} are active; {detail}. {_remedy(hosted)}"
        log.warning(event, **node.log_fields, kind=hosted.name, limit=pressure.limit, used=used, help=text)
        node.notify(event, f"{pressure.limit} at {used}: {text}")


async def _choose(sources: list[_WatchedKind], growing: _WatchedKind, pressure: rules.Pressure) -> GrainCell | None:
    """The grain to evict for a new one of the `growing` kind."""
    for kind in sources:
        await kind.candidates.refill()
    cells = [cell for kind in sources if (cell := kind.candidates.first()) is not None]
    if pressure.reserve_used >= rules.OWN_KIND_FROM_RESERVE:
        cells = [cell for cell in cells if cell.hosted is growing.hosted] or cells
    return max(cells, key=rank_of, default=None)


def _remedy(hosted: HostedKind) -> str:
    if hosted.kind.idle_timeout_s is not None or hosted.has_max_active:
        return "Lower the kind's idle_timeout_s or max_active, or add members"
    grain = next(map(grain_in, hosted.active.values()), None)
    if isinstance(grain, GrainBase):
        return f"Register {type(grain).__name__}.kind(idle_timeout_s=600), or add members"
    return "Register the kind with idle_timeout_s=600, or add members"
