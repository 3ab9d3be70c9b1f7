"""Describes the machine and the versions with which a published run was measured."""

import os
import platform
import re
import subprocess
import sysconfig
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Final

import psutil

from benchmarks.harness.catalog import ROOT, Effort
from dbgrains.testing import postgres_server
from dbgrains.testing.redis_server import embedded_binary

LIBRARIES: Final = ("uvloop", "hiredis", "grpcio", "redis", "asyncpg", "fastapi", "uvicorn")
PEERS: Final = ("casty", "celery", "dbos", "granian", "lapinbeam", "restate-sdk", "thespian", "xoscar")


def environment(command: str, effort: Effort) -> dict[str, str]:
    """Describe the run that is about to start."""
    postgres = postgres_server.binaries()
    commit = _output("git", "describe", "--always", "--dirty", "--exclude=*") or "unknown"
    facts = {
        "Date": f"{datetime.now(UTC):%Y-%m-%d}",
        "Commit": f"`{commit}`",
        "Command": f"`{command}`",
        "Rounds": str(effort.rounds),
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
    except OSError, subprocess.SubprocessError:
        return ""
