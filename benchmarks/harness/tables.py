"""The Markdown tables of a benchmark's results. Each cell has one number."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from benchmarks.harness.figure import Figure, rounds_of
from benchmarks.harness.report import Row, rounded, two_digits

type Cell = Callable[[Row], str]

_SPREAD: Final = "Spread of the rounds"
_TEXT_COLUMNS: Final = ("Scenario", "Item", "Value")


def tables(rows: Sequence[Row]) -> str:
    """Rows that are named `scenario: system` get a column for each system."""
    has_systems = any(": dbgrains" in row.name for row in rows)
    compared = [row for row in rows if has_systems and ": " in row.name]
    others = [row for row in rows if row not in compared]
    return "\n\n".join(filter(None, [*_by_system(compared), *_by_figure(others)]))


def table(headings: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    rule = "|".join("---" if heading in _TEXT_COLUMNS else "--:" for heading in headings)
    head, *body = (f"| {' | '.join(cells)} |" for cells in (headings, *lines))
    return "\n".join([head, f"|{rule}|", *body])


def _by_system(rows: Sequence[Row]) -> Iterator[str]:
    def grid(cell: Cell, caption: str = "") -> str:
        cells: dict[str, dict[str, str]] = {}
        for row in rows:
            scenario, _, system = row.name.rpartition(": ")
            cells.setdefault(scenario, {})[system] = cell(row)
        return _grid(cells, caption)

    yield grid(_result)
    for heading in _extra_headings(rows):
        yield grid(partial(_extra, heading), heading)
    yield grid(lambda row: _spread(row.value), _SPREAD)


def _by_figure(rows: Sequence[Row]) -> Iterator[str]:
    def grid(columns: Mapping[str, Cell], caption: str = "") -> str:
        return _grid({row.name: {heading: cell(row) for heading, cell in columns.items()} for row in rows}, caption)

    extras: dict[str, Cell] = {heading: partial(_extra, heading) for heading in _extra_headings(rows)}
    cpu = {heading: cell for heading, cell in extras.items() if heading.startswith("CPU")}
    further = {heading: cell for heading, cell in extras.items() if heading not in cpu}
    yield grid({"Result": _result, "Baseline": _baseline, "Ratio": _ratio, **further})
    yield grid(cpu, "CPU time")
    yield grid({"Result": lambda row: _spread(row.value), "Baseline": lambda row: _spread(row.floor)}, _SPREAD)


def _grid(cells: Mapping[str, Mapping[str, str]], caption: str) -> str:
    """A table of the cells by scenario and column, without empty lines and columns. Empty if nothing remains."""
    lines = {scenario: line for scenario, line in cells.items() if any(line.values())}
    in_order = dict.fromkeys(column for line in lines.values() for column in line)
    if not (columns := [column for column in in_order if any(line.get(column) for line in lines.values())]):
        return ""
    body = ([scenario, *(line.get(column, "") for column in columns)] for scenario, line in lines.items())
    return (f"{caption}:\n\n" if caption else "") + table(["Scenario", *columns], body)


def _extra_headings(rows: Sequence[Row]) -> list[str]:
    return list(dict.fromkeys(heading for row in rows for heading in row.extras))


def _result(row: Row) -> str:
    return rounded(row.value, row.unit)


def _baseline(row: Row) -> str:
    return "" if row.floor is None else rounded(row.floor, row.unit)


def _ratio(row: Row) -> str:
    return "" if row.ratio is None else two_digits(row.ratio)


def _extra(heading: str, row: Row) -> str:
    return rounded(*row.extras[heading]) if heading in row.extras else ""


def _spread(value: float | None) -> str:
    return f"±{value.spread:.0%}" if isinstance(value, Figure) and rounds_of(value) else ""
