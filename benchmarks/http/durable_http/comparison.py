"""Turns the results of one HTTP scenario into rows, one per system."""

from __future__ import annotations

from collections.abc import Mapping

from benchmarks.harness.report import Row, Target, quantity, ratio_text
from benchmarks.harness.runner import Result
from benchmarks.http.durable_http.systems import ASYNCPG_DEFAULT, ON_POSTGRES, ON_REDIS, RESTATE


def compare(
    title: str, results: Mapping[str, Result], baseline: str, *, connections: int, ratio_target: float | None = None
) -> list[Row]:
    """Compare each system with the baseline, if that was measured, and dbgrains also with its closest rivals."""
    rivals = [results[name] for name in (ASYNCPG_DEFAULT, RESTATE) if name in results and name != baseline]
    rows = []
    for name, result in results.items():
        is_ours = name in (ON_REDIS, ON_POSTGRES)
        notes = [f"mean latency {quantity(result.rate.map(lambda rate: 1e3 / rate), 'ms')}"] if connections == 1 else []
        cpu_ms = result.machine_cpu_us.map(lambda us: us / 1e3)
        notes.append(f"CPU per request {quantity(cpu_ms, 'ms')}")
        if is_ours:
            notes += [f"÷ {rival.name}: {ratio_text(result.ratio_to(rival))}" for rival in rivals]
        floor = results[baseline].rate if baseline in results and name != baseline else None
        target = Target(ratio_at_least=ratio_target if is_ours and floor else None)
        note, detail = "; ".join(notes), f"{quantity(float(cpu_ms), 'ms')} CPU"
        rows.append(Row.of(f"{title}: {name}", result.rate, "/s", target, floor=floor, note=note, detail=detail))
    return rows
