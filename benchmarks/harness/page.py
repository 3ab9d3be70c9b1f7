"""Publishes results: those that help to choose and to size in the manual, and the rest in benchmarks/README.md.

`make bench-page` writes both pages, or with ARGS=NAME one section.
"""

from __future__ import annotations

import os
import platform
import re
import subprocess
import sysconfig
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Final

import psutil

from benchmarks.harness.catalog import NAMES, Effort, describe
from benchmarks.harness.report import LEGEND, Row, figure_columns, quantity, ratio_text
from dbgrains.testing import postgres_server
from dbgrains.testing.redis_server import embedded_binary

ROOT: Final = Path(__file__).parents[2]
PAGE: Final = ROOT / "docs" / "reference" / "benchmarks.md"
DETAILS_PAGE: Final = ROOT / "benchmarks" / "README.md"

IN_MANUAL: Final = ("durable_http", "workflows", "outbox", "delays", "remote_peers", "failover", "memory", "scaling")
"""The benchmarks on `PAGE`. The results of any other go to `DETAILS_PAGE`."""

SELECTION: Final = (
    *IN_MANUAL,
    "lookups",
    "pubsub",
    "gossip",
    "steady_state",
    "local_request",
    "remote_request",
    "long_workflows",
    "gateway",
    "activation",
    "states",
    "transports",
    "overload",
)
"""The published benchmarks, most important first. With peers and five rounds, they should fit into `TOTAL_S`."""

TIMEOUT_S: Final = 600.0
"""The time limit for each benchmark of the selection."""

TOTAL_S: Final = 1980.0
"""The time limit for the whole selection. A benchmark that it cuts off is listed without results."""

LIBRARIES: Final = ("uvloop", "hiredis", "grpcio", "asyncpg", "fastapi", "uvicorn")
PEERS: Final = ("casty", "celery", "dbos", "granian", "lapinbeam", "restate-sdk", "thespian", "xoscar")

_INTRODUCTION: Final = """\
# Benchmarks

These results help you to choose a system and to [size a cluster](../operations/sizing.md).
[More benchmarks](../../benchmarks/README.md) has those of identity lookups, pub/sub, gossip and local calls, and the
commands that repeat them all on your machine.

Callers, members and databases share one machine, so expect higher latencies on a real network. Compare figures only
within a table, because the speed of that machine varies. [Environment](#environment) explains the notation."""

_DETAILS_INTRODUCTION: Final = """\
# More benchmarks

`make bench` gives an overview of your machine in a few minutes. `make bench-page` installs the other systems and
repeats this page and the manual's [benchmarks](../docs/reference/benchmarks.md), or with `ARGS=workflows` one section.
`make bench ARGS=--help` lists all benchmarks, including those without published results.
The manual's page has the [environment and the notation](../docs/reference/benchmarks.md#environment)."""

_ENVIRONMENT: Final = "Environment"

_SIZING: Final = "Sizing"
"""The one section that is written by hand."""

_QUICK: Final = """\
!!! warning
    This run used `--quick`, which only checks that the benchmarks work. Do not rely on its figures."""


def environment(command: str, effort: Effort) -> dict[str, str]:
    """Describe the run that is about to start."""
    postgres = postgres_server.binaries()
    commit = _output("git", "describe", "--always", "--dirty", "--exclude=*") or "unknown"
    facts = {
        "Date": f"{datetime.now(UTC):%Y-%m-%d}",
        "Commit": f"`{commit}`",
        "Command": f"`{command}`",
        "CPU": f"{_cpu_model()}, {os.cpu_count()} logical cores",
        "Load average": f"{os.getloadavg()[0]:.1f} at the start",
        "Memory": f"{psutil.virtual_memory().total / 2**30:.1f} GiB",
        "Python": _python(),
        "Libraries": _installed(LIBRARIES),
        "Redis server": _server("Valkey", embedded_binary()),
        "PostgreSQL server": _server("PostgreSQL", postgres / "postgres") if postgres else "",
        "Peers": _installed(PEERS) if effort.peers else "",
        "Restate server": _server("Restate", "restate-server") if effort.peers else "",
    }
    return {name: value for name, value in facts.items() if value}


def render(
    results: Mapping[str, Sequence[Row] | None], facts: Mapping[str, str], *, quick: bool = False
) -> dict[str, str]:
    """The sections by title. In `results`, None is a benchmark that failed, and no rows is one that was skipped."""
    sections = {describe(name).title: _section(name, rows, quick=quick) for name, rows in results.items()}
    notation = _wrapped(f"Most results have a *baseline*, which each section defines. {LEGEND}")
    return sections | {_ENVIRONMENT: f"{_table(['Item', 'Value'], list(facts.items()))}\n\n{notation}"}


def update(
    sections: Mapping[str, str],
    results: Mapping[str, Sequence[Row] | None],
    facts: Mapping[str, str],
    *,
    quick: bool = False,
) -> dict[str, str]:
    """Replace or add the sections that have new rows. Each lists the `facts` that differ from the published ones."""
    own = [
        f"{name}: {value}." for name, value in facts.items() if f"| {name} | {value} |" not in sections[_ENVIRONMENT]
    ]
    origin = _wrapped(" ".join(["Measured separately.", *own]))
    updated = dict(sections)
    for name, rows in results.items():
        if rows:
            updated[describe(name).title] = f"{_section(name, rows, quick=quick)}\n\n{origin}"
    return updated


