"""Turns the results of HTTP scenarios into rows, one per system."""

from collections.abc import Mapping

from benchmarks.harness.report import Extra, Row, Target, ratio_of, ratio_text
from benchmarks.harness.runner import Result
from benchmarks.http.durable_http.systems import ON_POSTGRES, ON_REDIS, RESTATE

type BySystem = Mapping[str, Result]


def compare(title: str, results: BySystem, baseline: str, *, ratio_target: float | None = None) -> list[Row]:
    """Compare each system with the baseline, if that was measured, and dbgrains also with Restate."""
    rows = []
    for name, result in results.items():
        is_ours = name in (ON_REDIS, ON_POSTGRES)
        has_rival = is_ours and RESTATE in results and baseline != RESTATE
        note = f"÷ {RESTATE}: {ratio_text(ratio_of(result.rate, results[RESTATE].rate))}" if has_rival else ""
        floor = results[baseline].rate if baseline in results and name != baseline else None
        target = Target(ratio_at_least=ratio_target if is_ours and floor else None)
        cpu = {"CPU time of the machine per request": Extra(result.machine_cpu_us.map(lambda us: us / 1e3), "ms")}
        rows.append(Row.of(f"{title}: {name}", result.rate, "/s", target, floor=floor, note=note, extras=cpu))
    return rows


def pool_restate(one_worker: BySystem, two_workers: BySystem) -> tuple[BySystem, BySystem]:
    """Restate runs the same in both scenarios, so both get all of its rounds."""
    if RESTATE not in one_worker:
        return one_worker, two_workers
    pooled = {RESTATE: Result(RESTATE, one_worker[RESTATE].samples + two_workers[RESTATE].samples)}
    return {**one_worker, **pooled}, {**two_workers, **pooled}
