"""Copies the headline figures from the benchmark page to the README: `python -m benchmarks.harness.readme`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from benchmarks.harness import page
from benchmarks.harness.catalog import describe

README: Final = page.ROOT / "README.md"

HEADLINES: Final = (
    ("HTTP transactions per second on one integer, with fsync", "durable_http", "64 connections"),
    ("The same with a pydantic order of 3 KB", "durable_http", "64 connections, order"),
    ("Three-step workflows per second, with fsync", "workflows", "64 connections"),
    ("Background jobs per second", "outbox", "jobs completed"),
)
"""The workload in the README, its benchmark, and the scenario, whose rows are named `scenario: system`."""


def update(readme: str, sections: Mapping[str, str]) -> str:
    """Replace each row of the README's table for which the benchmark page's `sections` have figures."""
    for workload, name, scenario in HEADLINES:
        rows = re.findall(rf"\n\| {scenario}: (.+?) \| (.+?) \|", sections.get(describe(name).title, ""))
        cells = [f"{re.sub(' ?/s', '', result)} {system}" for system, result in rows]
        ours = [cell.replace(" dbgrains", "") for cell in cells if "dbgrains" in cell]
        others = [cell for cell in cells if "dbgrains" not in cell]
        if ours:
            row = f"| {workload} | {'<br>'.join(ours)} | {'<br>'.join(others)} |"
            readme, count = re.subn(rf"\| {workload} \|.*", row, readme)
            if count != 1:
                raise ValueError(f"expected one row for {workload!r} in the README, found {count}")
    return readme


if __name__ == "__main__":
    README.write_text(update(README.read_text("utf-8"), page.read()), "utf-8")
