"""Generates docs/reference/benchmarks.md. `make bench-page` writes all of it, or with ARGS=NAME one section."""

from __future__ import annotations

import os
import platform
import re
import subprocess
import sysconfig
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Final

import psutil

from benchmarks.harness.catalog import NAMES, Effort, describe
from benchmarks.harness.report import LEGEND, Row, figure_columns
from dbgrains.testing import postgres_server
from dbgrains.testing.redis_server import embedded_binary

ROOT: Final = Path(__file__).parents[2]
PAGE: Final = ROOT / "docs" / "reference" / "benchmarks.md"

SELECTION: Final = (
    "local_request",
    "remote_request",
    "remote_peers",
    "durable_http",
    "workflows",
    "steady_state",
    "long_workflows",
    "outbox",
    "failover",
    "gateway",
    "activation",
    "memory",
    "scaling",
    "states",
    "pubsub",
    "transports",
    "overload",
)
"""The benchmarks on the page, most important first. With peers and five rounds, they should fit into `TOTAL_S`."""

TIMEOUT_S: Final = 600.0
"""The time limit for each benchmark of the selection."""

TOTAL_S: Final = 1740.0
"""The time limit for the whole selection. A benchmark that it cuts off is listed without results."""

LIBRARIES: Final = ("uvloop", "hiredis", "grpcio", "asyncpg", "fastapi", "uvicorn")
PEERS: Final = ("casty", "celery", "dbos", "granian", "lapinbeam", "restate-sdk", "thespian", "xoscar")

_INTRODUCTION: Final = f"""\
# Benchmarks

`make bench` gives an overview of your machine in a few minutes. `make bench-page` installs the other systems and
repeats this page, or with `ARGS=workflows` one section. Callers, members and databases share one machine and
communicate over loopback, so expect higher latencies on a real network.

{textwrap.fill(f"Most results have a *baseline*, which each section defines. {LEGEND}", 120)}

Compare figures only within a table, because the speed of a shared machine changes from minute to minute."""

_OTHERS: Final = "Other benchmarks"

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


def render(results: Mapping[str, Sequence[Row] | None], facts: Mapping[str, str], *, quick: bool = False) -> str:
    """The whole page. In `results`, None is a benchmark that failed, and no rows is one that was skipped."""
    sections = {"Environment": _table(["Item", "Value"], list(facts.items()))}
    sections |= {describe(name).title: _section(name, rows, quick=quick) for name, rows in results.items()}
    return _joined(sections)


def update(
    text: str, results: Mapping[str, Sequence[Row] | None], facts: Mapping[str, str], *, quick: bool = False
) -> str:
    """Replace or add the sections that have new rows. Each lists the `facts` that differ from the page's."""
    sections = sections_of(text)
    own = [f"{name}: {value}." for name, value in facts.items() if f"| {name} | {value} |" not in text]
    origin = _wrapped(" ".join(["Measured separately.", *own]))
    for name, rows in results.items():
        if rows:
            sections[describe(name).title] = f"{_section(name, rows, quick=quick)}\n\n{origin}"
    return _joined(sections)


def sections_of(text: str) -> dict[str, str]:
    """The sections of a page by title, without the list of other benchmarks."""
    parts = (part.partition("\n") for part in text.split("\n## ")[1:])
    return {title: body.strip() for title, _, body in parts if title != _OTHERS}


def _section(name: str, rows: Sequence[Row] | None, *, quick: bool) -> str:
    about = describe(name)
    method = _wrapped(f"{about.summary} {about.method} Benchmark: `{name}`.")
    outcome = _results(rows) if rows else f"This benchmark {'failed' if rows is None else 'was skipped'} in this run."
    return "\n\n".join([method, *([_QUICK] if quick else []), outcome])


def _joined(sections: Mapping[str, str]) -> str:
    titles = dict.fromkeys(["Environment", *(describe(name).title for name in SELECTION), *sections])
    parts = [_INTRODUCTION, *(f"## {title}\n\n{sections[title]}" for title in titles if title in sections)]
    if others := [name for name in NAMES if describe(name).title not in sections]:
        parts += [f"## {_OTHERS}", "Run any benchmark by name, as in `make bench ARGS=reminders`."]
        parts.append(_table(["Name", "Measures"], [(f"`{name}`", describe(name).summary) for name in others]))
    return "\n\n".join(parts) + "\n"


def _wrapped(text: str) -> str:
    """Wrap each paragraph that is not a list."""
    paragraphs = text.split("\n\n")
    wrapper = textwrap.TextWrapper(120, break_on_hyphens=False)
    return "\n\n".join(one if one.startswith("- ") else wrapper.fill(one) for one in paragraphs)


def _results(rows: Sequence[Row]) -> str:
    """A table of the rows, without the columns that are empty."""
    columns = {"Scenario": [row.name for row in rows], **figure_columns(rows), "Notes": [row.note for row in rows]}
    used = {heading: cells for heading, cells in columns.items() if any(cells)}
    return _table(list(used), zip(*used.values(), strict=True))


def _table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    rule = "|".join("--:" if heading in ("Result", "Baseline", "Ratio") else "---" for heading in headings)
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
