"""Make full garbage collections rare while a cluster runs in this process.

A full collection traverses all activations while the event loop is blocked, and finds little, because reference
counting frees a deactivated grain and its declared state. By default Python runs one whenever the number of objects has
grown by a quarter, even if the growth is only in-flight calls. With 100,000 activations that can take half of the CPU
time.
"""

from __future__ import annotations

import gc
import threading
from typing import Final
from weakref import WeakSet

THRESHOLD: Final = (50_000, 2, 20)
"""High enough that thousands of concurrent calls, whose objects are short-lived, trigger no collection. A full
collection follows two million surviving objects, which is about 250,000 calls or activations.
"""

_DEFAULTS: Final = frozenset({(700, 10, 10), (2_000, 10, 10), (2_000, 10, 0)})
"""The default thresholds of CPython 3.11 to 3.14. Other values were set by the application and are not changed."""


class CollectionThreshold:
    """Raises the process's GC thresholds while at least one cluster runs."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._clusters: WeakSet[object] = WeakSet()
        self._before: tuple[int, int, int] | None = None

    def raise_for(self, cluster: object) -> None:
        """Raise the thresholds, unless the application has set its own."""
        with self._lock:
            self._clusters.add(cluster)
            found = gc.get_threshold()
            if found in _DEFAULTS:
                self._before = found
                gc.set_threshold(*THRESHOLD)

    def restore_after(self, cluster: object) -> None:
        """Restore the thresholds after the last cluster, unless the application has changed them since."""
        with self._lock:
            self._clusters.discard(cluster)
            if self._clusters or self._before is None:
                return
            if gc.get_threshold() == THRESHOLD:
                gc.set_threshold(*self._before)
            self._before = None


threshold: Final = CollectionThreshold()
"""A singleton, because the thresholds are global to the process."""
