"""Test the versions that pyproject.toml promises: python -m tests.matrix [ROW...] (or: make matrix)

Each CPython found (3.11 to 3.15) is a row with the newest dependencies. The row `floor` has the oldest CPython and the
lowest dependency versions allowed. These rows run SUITES. The row `smoke`, which CI runs, has the newest CPython and
runs only SMOKE_SUITES. Each row keeps a virtualenv in `.matrix/`.

A missing interpreter is named and skipped. Finding none is a failure.
"""

from __future__ import annotations

import re
import subprocess
import sys
import time
import tomllib
from dataclasses import dataclass
from pathlib import Path

from tests.matrix.interpreters import VERSIONS, answer, interpreters

ROOT = Path(__file__).parents[2]
HOME = ROOT / ".matrix"
DOCUMENTATION = "tests/architecture/test_documentation.py::test_page_examples_run"
SUITES = [
    "tests/unit",
    "tests/conformance",
    "tests/integration/remote/test_link.py",
    "tests/integration/remote/transport/test_tls.py",
    "examples/booking",
    "examples/chat",
    DOCUMENTATION,
]
SMOKE_SUITES = [
    DOCUMENTATION,
    "tests/integration/workflows/test_export.py",
    "tests/simulation/workflows/test_cancellation.py",
    "tests/simulation/testing/test_timeline.py",
    "tests/simulation/workflows/test_faults.py",
    "tests/unit/test_introspection.py",
    "tests/unit/test_private_apis.py",
    "tests/unit/util/test_can_wait.py",
    "tests/unit/actor/scheduler/test_workers.py",
    "tests/unit/grains",
    "tests/unit/serialization/test_codec.py",
    "tests/unit/serialization/test_forward_references.py",
    "tests/unit/serialization/test_type_aliases.py",
    "tests/unit/state/test_declaration.py",
    "tests/unit/workflows",
]
"""The tests of what changes between Python versions: annotations, bytecode and asyncio's internals."""
NOT_NEEDED = ("mypy", "pyright", "ruff", "import-linter", "grpc-stubs", "types-", "mkdocs", "opentelemetry-exporter")
"""Packages of the group `dev` that these suites don't use. Some of them would rule out the lowest protobuf."""
FLOOR = "floor"
SMOKE = "smoke"
WHAT_IS_INSTALLED = """
import importlib.metadata, sys
print("CPython", sys.version.split()[0], *(
    f"{name} {importlib.metadata.version(name)}" for name in ("redis", "protobuf", "grpcio", "msgspec", "structlog")
), sep=", ")
"""


@dataclass(frozen=True)
class Row:
    """One virtualenv: an interpreter, and what is pinned beside what pyproject.toml says."""

    name: str
    python: str
    pins: tuple[str, ...] = ()


def main(wanted: list[str]) -> int:
    """Run the rows, all or those named; the exit code."""
    found = interpreters()
    rows = [Row(version, python) for version, python in found.items()]
    if found:
        oldest = min(found, key=VERSIONS.index)
        rows.append(Row(FLOOR, found[oldest], floors()))
    if SMOKE in wanted and VERSIONS[-1] in found:
        rows.append(Row(SMOKE, found[VERSIONS[-1]]))
    if unknown := set(wanted) - {row.name for row in rows}:
        print(f"no such row: {', '.join(sorted(unknown))}; there are: {', '.join(row.name for row in rows)}")
        return 2
    failed = [row.name for row in rows if row.name in (wanted or [row.name]) and not passes(row)]
    print(f"failed: {', '.join(failed)}" if failed else f"{len(wanted or rows)} rows passed")
    return 1 if failed or not rows else 0


def floors() -> tuple[str, ...]:
    """Exactly the lowest release of everything that dbgrains itself and its gRPC server depend on."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    requirements = [*project["dependencies"], *project["optional-dependencies"]["grpc"]]
    found = [re.match(r"([\w.-]+)>=([\w.]+)", requirement) for requirement in requirements]
    return tuple(f"{match[1]}=={match[2]}" for match in found if match)


def requirements_of(row: Row) -> list[str]:
    """This project with its extras, and the other packages of the group `dev`.

    The floor has no code generator: that runs where code is written, and brings a newer protobuf than members need.
    """
    own, *others = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["dependency-groups"]["dev"]
    extras = own.removeprefix("dbgrains")
    extras = extras.replace("codegen,", "") if row.name == FLOOR else extras
    if row.name == SMOKE:  # without fakeredis[lua]: compiling it for a new Python takes minutes
        extras = extras.replace(",test", "")
        others = [one for one in others if not one.startswith(("moto", "flask"))]
        others += ["fakeredis", "httpx", "hypothesis"]
    return [f".{extras}", *(one for one in others if not one.startswith(NOT_NEEDED))]


def passes(row: Row) -> bool:
    """Install the row and run its tests."""
    started = time.monotonic()
    python = HOME / row.name / "bin" / "python"
    if not python.exists():
        _run([row.python, "-m", "venv", str(HOME / row.name)])
    pip = [str(python), "-m", "pip", "--disable-pip-version-check", "install", "--quiet", "--upgrade"]
    pip += ["--prefer-binary", "--no-compile"]
    _run([*pip, "--editable", *requirements_of(row), *row.pins])
    print(f"== {row.name}: {answer(str(python), WHAT_IS_INSTALLED)}", flush=True)
    selection = {
        FLOOR: [*SUITES, "--ignore=tests/unit/codegen"],
        SMOKE: [*SMOKE_SUITES, "-m", "not thorough", "--hypothesis-profile", "quick"],
    }.get(row.name, SUITES)
    done = subprocess.run([str(python), "-m", "tests", "--workers", "3", "--rerun", *selection], cwd=ROOT, check=False)
    print(
        f"== {row.name}: {'passed' if done.returncode == 0 else 'FAILED'} in {time.monotonic() - started:.0f} s",
        flush=True,
    )
    return done.returncode == 0


def _run(command: list[str]) -> None:
    subprocess.run(command, cwd=ROOT, check=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
