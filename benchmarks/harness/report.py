"""Results with their baselines and targets, as a table or as JSON."""

import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from rich import box
from rich.console import Console
from rich.table import Table

from benchmarks.harness.figure import Figure, Ratio, rounds_of

HIGHER_IS_BETTER = frozenset({"/s"})
JSON_FIELDS = ("name", "value", "unit", "floor", "ratio", "target", "met")

LEGEND = (
    "A figure is the median of alternating rounds, and ± is half their range; without ±, its spread is unknown. "
    "A ratio is the result divided by the baseline in the same round, as a median and a range. "
    "It is a tie if that range includes 1. A question mark means that the ranges of the two figures overlap, "
    "so the difference may be noise."
)


@dataclass(frozen=True)
class Target:
    """What a row has to reach: limits on its value and on its ratio to the baseline.

    `also` are further conditions of the same target, as text and whether they hold.
    """

    at_least: float | None = None
    at_most: float | None = None
    ratio_at_least: float | None = None
    ratio_at_most: float | None = None
    also: tuple[tuple[str, bool], ...] = ()

    def met(self, value: float, ratio: float | None) -> bool:
        """Whether the figure and its ratio satisfy every bound."""
        bounds = [
            (value, self.at_least, 1),
            (value, self.at_most, -1),
            (ratio, self.ratio_at_least, 1),
            (ratio, self.ratio_at_most, -1),
        ]
        within = all(
            measured is not None and (measured - bound) * sign >= 0
            for measured, bound, sign in bounds
            if bound is not None
        )
        return within and all(holds for _, holds in self.also)

    def text(self, unit: str) -> str:
        """As the table and the JSON show it."""
        parts = [
            f"{sign} {quantity(bound, kind)}"
            for sign, bound, kind in [
                ("≥", self.at_least, unit),
                ("≤", self.at_most, unit),
                ("≥", self.ratio_at_least, "× baseline"),
                ("≤", self.ratio_at_most, "× baseline"),
            ]
            if bound is not None
        ]
        return " and ".join([*parts, *(text for text, _ in self.also)])


class Extra(NamedTuple):
    """A further figure of a row, such as its CPU time."""

    value: float
    unit: str


@dataclass(frozen=True)
class Row:
    """One result of a benchmark."""

    name: str
    value: float
    unit: str
    floor: float | None
    """The baseline, in the same unit."""

    ratio: float | None
    target: str
    met: bool
    note: str = ""
    """Text for the terminal. It is not published."""

    extras: Mapping[str, Extra] = field(default_factory=dict)
    """By heading. Those that start with "CPU" are published in a table of their own."""

    @classmethod
    def of(
        cls,
        name: str,
        value: float,
        unit: str,
        target: Target,
        *,
        floor: float | None = None,
        ratio: float | None = None,
        note: str = "",
        extras: Mapping[str, Extra] | None = None,
    ) -> Row:
        """A row with its verdict. `ratio` defaults to value ÷ baseline."""
        if ratio is None and floor:
            ratio = ratio_of(value, floor)
        return cls(name, value, unit, floor, ratio, target.text(unit), target.met(value, ratio), note, extras or {})


def ratio_of(value: float, floor: float) -> float:
    """Round by round, unless one of the two has the pooled rounds of several rows."""
    are_paired = len(rounds_of(value)) == len(rounds_of(floor))
    if isinstance(value, Figure) and isinstance(floor, Figure) and are_paired and all(floor.rounds):
        return value.ratio_to(floor)
    return value / floor


def quantity(value: float, unit: str) -> str:
    """A figure, with its spread if it has rounds: 1,234 /s ±5%."""
    spread = f" ±{value.spread:.0%}" if isinstance(value, Figure) and rounds_of(value) else ""
    return rounded(value, unit) + spread


def ratio_text(ratio: float) -> str:
    """A ratio with the range of its rounds. A difference within the spread is marked, as `LEGEND` describes."""
    if not (rounds := rounds_of(ratio)):
        return two_digits(ratio)
    doubt = "?" if isinstance(ratio, Ratio) and ratio.overlaps else ""
    verdict = "tie" if min(rounds) <= 1 <= max(rounds) else two_digits(ratio) + doubt
    return f"{verdict} ({two_digits(min(rounds))} to {two_digits(max(rounds))})"