def read() -> dict[str, str]:
    """The sections of both pages by title."""
    texts = (path.read_text(encoding="utf-8") for path in (PAGE, DETAILS_PAGE) if path.exists())
    parts = (part.partition("\n") for text in texts for part in text.split("\n## ")[1:])
    return {title: body.strip() for title, _, body in parts}


def write(sections: Mapping[str, str]) -> None:
    """Write each section to its page."""
    by_hand = {title: text for title, text in read().items() if title == _SIZING}
    in_manual = [*(describe(name).title for name in IN_MANUAL), _ENVIRONMENT]
    PAGE.write_text(_joined(_INTRODUCTION, in_manual, sections), encoding="utf-8")

    details = [describe(name).title for name in dict.fromkeys([*SELECTION, *NAMES]) if name not in IN_MANUAL]
    DETAILS_PAGE.write_text(
        _joined(_DETAILS_INTRODUCTION, [*details, _SIZING], {**sections, **by_hand}), encoding="utf-8"
    )


def _section(name: str, rows: Sequence[Row] | None, *, quick: bool) -> str:
    about = describe(name)
    method = _wrapped(f"{about.summary} {about.method} Benchmark: `{name}`.")
    outcome = _results(rows) if rows else f"This benchmark {'failed' if rows is None else 'was skipped'} in this run."
    return "\n\n".join([method, *([_QUICK] if quick else []), outcome])


def _joined(introduction: str, titles: Iterable[str], sections: Mapping[str, str]) -> str:
    parts = [introduction, *(f"## {title}\n\n{sections[title]}" for title in titles if title in sections)]
    return "\n\n".join(parts) + "\n"


def _wrapped(text: str) -> str:
    """Wrap each paragraph that is not a list."""
    paragraphs = text.split("\n\n")
    wrapper = textwrap.TextWrapper(120, break_on_hyphens=False)
    return "\n\n".join(one if one.startswith("- ") else wrapper.fill(one) for one in paragraphs)


def _results(rows: Sequence[Row]) -> str:
    """A table of the rows that compare systems, and one of the others."""
    if not any(": dbgrains" in row.name for row in rows):
        return _figures(rows)
    comparison = _comparison([row for row in rows if ": " in row.name])
    others = [row for row in rows if ": " not in row.name]
    return f"{comparison}\n\n{_figures(others)}" if others else comparison


def _figures(rows: Sequence[Row]) -> str:
    """A table of the rows, without the columns that are empty."""
    columns = {"Scenario": [row.name for row in rows], **figure_columns(rows), "Notes": [row.note for row in rows]}
    used = {heading: cells for heading, cells in columns.items() if any(cells)}
    return _table(list(used), zip(*used.values(), strict=True))


def _comparison(rows: Sequence[Row]) -> str:
    """A table with a column for each system, from rows that are named `scenario: system`."""
    by_scenario = defaultdict[str, dict[str, Row]](dict)
    for row in rows:
        scenario, _, system = row.name.rpartition(": ")
        by_scenario[scenario][system] = row
    systems = list(dict.fromkeys(system for found in by_scenario.values() for system in found))
    lines = [
        [scenario, *(_cell(found[system], system) if system in found else "" for system in systems)]
        for scenario, found in by_scenario.items()
    ]
    return _table(["Scenario", *systems], lines)


def _cell(row: Row, system: str) -> str:
    ratio = f"ratio {ratio_text(row.ratio)}" if row.ratio is not None and system.startswith("dbgrains") else ""
    return "<br>".join(filter(None, (quantity(row.value, row.unit), row.detail, ratio)))


def _table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    rule = "|".join("---" if heading in ("Scenario", "Notes", "Item", "Value") else "--:" for heading in headings)
    head, *body = (f"| {' | '.join(cells)} |" for cells in (headings, *rows))
    return "\n".join([head, f"|{rule}|", *body])


def _python() -> str:
    """The interpreter of every measured system, and how it was built."""
    options = sysconfig.get_config_var("CONFIG_ARGS") or ""
    used = [name for name, option in (("PGO", "--enable-optimizations"), ("LTO", "--with-lto")) if option in options]
    build = f"with {' and '.join(used)}" if used else "without PGO or LTO"
    version = f"{platform.python_implementation()} {platform.python_version()}"
    return f"{version} on {platform.system()}, built {build}"


def _cpu_model() -> str:
    with suppress(OSError):
        if found := re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(encoding="utf-8"), re.MULTILINE):
            return found[1]
    return _output("sysctl", "-n", "machdep.cpu.brand_string") or platform.machine()


def _installed(packages: Iterable[str]) -> str:
    found = []
    for package in packages:
        with suppress(metadata.PackageNotFoundError):
            found.append(f"{package} {metadata.version(package)}")
    return ", ".join(found)


def _server(name: str, program: str | Path) -> str:
    version = re.search(r"\d+(\.\d+)+", _output(program, "--version"))
    return f"{name} {version[0]}" if version else ""


def _output(*command: str | Path) -> str:
    """What a command prints, or nothing if it is missing or fails."""
    try:
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=30).stdout.strip()
    except (OSError, subprocess.SubprocessError):
        return ""
