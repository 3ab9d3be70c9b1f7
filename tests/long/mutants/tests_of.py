"""Which tests are responsible for a source file."""

import re
from pathlib import Path

ALSO_TESTED_BY = {
    "state": (
        "simulation/state",
        "conformance/backends/postgres/test_state.py",
        "conformance/backends/test_group_commit.py",
        "integration/core/grains/test_values.py",
        "unit/jobs/reminders",
        "*/jobs",
        "*/pubsub/test_stored_publish.py",
    ),
    "jobs": (
        "*/jobs",
        "unit/jobs/reminders",
        "*/pubsub/test_stored_publish.py",
        "simulation/state/test_redelivery.py",
        "simulation/state/test_transaction.py",
    ),
    "reminders": ("*/jobs", "*/pubsub/test_stored_publish.py"),
    "workflows": ("simulation/workflows", "unit/*/test_*workflows.py"),
}
"""Patterns below `tests` for the tests of a package outside its unit, conformance and integration folders."""


def _part_of(root: Path, source: Path) -> str:
    """The package of a source, such as `state` or `core/cluster`, or the file name of a module at the top."""
    parts = source.relative_to(root).parts[1:]
    return "/".join(parts[:2]) if parts[0] in ("core", "extensions") else parts[0]


def unit_tests_of(root: Path, source: Path) -> list[str]:
    """The folder of `tests/unit` that mirrors the one of the source, or the file for a module at the top."""
    part = _part_of(root, source)
    mirror = root / "tests" / "unit" / part
    found = mirror if mirror.is_dir() else mirror.with_name(f"test_{Path(part).stem}.py")
    return [str(found.relative_to(root))] if found.exists() else []


def wider_tests_of(root: Path, source: Path) -> list[str]:
    """The conformance and integration folders of the source's package; without any, the tests there that import it."""
    part = _part_of(root, source).removesuffix(".py")
    tiers = [root / "tests" / "conformance", root / "tests" / "integration"]
    imports = re.compile(rf"^(from|import) dbgrains\.{part.replace('/', '.')}\b", re.MULTILINE)
    found = [path for tier in tiers for pattern in (part, f"test_{part}*.py") for path in tier.glob(pattern)] or [
        path for tier in tiers for path in tier.rglob("test_*.py") if imports.search(path.read_text(encoding="utf-8"))
    ]
    found += [path for pattern in ALSO_TESTED_BY.get(part, ()) for path in (root / "tests").glob(pattern)]
    return sorted({str(path.relative_to(root)) for path in found} - set(unit_tests_of(root, source)))