def two_digits(ratio: float) -> str:
    """Two decimals, or as many as two significant digits need."""
    return f"{ratio:#.2g}" if 0 < ratio < 0.1 else f"{ratio:.2f}"


def figure_columns(rows: Sequence[Row]) -> dict[str, list[str]]:
    """The terminal's cells, by heading."""
    return {
        "Result": [quantity(row.value, row.unit) for row in rows],
        "Baseline": ["" if row.floor is None else quantity(row.floor, row.unit) for row in rows],
        "Ratio": ["" if row.ratio is None else ratio_text(row.ratio) for row in rows],
    }


def rounded(value: float, unit: str) -> str:
    """A figure with three or four digits that mean something: 1,234 /s, 12.3 k/s, 0.87 s."""
    if unit == "/s" and value >= 1e6:
        return f"{value / 1e6:.2f} M/s"
    if unit == "/s" and value >= 1e4:
        return f"{value / 1e3:.{0 if value >= 1e5 else 1}f} k/s"
    digits = 0 if value >= 100 or value == int(value) else 1 if value >= 10 else 2
    return f"{value:,.{digits}f} {unit}".rstrip()


def report_skipped(name: str, reason: str) -> None:
    """Report a benchmark or a peer that cannot run on this machine."""
    print(f"skipped {name}: {reason}", file=sys.stderr, flush=True)


def write_json(path: Path, rows: Sequence[Row]) -> None:
    """The rows as a list of objects; the file appears whole or not at all."""
    partial = path.with_name(path.name + ".partial")
    entries = [{name: getattr(row, name) for name in JSON_FIELDS} | {"rounds": rounds_of(row.value)} for row in rows]
    partial.write_text(json.dumps(entries, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
    partial.replace(path)


def read_baseline(path: Path) -> dict[str, float]:
    """Row name to value, of a file that `write_json` wrote, or of the published results."""
    content = json.loads(path.read_text(encoding="utf-8"))
    if isinstance(content, list):
        return {entry["name"]: float(entry["value"]) for entry in content}
    benchmarks = (one for run in content["runs"] for one in run["benchmarks"].items())
    return {f"{name}: {row['name']}": Figure(row["rounds"]) for name, rows in benchmarks for row in rows}


def print_table(console: Console, title: str, rows: Sequence[Row], previous: dict[str, float] | None = None) -> None:
    """Print the rows of one benchmark. With the values of a `previous` run, also print the change."""
    columns = {heading: cells for heading, cells in figure_columns(rows).items() if any(cells)}
    if previous is not None:
        columns["Change"] = [_change(row, previous.get(row.name)) for row in rows]
    table = Table("Scenario", title=title, title_justify="left", title_style="bold", box=box.SIMPLE_HEAD, padding=0)
    for heading in columns:
        table.add_column(heading, justify="right", no_wrap=True)
    for row, *cells in zip(rows, *columns.values(), strict=True):
        table.add_row(_scenario(row), *(f" {cell}" for cell in cells))
    console.print(table)


def _scenario(row: Row) -> str:
    """The name, with the note and the target below it, so that the table fits a narrow terminal."""
    lines = [row.name]
    notes = [f"{heading}: {quantity(*extra)}" for heading, extra in row.extras.items()]
    if note := "; ".join(filter(None, [*notes, row.note])):
        lines.append(f"  [dim]{note}[/]")
    if row.target:
        lines.append(f"  [dim]target {row.target}:[/] {'[green]met[/]' if row.met else '[red]not met[/]'}")
    return "\n".join(lines)


def _change(row: Row, before: float | None) -> str:
    if not before:
        return "new"
    change = row.value / before - 1
    better = (change >= 0) == (row.unit in HIGHER_IS_BETTER)
    noise = max(0.05, row.value.spread if isinstance(row.value, Figure) else 0.0)
    colour = "dim" if abs(change) < noise else "green" if better else "red"
    return f"[{colour}]{change:+.0%}[/]"
