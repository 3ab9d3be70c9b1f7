"""GcManager: manages the garbage collector for one incarnation of a member."""

import gc
import sys
import time
from collections import deque
from math import inf
from typing import Final

from dbgrains.core.cluster.garbage_collection import rules
from dbgrains.core.cluster.garbage_collection.sample import GrainSample
from dbgrains.core.cluster.garbage_collection.throttle import throttle
from dbgrains.core.cluster.phase import Phase
from dbgrains.interfaces.capabilities import gauge_of, renew_leases_of
from dbgrains.logs.logger import get_logger
from dbgrains.logs.throttle import LogThrottle
lazy from dbgrains.core.cluster.garbage_collection.freezer import Freezer
lazy from dbgrains.core.cluster.node import Node

WARNING_INTERVAL_S: Final = 600.0

HEAP_COUNT_INTERVAL_S: Final = 1.0
"""Counting the blocks of a large heap takes milliseconds."""

SLOWDOWN_MAX: Final = 4.0
"""A pause counts as at most this many times its CPU time. Beyond that, the process was probably suspended."""

_REMEDY: Final = "add members, deactivate idle grains sooner (idle_timeout_s), or raise LeaseConfig.ttl_s"
_REMEDY_EMBEDDED: Final = f"start the member with `dbgrains run`, which freezes long-lived objects; or {_REMEDY}"
_REMEDY_FROZEN: Final = f"{_REMEDY}; if grains leave reference cycles, break them in on_stopped"

log = get_logger(__name__)


