"""Which tests are responsible for a source file."""

from __future__ import annotations

import re
from pathlib import Path

TESTED_ELSEWHERE = {
    "state": (
        "conformance/test_transactions.py",
        "conformance/test_idempotency_keys.py",
        "conformance/test_renames.py",
        "conformance/test_forgetting.py",
        "conformance/test_postgres_store.py",
        "integration/test_grain_values.py",
        "simulation/test_atomic.py",
        "simulation/test_saves_*.py",
        "simulation/test_transactions_*.py",
        "conformance/test_batched_writes.py",
        "integration/test_keys_after_errors.py",
        "unit/reminders",
        "*/test_outbox*.py",
    ),
    "jobs": (
        "unit/reminders",
        "*/test_outbox*.py",
        "simulation/test_job_attempts.py",
        "simulation/test_transactions_*.py",
    ),
    "reminders": ("*/test_outbox*.py", "simulation/test_job_attempts.py"),
    "workflows": ("simulation/test_*workflow*.py", "unit/*/test_*workflow*.py"),
}
"""Patterns below `tests` for the tests of a package that neither their folder nor their name gives away."""


def unit_tests_of(root: Path, source: Path) -> list[str]:
    """The folder of `tests/unit` that mirrors the one of the source, or the file for a module at the top."""
    part = source.relative_to(root).parts[1]
    mirror = root / "tests" / "unit" / part
    found = mirror if mirror.is_dir() else mirror.with_name(f"test_{Path(part).stem}.py")
    return [str(found.relative_to(root))] if found.exists() else []


def wider_tests_of(root: Path, source: Path) -> list[str]:
    """Conformance and integration tests whose name has that of the source's folder; otherwise those that import it."""
    part = Path(source.relative_to(root).parts[1]).stem
    files = [path for folder in ("conformance", "integration") for path in (root / "tests" / folder).glob("test_*.py")]
    named = [path for path in files if f"_{part.removesuffix('s')}" in path.stem]
    imports = re.compile(rf"^(from|import) dbgrains\.{part}\b", re.MULTILINE)
    found = named or [path for path in files if imports.search(path.read_text(encoding="utf-8"))]
    found += [path for pattern in TESTED_ELSEWHERE.get(part, ()) for path in (root / "tests").glob(pattern)]
    return sorted(str(path.relative_to(root)) for path in found)
