"""Transports: remote calls over the optional grpcio transport.

The baseline is the built-in transport. CPU time is that of the calling process, including grpcio's threads.
"""

from __future__ import annotations

from benchmarks.member import a_site
from benchmarks.mutual_tls import IN_FLIGHT, compare
from benchmarks.questions import Effort
from benchmarks.report import Row, Target
from benchmarks.runner import Result


async def rows(effort: Effort) -> list[Row]:
    """Calls per second, by the number of calls in flight."""
    async with a_site(["a"], transport="native") as native, a_site(["a"], transport="grpcio") as grpcio:
        results = await compare({"native": native, "grpcio": grpcio}, effort)
    return [_row(results[f"grpcio {count}"], results[f"native {count}"], count) for count in IN_FLIGHT]


def _row(grpcio: Result, native: Result, count: int) -> Row:
    return Row.of(
        f"grpcio, concurrency {count}",
        grpcio.rate,
        "/s",
        Target(),
        floor=native.rate,
        ratio=grpcio.ratio_to(native),
        note=f"CPU {grpcio.cpu_us:.0f} µs, baseline {native.cpu_us:.0f} µs",
    )