class GcManager:
    """Keeps garbage collection pauses from costing a member its lease. A `Freezer` excludes long-lived objects from
    collections. If they seem to include garbage, it *thaws* them: it collects everything, in one long pause.

    The manager has no timer of its own: the member's `Heartbeat` calls `tick` ten times a second.
    """

    def __init__(self, node: Node, freezer: Freezer | None) -> None:
        """`freezer` is None unless the member owns its process."""
        self._node = node
        self._freezer = freezer
        self._sample = GrainSample()
        self._collecting_s = throttle.collecting_s()
        """The total duration of collections at the last tick."""
        self._warnings = LogThrottle(1, WARNING_INTERVAL_S)
        self._thaw_due_at: float | None = None
        """Set while a collection of everything waits for the renewal of the lease."""
        self._cpu_s = time.process_time()
        self._full_count = _full_collection_count()
        self._full_pauses_s = deque([0.0], maxlen=3)
        self._activations_at_full = 0
        self._blocks_at_join = self._blocks = sys.getallocatedblocks()
        self._blocks_counted_at = -inf

    def start(self) -> None:
        throttle.add(self)

    def stop(self) -> None:
        throttle.remove(self)

    @property
    def recurring_pause_s(self) -> float:
        """The longest of the latest full collections, if it threatens the lease and fewer grains would shorten it.

        Otherwise 0, as where freezing keeps collections short.
        """
        pause_s = max(self._full_pauses_s)
        return (
            pause_s if rules.threatens_lease(pause_s, self._node.config.lease) and self._pauses_limit_growth() else 0.0
        )

    def _pauses_limit_growth(self) -> bool:
        is_freezing = self._freezer is not None and self._freezer.is_in_charge
        is_lease_at_stake = not self._node.config.lease.tight and self._lease_left_s() is not None
        return not is_freezing and is_lease_at_stake and self._has_heap_grown()

    def _has_heap_grown(self) -> bool:
        """Until then, Python itself runs no full collection, and the pause is that of data such as a catalog."""
        if (now := time.monotonic()) >= self._blocks_counted_at + HEAP_COUNT_INTERVAL_S:
            self._blocks, self._blocks_counted_at = sys.getallocatedblocks(), now
        return self._blocks >= rules.GROWTH_BETWEEN_MEASUREMENTS * self._blocks_at_join

    def collect_soon(self) -> None:
        """Collect everything, including frozen objects, after the next renewal of the lease."""
        if self._thaw_due_at is None:
            self._thaw_due_at = self._node.clock.boottime()
            renew_leases_of(self._node.cluster.lookup)

    def tick(self) -> None:
        """Warn if collections since the last tick took long enough to threaten the lease, and run one if it is due."""
        throttle.tick()
        before_s, self._collecting_s = self._collecting_s, throttle.collecting_s()
        cpu_before_s, self._cpu_s = self._cpu_s, time.process_time()
        if (pause_s := self._collecting_s - before_s) > 0:
            self._check_pause(pause_s, is_estimate=False)
            full_before, self._full_count = self._full_count, _full_collection_count()
            if self._full_count > full_before:
                self._full_pauses_s.append(min(pause_s, SLOWDOWN_MAX * (self._cpu_s - cpu_before_s)))
                self._activations_at_full = self._node.activator.count
        freezer = self._freezer
        if self._node.phase is not Phase.JOINED:
            return
        if self._thaw_due_at is not None:
            # A thaw blocks lease renewals. Start it just after one, when the lease has the most time left.
            waited_s = self._node.clock.boottime() - self._thaw_due_at
            if rules.is_renewed_within(waited_s, self._lease_left_s(), self._node.config.lease):
                self._collect_everything()
        elif freezer is not None and freezer.is_due:
            self._collect(freezer)
        elif freezer is None and self._is_pause_outdated():
            self.collect_soon()

    def _is_pause_outdated(self) -> bool:
        activations, lease = self._node.activator.count, self._node.config.lease
        return (
            rules.should_measure_pause(self._full_pauses_s[-1], self._activations_at_full, activations, lease)
            and self._pauses_limit_growth()
            and not throttle.has_application_settings()
        )

    def _collect(self, freezer: Freezer) -> None:
        activations = self._node.activator.count
        if (found := freezer.collect(activations)) is None:
            return
        leaked_fraction = self._sample.leaked_count() / max(1, activations)
        self._sample.refresh(self._node.activator.kinds.values())
        should_thaw = rules.should_thaw(found, leaked_fraction, self._node.config.lease)
        if should_thaw or found.growth >= rules.GROWTH_FOR_TOLERATED_THAW:  # low memory would force a postponed thaw
            self._check_pause(found.thaw_s, is_estimate=True)
        if should_thaw:
            self.collect_soon()

    def _collect_everything(self) -> None:
        self._thaw_due_at = None
        if self._freezer is not None:
            self._thaw(self._freezer)
        elif not throttle.has_application_settings():
            gc.collect()

    def _thaw(self, freezer: Freezer) -> None:
        activations, started_at = self._node.activator.count, time.monotonic()
        if (freed := freezer.try_thaw(activations)) is not None:
            pause_s = round(time.monotonic() - started_at, 2)
            fields = self._node.log_fields
            log.info("frozen objects collected", **fields, pause_s=pause_s, activations=activations, freed=freed)
            self._sample.clear()
            self._sample.refresh(self._node.activator.kinds.values())

    def _check_pause(self, pause_s: float, *, is_estimate: bool) -> None:
        node, lease = self._node, self._node.config.lease
        if not rules.threatens_lease(pause_s, lease) or self._lease_left_s() is None:
            return
        if self._warnings.admit(node.clock.now()) is not None:
            log.warning(
                "garbage collection threatens the lease",
                **node.log_fields,
                **{"expected_pause_s" if is_estimate else "pause_s": round(pause_s, 2)},
                tolerated_s=round(rules.tolerated_pause_s(lease), 2),
                activations=node.activator.count,
                remedy=_REMEDY_EMBEDDED if self._freezer is None else _REMEDY_FROZEN,
            )

    def _lease_left_s(self) -> float | None:
        """The time until the first lease expires: the lookup's, or else the registration. None if there is neither."""
        left_s: float | None = gauge_of(self._node.cluster.lookup, "lease_left_s")
        registration = self._node.registration
        if left_s is None and registration is not None:
            return max(0.0, registration.valid_until - registration.boottime())
        return left_s


def _full_collection_count() -> int:
    count: int = gc.get_stats()[-1]["collections"]
    return count
