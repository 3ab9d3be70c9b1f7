"""Line plots above one time axis, with named spans, as a standalone SVG."""

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from html import escape
from typing import NamedTuple

WIDTH, LEFT, RIGHT = 860, 66, 840
LABEL_HEIGHT, TITLE_HEIGHT, PANEL_HEIGHT = 22, 36, 96
CHARACTER_WIDTH = 7.2
"""An upper estimate, because the font depends on the reader's system."""

SPAN_COLOURS = ("#7189b0", "#c2a061")
"""The colours alternate, so that adjacent spans are distinct."""


class Span(NamedTuple):
    name: str
    start_s: float
    end_s: float


class Line(NamedTuple):
    """The `values` belong to equal intervals that fill the time axis. None leaves a gap."""

    name: str
    colour: str
    values: Sequence[float | None]


@dataclass(frozen=True)
class Panel:
    title: str
    lines: Sequence[Line]
    is_logarithmic: bool = False

    def ticks(self) -> list[float]:
        """Return at least two round values that enclose all lines."""
        values = [value for line in self.lines for value in line.values if value] or [1]
        if self.is_logarithmic:
            low, high = (math.floor(math.log10(value)) for value in (min(values), max(values)))
            return [10**power for power in range(low, high + 2)]
        step = _round_up(max(values) / 4)
        return [step * number for number in range(math.ceil(max(values) / step) + 1)]


def plot(title: str, length_s: float, spans: Sequence[Span], panels: Sequence[Panel]) -> str:
    scale = (RIGHT - LEFT) / length_s
    bands = [
        (span.name, LEFT + span.start_s * scale, LEFT + span.end_s * scale, colour)
        for span, colour in zip(spans, itertools.cycle(SPAN_COLOURS))
    ]
    shapes, bottom = _labels(bands)
    for panel in panels:
        top = bottom + TITLE_HEIGHT
        bottom = top + PANEL_HEIGHT
        shapes += [_bar(left, right, top, PANEL_HEIGHT, f"{colour}24") for _, left, right, colour in bands]
        shapes += [*_heading(panel, top - 10), *_lines(panel, bottom)]
    step = _round_up(length_s / 60 / 12)
    for number in range(int(length_s / 60 / step) + 1):
        shapes.append(_text(LEFT + number * step * 60 * scale, bottom + 20, f"{number * step:g}", "middle"))
    shapes.append(_text((LEFT + RIGHT) / 2, bottom + 38, "minutes", "middle"))
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 48}" width="{WIDTH}" role="img" '
        f'font-family="system-ui, sans-serif" font-size="13" color="#30363d" fill="currentColor">'
        f'<title>{escape(title)}</title><rect width="100%" height="100%" rx="6" fill="#fff"/>{"".join(shapes)}</svg>\n'
    )


def _labels(bands: Sequence[tuple[str, float, float, str]]) -> tuple[list[str], int]:
    """Put each name in the first row where it overlaps no other. Return the shapes and their total height."""
    shapes, row_ends = [], {}
    for name, left, right, colour in bands:
        width = len(name) * CHARACTER_WIDTH
        start = min(left, RIGHT - width)
        row = next(row for row in itertools.count() if row_ends.get(row, 0) < start)
        row_ends[row] = max(start + width, right)
        y = (row + 1) * LABEL_HEIGHT
        shapes.append(_text(left, y, name) if start == left else _text(RIGHT, y, name, "end"))
        shapes.append(_bar(left, right, y + 4, 3, colour))
    return shapes, len(row_ends) * LABEL_HEIGHT + 4


def _heading(panel: Panel, y: float) -> Iterator[str]:
    yield f'<g font-weight="600">{_text(LEFT, y, panel.title)}</g>'
    legend = "".join(
        f'<tspan dx="14" fill="{line.colour}">\N{BLACK CIRCLE}</tspan> {escape(line.name)}' for line in panel.lines
    )
    yield f'<text x="{RIGHT - 14}" y="{y}" text-anchor="end">{legend}</text>'


def _lines(panel: Panel, bottom: float) -> Iterator[str]:
    ticks, scaled = panel.ticks(), math.log10 if panel.is_logarithmic else float
    low, high = scaled(ticks[0]), scaled(ticks[-1])

    def y(value: float) -> float:
        return bottom - PANEL_HEIGHT * (scaled(value) - low) / (high - low)

    for tick in ticks:
        yield f'<path d="M{LEFT} {y(tick):.1f}H{RIGHT}" stroke="#0002"/>'
        yield _text(LEFT - 6, y(tick) + 4, f"{tick:,g}", "end")
    for line in panel.lines:
        path = ""
        for number, (previous, value) in enumerate(itertools.pairwise([None, *line.values])):
            if value is not None:
                point = f"{LEFT + (RIGHT - LEFT) * (number + 0.5) / len(line.values):.0f} {y(value):.1f}"
                path += f"M{point}h1" if previous is None else f"L{point}"  # "h1" makes an isolated point visible
        yield (
            f'<path d="{path}" fill="none" stroke="{line.colour}" stroke-width="1.6" '
            'stroke-linejoin="round" stroke-linecap="round"/>'
        )


def _round_up(value: float) -> float:
    """Round up to 1, 2 or 5 times a power of ten."""
    power = 10 ** math.floor(math.log10(value))
    return next(factor * power for factor in (1, 2, 5, 10) if factor * power >= value)


def _bar(left: float, right: float, top: float, height: float, colour: str) -> str:
    width = max(right - left, 2)
    return f'<rect x="{left:.0f}" y="{top}" width="{width:.0f}" height="{height}" fill="{colour}"/>'


def _text(x: float, y: float, text: str, anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{escape(text)}</text>'
