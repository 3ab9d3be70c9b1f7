"""Freezer: keeps full garbage collections short in a process that `dbgrains.run` owns.

The survivors of a slow collection are *frozen* (`gc.freeze`), so later collections skip them. Reference counting still
frees a frozen object, unless it is part of a cycle. To free such cycles, everything is *thawed* and collected when
`rules.should_thaw` says so. That is one long pause, because Python cannot thaw a part.

For the same reason, nothing is frozen or thawed once the application has called `gc.freeze` itself.
"""

import gc
import sys
import sysconfig
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from dbgrains.core.cluster.garbage_collection.rules import Baseline, Findings, Heap, freed_fraction, is_memory_low
from dbgrains.core.cluster.garbage_collection.throttle import throttle
from dbgrains.process.process_memory import available_bytes, resident_bytes

COLLECT_INTERVAL_S: Final = 2.5
"""The CPU time between full collections. It limits the number of new objects that one has to traverse."""

FREEZE_AFTER_S: Final = 0.03
"""The survivors of a collection that took this much CPU time are frozen. A small member never gets there."""

GARBAGE_COST: Final = 2.0
"""A collection that frees much garbage takes about this many times as long as one that only visits the objects."""


class Freezer:
    """Keeps garbage collections short by *freezing* long-lived objects (`gc.freeze`), which later collections skip.
    Frozen reference cycles leak until a *thaw*, a slow collection of everything. To tell when one is needed, the heap
    is compared with a *baseline*: its expected size without garbage, for the number of activations.
    """

    def __init__(self) -> None:
        """Freeze the existing objects, which are mostly modules."""
        self._baseline: Baseline | None = None
        """None until activations are frozen."""
        self._seconds_per_block = 0.0
        """The collection time per allocated memory block, which predicts the pause of the next thaw."""
        self._freed_fraction = 0.0
        self._marker = [object()]
        """Detects a `gc.freeze` by the application: it is recreated after each of ours, so ours never freeze it."""
        self._saw_application_freeze = False
        gc.collect()
        self._freeze()
        self._collected_at = time.process_time()
        self._heap_at_start = _measure_heap()

    @property
    def is_due(self) -> bool:
        """True if it is time for `collect`."""
        return time.process_time() - self._collected_at >= COLLECT_INTERVAL_S

    @property
    def is_in_charge(self) -> bool:
        """False if the application is known to manage the collector itself."""
        return not throttle.has_application_settings() and not self._saw_application_freeze

    def collect(self, activations: int) -> Findings | None:
        """Collect the objects that are not frozen, and freeze the survivors if that was slow.

        Returns None if there is nothing to thaw, or if the application's settings forbid it.
        """
        self._collected_at = time.process_time()
        if not self._may_act():
            return None
        blocks = sys.getallocatedblocks()
        _, took_s = _timed_collection()
        heap = _measure_heap()
        if took_s >= FREEZE_AFTER_S:
            self._freeze()
            if self._baseline is None:  # the first freeze: the heap has no frozen garbage yet
                self._baseline = Baseline.of(self._heap_at_start, heap, activations)
                # This collection has visited what was allocated since the start. Its speed predicts a thaw's pause.
                visited = max(blocks, heap.blocks) - self._heap_at_start.blocks
                self._seconds_per_block = GARBAGE_COST * took_s / max(1.0, visited)
        if self._baseline is None:
            return None
        # If an activation now takes less memory than the baseline assumes, the baseline was too high, so lower it.
        self._baseline = self._baseline.tightened(heap, activations)
        return Findings(
            growth=self._baseline.growth(heap, activations),
            thaw_s=self._seconds_per_block * heap.blocks,
            freed_fraction=self._freed_fraction,
            is_memory_low=is_memory_low(heap.resident_bytes, available_bytes()),
        )

    def try_thaw(self, activations: int) -> int | None:
        """Free the frozen garbage, and return the number of its objects. None if the application's settings forbid."""
        if not self._may_act():
            return None
        before = _measure_heap()
        gc.unfreeze()
        freed, took_s = _timed_collection()
        self._seconds_per_block = took_s / max(1.0, before.blocks)
        self._freeze()
        after = _measure_heap()
        self._freed_fraction = freed_fraction(before, after)
        self._baseline = Baseline.of(self._heap_at_start, after, activations)
        return freed

    def close(self) -> None:
        """Unfreeze everything, unless that would include what the application has frozen."""
        if not self._has_application_frozen():
            gc.unfreeze()

    def _may_act(self) -> bool:
        return not throttle.has_application_settings() and not self._has_application_frozen()

    def _has_application_frozen(self) -> bool:
        """`gc.get_referrers` visits only the objects that are not frozen, and those are few."""
        if not self._saw_application_freeze:
            self._saw_application_freeze = not any(found is self._marker for found in gc.get_referrers(self._marker[0]))
        return self._saw_application_freeze

    def _freeze(self) -> None:
        gc.freeze()
        self._marker = [object()]


def _timed_collection() -> tuple[int, float]:
    """Run a full collection. Returns the number of objects that it has freed, and its CPU time."""
    started_at = time.thread_time()
    freed = gc.collect()
    return freed, time.thread_time() - started_at


def _measure_heap() -> Heap:
    """`gc.get_freeze_count` visits every frozen object, so it is used only if Python's own allocator is turned off."""
    return Heap(sys.getallocatedblocks() or gc.get_freeze_count(), resident_bytes())


@contextmanager
def freezing() -> Iterator[Freezer | None]:
    """A freezer for the duration of the block. None if the application has disabled the collector or frozen objects.

    Also None on free-threaded Python, whose collections visit frozen objects too.
    """
    if sysconfig.get_config_var("Py_GIL_DISABLED") or not gc.isenabled() or gc.get_freeze_count():
        yield None
        return
    freezer = Freezer()
    try:
        yield freezer
    finally:
        freezer.close()
