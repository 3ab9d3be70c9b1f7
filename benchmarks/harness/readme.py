"""Copies the headline figures from the benchmark page to the README: `python -m benchmarks.harness.readme`."""

from __future__ import annotations

import re
from typing import Final

from benchmarks.harness import page
from benchmarks.harness.catalog import describe

README: Final = page.ROOT / "README.md"

HEADLINES: Final = (
    ("HTTP transactions that wait for fsync, 64 connections", "durable_http", "64 connections"),
    ("The same with idempotency keys", "durable_http", "64 connections, keyed"),
    ("The same while keys expire", "steady_state", "keyed calls"),
    ("Three-step workflows, 64 connections", "workflows", "64 connections"),
    ("The same while runs expire", "steady_state", "workflows"),
    ("Remote calls that await, 256 callers", "remote_peers", "256 callers"),
    ("Background jobs", "outbox", "jobs completed"),
)
"""The workload in the README, its benchmark, and the scenario, whose rows are named `scenario: system`."""


def update(readme: str, benchmarks: str) -> str:
    """Replace the README's table of workloads with the figures that the page `benchmarks` has."""
    sections = page.sections_of(benchmarks)
    lines = ["| Workload | dbgrains | In the same run |", "|---|---|---|"]
    for workload, name, scenario in HEADLINES:
        rows = re.findall(rf"\n\| {scenario}: (.+?) \| (.+?) \|", sections.get(describe(name).title, ""))
        cells = [f"{re.sub(' ?/s', '', result)} {system}" for system, result in rows]
        ours = [cell.replace(" dbgrains", "") for cell in cells if "dbgrains" in cell]
        others = [cell for cell in cells if "dbgrains" not in cell]
        if ours:
            lines.append(f"| {workload} | {'<br>'.join(ours)} | {'<br>'.join(others)} |")
    updated, count = re.subn(r"\| Workload \|.*(\n\|.*)+", "\n".join(lines), readme)
    if count != 1:
        raise ValueError(f"expected one table with the heading 'Workload' in the README, found {count}")
    return updated


if __name__ == "__main__":
    README.write_text(update(README.read_text("utf-8"), page.PAGE.read_text("utf-8")), "utf-8")
