"""The rehearsal's report: goodput, latency and memory over time, with the events marked."""

import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from pathlib import Path

import msgspec

from tests.long.chaos.judge import Call
from tests.long.chaos.page import COLOURS, document, table
from tests.long.chaos.rehearsal.plot import Line, Panel, Span, plot
from tests.long.chaos.rehearsal.sampler import Sample

INTERVAL_S = 5.0
VIOLATIONS_MAX = 20
BLUE, OCHRE, _, PURPLE, *_ = COLOURS
RED = "#d1242f"
COLUMNS = ("Event", "Duration", "Calls", "Failed", "p99", "Job delay", "Peak memory", "Checked")

STYLE = """<style>
li, code { overflow-wrap: anywhere } text { font: inherit } td, th { vertical-align: top }
.wide { overflow-x: auto } .wide > * { width: 100%; min-width: 760px } .wide td { padding-block: .4rem }
.wide :is(td, th):not(:first-child, :last-child) { text-align: right; white-space: nowrap }
.wide :is(td, th):last-child { padding-inline: .8rem 0; width: 42% } .wide table { font-size: 14px }
</style>"""

EXPLANATION = f"""<h2>How it was measured</h2><ul>
<li>Each point covers about {INTERVAL_S:g} seconds, and the calls that ended in them. With fewer than 100 calls, p99 is
the slowest call. A row of the table covers the calls that overlap its event.</li>
<li>Goodput counts successful calls. A customer retries a failed call, and each attempt is counted, also for latency.
Customers wait for each response, so an outage lowers goodput more than it raises the number of slow calls.</li>
<li>Job delay is the longest time from storing a job to its start, while the members were being replaced.</li>
<li>Memory is the resident size of one member process. Data size is <code>used_memory</code> in Redis, and
<code>pg_database_size</code> in PostgreSQL, which includes the reusable space of deleted rows.</li></ul>"""


@dataclass
class Event:
    name: str
    began: float
    ended: float = 0.0
    """Zero if the rehearsal was aborted during the event."""
    checked: str = ""
    job_delay_s: float | None = None
    """The longest delay of a job during the event's deployments. None if it has none."""


@dataclass
class Rehearsal:
    """The record of a rehearsal on one database. Timestamps are from `tests.long.chaos.member.now`."""

    database: str
    began: float
    ended: float = 0.0
    events: list[Event] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    samples: list[Sample] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    audited: str = ""
    """The numbers of the bank's requests."""


@dataclass(frozen=True)
class Period:
    """The measurements of one event, or of one point in the plot."""

    calls: Sequence[Call]
    samples: Sequence[Sample]

    def count(self, *, ok: bool) -> int:
        return sum(call.ok is ok for call in self.calls)

    def latency_ms(self, percentile: int) -> float | None:
        latencies = sorted(1000 * (call.ended - call.begun) for call in self.calls)
        return latencies[math.ceil(len(latencies) * percentile / 100) - 1] if latencies else None

    def memory_mb(self, *nodes: str) -> float | None:
        return _peak_mb(sample.members.get(node) for sample in self.samples for node in nodes or sample.members)

    def data_mb(self) -> float | None:
        return _peak_mb(sample.database for sample in self.samples)


