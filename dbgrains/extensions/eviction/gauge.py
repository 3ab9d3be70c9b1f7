"""Gauge: measures a member's memory and its garbage collection pause."""

import time
from math import inf
from typing import Final

from dbgrains.core.cluster.garbage_collection.rules import tolerated_pause_s
from dbgrains.extensions.eviction.usage import MB, Usage, memory_usage, pause_usage
from dbgrains.logs.logger import get_logger
from dbgrains.process.process_memory import return_freed_memory, tightest_limit
from dbgrains.util.clock import SystemClock
lazy from dbgrains.core.cluster.node import Node

TRIM_INTERVAL_S: Final = 10.0
"""How often a member near its limit returns freed memory. Above its goal, it does so as often as the cost allows."""

TRIM_SHARE_MAX: Final = 0.05
"""Of the time. Returning memory blocks the event loop."""

log = get_logger(__name__)


class Gauge:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._is_on = isinstance(node.clock, SystemClock)  # a simulation must not depend on its machine
        self._trimmed_at = -inf
        self._trim_took_s = 0.0

    def log_limit(self) -> None:
        if self._is_on and (memory := tightest_limit()) is not None:
            sizes = {"limit_mb": memory.limit_bytes // MB, "used_mb": memory.used_bytes // MB}
            log.info("memory limit", **self._node.log_fields, source=memory.source, **sizes)

    def measure(self) -> list[Usage]:
        if not self._is_on:
            return []
        memory = _memory()
        if memory is not None and self._is_trim_due(memory):
            self._trim()
            memory = _memory()
        return [usage for usage in (memory, self._pause()) if usage is not None]

    def _is_trim_due(self, memory: Usage) -> bool:
        interval_s = 0.0 if memory.used > memory.goal else TRIM_INTERVAL_S
        elapsed_s = time.monotonic() - self._trimmed_at
        return memory.is_near and elapsed_s >= max(interval_s, self._trim_took_s / TRIM_SHARE_MAX)

    def _trim(self) -> None:
        self._trimmed_at, cpu_before_s = time.monotonic(), time.thread_time()
        return_freed_memory()
        self._trim_took_s = time.thread_time() - cpu_before_s

    def _pause(self) -> Usage | None:
        manager = self._node.gc_manager
        if manager is None:
            return None
        return pause_usage(manager.recurring_pause_s, tolerated_pause_s(self._node.config.lease))


def _memory() -> Usage | None:
    memory = tightest_limit()
    return None if memory is None else memory_usage(memory.used_bytes, memory.limit_bytes)
