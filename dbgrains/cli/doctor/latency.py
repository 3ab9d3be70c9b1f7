"""Check that a server responds fast enough for lease renewals."""

import statistics
import time
from collections.abc import Awaitable, Callable
from typing import Final

from dbgrains.cli.doctor.finding import Finding, Status
from dbgrains.config import LeaseConfig

PINGS: Final = 50
SLOW_S: Final = 0.1
"""Median latency above which lease renewals use up too much of the safety margin."""


async def examine_latency(check: str, ping: Callable[[], Awaitable[object]], server: str) -> Finding:
    await ping()  # this one may have to connect, which renewals do not
    took = []
    for _ in range(PINGS):
        began = time.perf_counter()
        await ping()
        took.append(time.perf_counter() - began)
    return _latency_finding(check, took, server)


def _latency_finding(check: str, took: list[float], server: str) -> Finding:
    """Rate the measured latencies against the timeout of lease renewals."""
    median, worst = statistics.median(took), max(took)
    found = f"median {1000 * median:.2f} ms, slowest of {len(took)} {1000 * worst:.2f} ms"
    deadline_s = LeaseConfig().storage_timeout_s
    if worst >= deadline_s:
        advice = (
            f"renewals time out after {deadline_s:g} s by default: move {server} closer, or use LeaseConfig.failover()"
        )
        return Finding(check, "problem", found, advice)
    status: Status = "warning" if median >= SLOW_S else "ok"
    return Finding(check, status, found, f"move {server} closer to the members" if status != "ok" else "")