def write_report(folder: Path, rehearsals: Sequence[Rehearsal], about: Mapping[str, str]) -> None:
    """Write index.html, one SVG per database, and the raw data. `about` describes how to reproduce the run."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "rehearsals.json").write_bytes(msgspec.json.encode(rehearsals))
    title = "dbgrains: rehearsal of a year in production"
    parts = [STYLE, f"<h1>{title}</h1>", *map(_verdict, rehearsals)]
    for rehearsal in rehearsals:
        svg = _plot(rehearsal)
        (folder / f"{rehearsal.database.lower()}.svg").write_text(svg, encoding="utf-8")
        events = table(_rows(rehearsal), COLUMNS)
        parts.append(f'<h2>{rehearsal.database}</h2><div class="wide">{svg}</div><div class="wide">{events}</div>')
    settings = table((name, f"<code>{escape(text)}</code>") for name, text in about.items())
    parts += [EXPLANATION, "<h2>How to reproduce it</h2>", settings]
    (folder / "index.html").write_text(document(title, parts), encoding="utf-8")


def _verdict(rehearsal: Rehearsal) -> str:
    count = len(rehearsal.violations)
    verdict = f"{rehearsal.database}: {count or 'no'} violation{'' if count == 1 else 's'}."
    audited = f"Audited: {escape(rehearsal.audited)}." if rehearsal.audited else "Not audited."
    items = "".join(f"<li>{escape(text)}</li>" for text in rehearsal.violations[:VIOLATIONS_MAX])
    if count > VIOLATIONS_MAX:
        items += "<li>The full list is in rehearsals.json.</li>"
    return f'<p><span class="{"bad" if count else "good"}">{verdict}</span> {audited}</p><ul>{items}</ul>'


def _rows(rehearsal: Rehearsal) -> Iterator[Sequence[str]]:
    longest_s = max((event.job_delay_s for event in rehearsal.events if event.job_delay_s is not None), default=None)
    for event in [*rehearsal.events, Event("Whole rehearsal", rehearsal.began, job_delay_s=longest_s)]:
        start, end = event.began, event.ended or rehearsal.ended
        period = Period(
            [call for call in rehearsal.calls if call.ended >= start and call.begun < end],
            [sample for sample in rehearsal.samples if start <= sample.at < end],
        )
        yield (
            escape(event.name),
            _quantity(end - start, "s"),
            f"{len(period.calls):,}",
            f"{period.count(ok=False):,}",
            _quantity(period.latency_ms(99), "ms"),
            _quantity(None if event.job_delay_s is None else 1000 * event.job_delay_s, "ms"),
            _quantity(period.memory_mb(), "MB"),
            escape(event.checked),
        )


def _plot(rehearsal: Rehearsal) -> str:
    began, length_s = rehearsal.began, max(rehearsal.ended - rehearsal.began, INTERVAL_S)
    points = round(length_s / INTERVAL_S)
    interval_s = length_s / points
    periods = [
        Period(
            [call for call in rehearsal.calls if start <= call.ended < end],
            [sample for sample in rehearsal.samples if start <= sample.at < end],
        )
        for start, end in itertools.pairwise(began + number * interval_s for number in range(points + 1))
    ]
    nodes = sorted({node for sample in rehearsal.samples for node in sample.members})
    calls = [
        Line(name, colour, [period.count(ok=ok) / interval_s for period in periods])
        for name, colour, ok in (("goodput", BLUE, True), ("failed", RED, False))
    ]
    latency = [
        Line(name, colour, [period.latency_ms(percentile) for period in periods])
        for name, colour, percentile in (("median", BLUE, 50), ("p99", OCHRE, 99))
    ]
    memory = [
        Line(node, colour, [period.memory_mb(node) for period in periods])
        for node, colour in zip(nodes, itertools.cycle(COLOURS))
    ]
    panels = [
        Panel("Calls per second", calls),
        Panel("Latency (ms, logarithmic)", latency, is_logarithmic=True),
        Panel("Memory per member (MB)", memory),
        Panel("Data size (MB)", [Line(rehearsal.database, PURPLE, [period.data_mb() for period in periods])]),
    ]
    spans = [Span(one.name, one.began - began, (one.ended or rehearsal.ended) - began) for one in rehearsal.events]
    return plot(f"Goodput, latency and memory during the rehearsal on {rehearsal.database}", length_s, spans, panels)


def _peak_mb(sizes: Iterable[int | None]) -> float | None:
    return max((size / 1e6 for size in sizes if size is not None), default=None)


def _quantity(value: float | None, unit: str) -> str:
    return "\N{EN DASH}" if value is None else f"{value:,.0f} {unit}"
