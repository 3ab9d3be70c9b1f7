"""The published results, with each round, the versions and the machine. The pages and the chart are made from them."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from benchmarks.harness.catalog import ROOT
from benchmarks.harness.figure import Figure, rounds_of
from benchmarks.harness.report import Extra, Row, Target

RESULTS: Final = ROOT / "benchmarks" / "results.json"

DIGITS: Final = 5


@dataclass(frozen=True)
class Run:
    """The benchmarks that one command has measured."""

    environment: Mapping[str, str]
    rows: Mapping[str, Sequence[Row]]
    """By the name of the benchmark."""


def with_run(runs: Sequence[Run], new: Run) -> list[Run]:
    """Each benchmark keeps only its latest results. The run that then has the most benchmarks comes first."""
    older = (
        Run(run.environment, {name: rows for name, rows in run.rows.items() if name not in new.rows}) for run in runs
    )
    return sorted((run for run in (new, *older) if run.rows), key=lambda run: -len(run.rows))


def rows_of(runs: Sequence[Run], benchmark: str) -> Sequence[Row]:
    """Empty if the benchmark has no results."""
    return next((run.rows[benchmark] for run in runs if benchmark in run.rows), ())


def lost_rows(runs: Sequence[Run], benchmark: str, rows: Sequence[Row]) -> list[str]:
    """The published rows that `rows` lack, such as those of a peer that is not installed."""
    names = {row.name for row in rows}
    return [row.name for row in rows_of(runs, benchmark) if row.name not in names]


def read() -> list[Run]:
    if not RESULTS.exists():
        return []
    return [
        Run(run["environment"], {name: list(map(_decode, rows)) for name, rows in run["benchmarks"].items()})
        for run in json.loads(RESULTS.read_text(encoding="utf-8"))["runs"]
    ]


def write(runs: Sequence[Run]) -> None:
    encoded = [
        {
            "environment": run.environment,
            "benchmarks": {name: list(map(_encode, rows)) for name, rows in run.rows.items()},
        }
        for run in runs
    ]
    RESULTS.write_text(_with_a_line_per_row({"runs": encoded}) + "\n", encoding="utf-8")


def _encode(row: Row) -> dict[str, object]:
    entry: dict[str, object] = {"name": row.name, "unit": row.unit, "rounds": _rounds(row.value)}
    if row.floor is not None:
        entry["baseline"] = _rounds(row.floor)
    if row.extras:
        entry["extras"] = {
            heading: {"unit": extra.unit, "rounds": _rounds(extra.value)} for heading, extra in row.extras.items()
        }
    return entry


def _rounds(value: float) -> list[float]:
    """A count or a single measurement is one round."""
    return [float(f"{one:.{DIGITS}g}") for one in rounds_of(value) or (value,)]


def _decode(entry: Mapping[str, Any]) -> Row:
    floor = Figure(entry["baseline"]) if "baseline" in entry else None
    extras = {heading: Extra(Figure(one["rounds"]), one["unit"]) for heading, one in entry.get("extras", {}).items()}
    return Row.of(entry["name"], Figure(entry["rounds"]), entry["unit"], Target(), floor=floor, extras=extras)


def _with_a_line_per_row(value: object, indent: str = "") -> str:
    """JSON whose changes can be read in a diff. `json.dumps` would give each round a line."""
    inner = indent + "  "
    if isinstance(value, list):
        brackets, lines = "[]", [_with_a_line_per_row(item, inner) for item in value]
    elif isinstance(value, dict) and "rounds" not in value:
        brackets = "{}"
        lines = [f"{json.dumps(key)}: {_with_a_line_per_row(item, inner)}" for key, item in value.items()]
    else:
        return json.dumps(value, ensure_ascii=False)
    return f"{brackets[0]}\n{inner}" + f",\n{inner}".join(lines) + f"\n{indent}{brackets[1]}"
