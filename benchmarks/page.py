"""Generates docs/reference/benchmarks.md. Every figure on the page comes from one run: `make bench-page`."""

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

from benchmarks.questions import NAMES, Effort, describe
from benchmarks.report import Row, quantity
from dbgrains.testing import postgres_server
from dbgrains.testing.redis_server import embedded_binary

ROOT: Final = Path(__file__).parent.parent
PAGE: Final = ROOT / "docs" / "reference" / "benchmarks.md"

SELECTION: Final = (
    "local_request",
    "remote_request",
    "remote_peers",
    "durable_http",
    "workflows",
    "long_workflows",
    "outbox",
    "failover",
    "gateway",
    "activation",
    "memory",
    "scaling",
    "states",
    "pubsub",
    "mutual_tls",
    "transports",
)
"""The benchmarks on the page, most important first. With peers and three rounds, they should fit into `TOTAL_S`."""

TIMEOUT_S: Final = 300.0
"""The time limit for each benchmark of the selection."""

TOTAL_S: Final = 790.0
"""The time limit for the whole selection. A benchmark that it cuts off is listed without results."""

LIBRARIES: Final = ("uvloop", "hiredis", "grpcio", "asyncpg", "fastapi", "uvicorn")
PEERS: Final = ("casty", "celery", "dbos", "granian", "lapinbeam", "restate-sdk", "thespian", "xoscar")

_INTRODUCTION: Final = """\
# Benchmarks

Every figure on this page comes from one run, which `make bench-page` repeats on your machine. Callers, members and
databases share that machine and communicate over loopback, so expect higher latencies on a real network.

Most results have a *baseline*, which each section defines. The *ratio* is the result divided by the baseline. Where the
two are measured in alternating rounds, it is the median of the rounds' ratios, and varies less than either figure."""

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
        "CPU": f"{_cpu_model()}, {os.cpu_count()} logical cores, load average {os.getloadavg()[0]:.1f} at the start",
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
    parts = [_INTRODUCTION, *([_QUICK] if quick else [])]
    parts += ["## Environment", _table(["Item", "Value"], list(facts.items()))]
    for name, rows in results.items():
        about = describe(name)
        parts += [f"## {about.title}", _wrapped(f"{about.summary} {about.method} Benchmark: `{name}`.")]
        if rows:
            parts.append(_results(rows))
        else:
            parts.append(f"This benchmark {'failed' if rows is None else 'was skipped'} in this run.")
    if others := [name for name in NAMES if name not in results]:
        parts += ["## Other benchmarks", "Run any benchmark by name, as in `make bench ARGS=reminders`."]
        parts.append(_table(["Name", "Measures"], [(f"`{name}`", describe(name).summary) for name in others]))
    return "\n\n".join(parts) + "\n"


def _wrapped(text: str) -> str:
    """Wrap each paragraph that is not a list."""
    paragraphs = text.split("\n\n")
    wrapper = textwrap.TextWrapper(120, break_on_hyphens=False)
    return "\n\n".join(one if one.startswith("- ") else wrapper.fill(one) for one in paragraphs)


def _results(rows: Sequence[Row]) -> str:
    """A table of the rows, without the columns that are empty."""
    columns = {
        "Scenario": [row.name for row in rows],
        "Result": [quantity(row.value, row.unit) for row in rows],
        "Baseline": ["" if row.floor is None else quantity(row.floor, row.unit) for row in rows],
        "Ratio": ["" if row.ratio is None else f"{row.ratio:.2f}" for row in rows],
        "Notes": [row.note for row in rows],
    }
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
