"""The README's chart: six panels of operations per second, so a longer bar is always better.

Each panel is an image of its own, so that a page shows them in columns where it has the space, and a phone one below
the other. They have no background, and only colors that are legible on both a light and a dark one.
"""

from collections.abc import Iterator, Sequence
from html import escape
from typing import Final, NamedTuple

from benchmarks.harness.figure import rounds_of
from benchmarks.harness.report import rounded
from benchmarks.harness.results import Run, rows_of


class Scenario(NamedTuple):
    """A row of a benchmark's table, and the texts that follow the names of its systems."""

    name: str
    after_ours: str = ""
    after_others: str = ""


class Panel(NamedTuple):
    title: str
    conditions: str
    benchmark: str
    scenarios: Sequence[Scenario]
    off_scale: str = ""
    """A system that is so much faster that its bar breaks off, because it would dwarf the others."""


_HTTP: Final = "Over HTTP with 64 connections, and with fsync"

PANELS: Final = {
    "calls": Panel(
        "Remote calls between actors",
        "256 callers, 1,000 actors in another process",
        "remote_peers",
        [Scenario("256 callers")],
    ),
    "messages": Panel(
        "Messages through a batching producer",
        "16 bytes each, to another process, without fsync",
        "producer",
        [Scenario("not stored"), Scenario("stored", ", stored", ", stored")],
        off_scale="redis-py, packed by hand",
    ),
    "one-worker": Panel("Small transactions, one worker", _HTTP, "durable_http", [Scenario("64 connections")]),
    "two-workers": Panel(
        "Small transactions, two workers", _HTTP, "durable_http", [Scenario("64 connections, two workers")]
    ),
    "hot-key": Panel(
        "One hot key, one worker",
        _HTTP,
        "durable_http",
        [
            Scenario("64 connections, hot key"),
            Scenario("64 connections, hot key, shared commits", ", @group_commit", ", batched by hand"),
        ],
    ),
    "workflows": Panel(
        "Workflows of three steps, two workers", _HTTP, "workflows", [Scenario("64 connections, two workers")]
    ),
}
"""By file name. A panel shows every system of its rows."""

_TEXT, _OURS, _OTHERS = "#747d88", "#14a39a", "#9aa5b1"
_WIDTH, _MARGIN, _HEADER, _LINE = 340, 20, 48, 31


class Bar(NamedTuple):
    label: str
    value: float
    """Operations per second, with their rounds."""


def bars_of(panel: Panel, runs: Sequence[Run]) -> list[Bar]:
    """The longest first. A system whose rounds stand in two rows gets one bar."""
    bars: dict[tuple[str, float], Bar] = {}
    for scenario in panel.scenarios:
        for row in rows_of(runs, panel.benchmark):
            name, _, system = row.name.rpartition(": ")
            if name == scenario.name:
                suffix = scenario.after_ours if system.startswith("dbgrains") else scenario.after_others
                bars.setdefault((system, row.value), Bar(system + suffix, row.value))
    return sorted(bars.values(), key=lambda bar: -bar.value)


def draw(runs: Sequence[Run]) -> dict[str, str]:
    """The SVG of each panel that has results, by file name. Two neighbors have the same height."""
    panels = [(name, panel, bars) for name, panel in PANELS.items() if (bars := bars_of(panel, runs))]
    images: dict[str, str] = {}
    for first in range(0, len(panels), 2):
        pair = panels[first : first + 2]
        height = _HEADER + _LINE * max(len(bars) for _, _, bars in pair) + _MARGIN // 2
        images |= {name: _image(panel, bars, height) for name, panel, bars in pair}
    return images


def _image(panel: Panel, bars: Sequence[Bar], height: int) -> str:
    size = f'width="{_WIDTH}" height="{height}" viewBox="0 0 {_WIDTH} {height}"'
    style = f'font-family="system-ui, sans-serif" font-size="12" fill="{_TEXT}"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size} {style}>', *_shapes(panel, bars), "</svg>", ""])


def _shapes(panel: Panel, bars: Sequence[Bar]) -> Iterator[str]:
    """Each panel has its own scale, from zero. A whisker spans the slowest and the fastest round."""
    yield f'<text y="16" font-size="14" font-weight="600">{escape(panel.title)}</text>'
    yield f'<text y="33">{escape(panel.conditions)}</text>'
    right = _WIDTH - _MARGIN
    drawn = [bar for bar in bars if not (panel.off_scale and bar.label.startswith(panel.off_scale))]
    scale = right / max(max(rounds_of(bar.value), default=bar.value) for bar in drawn)
    if drawn != bars:
        scale /= 2  # so that the broken bars are clearly the longest
    for line, bar in enumerate(bars):
        top, color = _HEADER + line * _LINE, _OURS if bar.label.startswith("dbgrains") else _OTHERS
        yield f'<text y="{top + 9}">{escape(bar.label)}</text>'
        yield f'<text x="{right}" y="{top + 9}" text-anchor="end">{rounded(bar.value, "/s")}</text>'
        if bar not in drawn:
            broken_arrow = f"M0 {top + 13}H{right - 34}l-5 10H0zM{right - 28} {top + 13}h20l8 5l-8 5h-25z"
            yield f'<path d="{broken_arrow}" fill="{color}"/>'
            continue
        yield f'<rect y="{top + 13}" width="{bar.value * scale:.1f}" height="10" fill="{color}"/>'
        if rounds := rounds_of(bar.value):
            whisker = f"M{min(rounds) * scale:.1f} {top + 15}v6m0 -3H{max(rounds) * scale:.1f}m0 -3v6"
            yield f'<path d="{whisker}" stroke="#636e7b" stroke-width="1.5" fill="none"/>'
