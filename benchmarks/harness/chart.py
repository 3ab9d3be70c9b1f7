"""Draws the README's chart from the tables of the benchmark page: `python -m benchmarks.harness.chart`.

The image has no background, and only colors that are legible on both a light and a dark one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Final, NamedTuple

from benchmarks.harness import page
from benchmarks.harness.catalog import describe

CHART: Final = page.ROOT / "docs" / "images" / "benchmarks.svg"

PANELS: Final = (
    ("HTTP: add to an integer", "durable_http", "64 connections"),
    ("HTTP: place an order of 3 KB", "durable_http", "64 connections, order"),
    ("HTTP: change one line of an order", "durable_http", "64 connections, change"),
    ("HTTP: 90% reads, 10% changes", "durable_http", "64 connections, 90% reads"),
    ("HTTP: one hot key, with @group_commit", "durable_http", "64 connections, hot key, `@group_commit`"),
    ("Delay of a committed message (shorter is better)", "delays", "`outbox.publish`, 2 members, idle"),
    ("Workflows of three steps", "workflows", "64 connections"),
    ("Workflows, with two workers", "workflows", "64 connections, two workers"),
    ("Remote calls between actors", "remote_peers", "256 callers"),
    ("Background jobs", "outbox", "jobs completed"),
)
"""The title of each panel, its benchmark, and its row there."""

_BASELINES: Final = frozenset({"Redis commands alone"})
"""Columns that are no alternative to dbgrains. They would mislead without the page's explanation."""

_FIGURE: Final = re.compile(r"(?P<label>(?P<number>[\d,.]+) (?P<unit>[kM]?/s|ms))(?: ±(?P<spread>\d+)%)?")
_UNITS: Final = {"/s": 1, "k/s": 1e3, "M/s": 1e6, "ms": 1e-3}

_TEXT, _OURS, _OTHERS = "#768390", "#14a39a", "#9aa5b1"
_PANEL_WIDTH, _NAME_WIDTH, _BAR_WIDTH, _LINE = 440, 175, 170, 20


class Bar(NamedTuple):
    system: str
    value: float
    spread: float
    label: str


def bars_in(section: str, scenario: str) -> list[Bar]:
    """The figures in one row of a section's comparison."""
    rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| ")]
    cells = next((row for row in rows if row[0] == scenario), [])
    found = ((system, _FIGURE.match(cell)) for system, cell in zip(rows[0] if rows else [], cells, strict=False))
    return [
        Bar(system, _value_of(figure), int(figure["spread"] or 0) / 100, figure["label"])
        for system, figure in found
        if figure and system not in _BASELINES
    ]


def _value_of(figure: re.Match[str]) -> float:
    return float(figure["number"].replace(",", "")) * _UNITS[figure["unit"]]


def draw(sections: Mapping[str, str]) -> str:
    """The SVG, with a panel for each row that the page's `sections` have."""
    measured = ((title, bars_in(sections.get(describe(name).title, ""), row)) for title, name, row in PANELS)
    panels = [(title, bars) for title, bars in measured if bars]
    shapes, top = list[str](), 0
    for first in range(0, len(panels), 2):
        pair = panels[first : first + 2]
        for column, (title, bars) in enumerate(pair):
            shapes += [f'<g transform="translate({column * _PANEL_WIDTH} {top})">', *_panel(title, bars), "</g>"]
        top += _LINE * (2 + max(len(bars) for _, bars in pair))
    size = f'width="{2 * _PANEL_WIDTH}" height="{top}" viewBox="0 0 {2 * _PANEL_WIDTH} {top}"'
    style = f'font-family="system-ui, sans-serif" font-size="13" fill="{_TEXT}"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size} {style}>', *shapes, "</svg>", ""])


def _panel(title: str, bars: Sequence[Bar]) -> Iterator[str]:
    """Each panel has its own scale, from zero. A whisker shows the spread."""
    yield f'<text y="15" font-size="14" font-weight="600">{escape(title)}</text>'
    scale = _BAR_WIDTH / max(bar.value * (1 + bar.spread) for bar in bars)
    for line, bar in enumerate(bars, start=1):
        middle, color = line * _LINE + 14, _OURS if bar.system.startswith("dbgrains") else _OTHERS
        low, high = (_NAME_WIDTH + max(0, bar.value * (1 + sign * bar.spread)) * scale for sign in (-1, 1))
        yield f'<text x="{_NAME_WIDTH - 8}" y="{middle + 4}" text-anchor="end">{escape(bar.system)}</text>'
        yield f'<rect x="{_NAME_WIDTH}" y="{middle - 7}" width="{bar.value * scale:.1f}" height="14" fill="{color}"/>'
        whisker = f"M{low:.1f} {middle - 4}v8m0 -4H{high:.1f}m0 -4v8"
        yield f'<path d="{whisker}" stroke="#636e7b" stroke-width="1.5" fill="none"/>'
        yield f'<text x="{high + 6:.1f}" y="{middle + 4}">{escape(bar.label)}</text>'


if __name__ == "__main__":
    CHART.write_text(draw(page.read()), encoding="utf-8")
