"""The thorough tests that guard every change. `tests.tiers` marks them `in_gate`, and `make test-gate` runs them.

The gate has the tests that are marked `gate`, all of `ALWAYS`, and one case per variant of each test that
`architecture/promises.toml` names. It has nothing that `make test` runs.
"""

import re
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

FIRST_DAY = (
    *(f"docs/tutorial/{name}.md" for name in ("quickstart", "concepts", "service")),
    *(f"docs/guides/{name}.md" for name in ("grains", "state", "retries", "jobs", "reminders", "workflows", "testing")),
)

ALWAYS = (
    # Rolling upgrades, rollbacks and stored data
    "tests/multiprocess/extensions/versioning/",
    "tests/integration/cli/migrate/",
    # Released encodings
    "tests/architecture/test_released_encodings.py",
    "tests/architecture/test_released_generated_code.py",
    # The first day's pages
    *(f"tests/architecture/test_documentation.py::test_page_examples_run[{page}]" for page in FIRST_DAY),
    "tests/architecture/test_tutorial.py",
    # The check that the gate omits no guarantee
    "tests/architecture/test_promises.py",
)
"""Prefixes of test ids."""

VARIANTS = ("postgres", "redis|valkey", "at_least_once")
"""Two cases of a test are the same variant if their class names and parameters match the same of these patterns."""


def promised_tests() -> set[str]:
    """The names of the tests that cover a guarantee."""
    sections = tomllib.loads((ROOT / "tests" / "architecture" / "promises.toml").read_text(encoding="utf-8"))
    return {name for section in sections.values() for names in section.values() for name in names}


def files() -> list[str]:
    """The files that can have tests of the gate. Each worker would otherwise import all test files."""
    promised = promised_tests()
    whole = ("tests/conformance/", *(prefix.partition("::")[0] for prefix in ALWAYS))  # conformance tests are inherited
    paths = sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py"))
    return [path for path in paths if path.startswith(whole) or _has_gate_test(path, promised)]


def _has_gate_test(path: str, promised: set[str]) -> bool:
    source = (ROOT / path).read_text(encoding="utf-8")
    return "pytest.mark.gate" in source or not promised.isdisjoint(re.findall(r"def (test_\w+)", source))


def select(items: Sequence[pytest.Item]) -> Iterator[pytest.Item]:
    """The gate's tests among `items`. A variant gets its first case, unless it already has one."""
    promised = promised_tests()
    covered = set()
    # The cases that run anyway come first. The sort is stable, so the cases of a test keep their order.
    for item in sorted(items, key=lambda item: _is_thorough(item) and not _is_marked(item)):
        name = item.name.partition("[")[0]
        is_first = False
        if name in promised:
            variant = (
                item.path,
                name,
                _variant_of(item),
            )  # per file, so that the choice ignores what else is collected
            is_first = variant not in covered
            covered.add(variant)
        if _is_thorough(item) and (is_first or _is_marked(item) or item.nodeid.startswith(ALWAYS)):
            yield item


def _is_thorough(item: pytest.Item) -> bool:
    return item.get_closest_marker("thorough") is not None


def _is_marked(item: pytest.Item) -> bool:
    """True if `gate` is the only reason why `make test` omits a case. Its `slow` or `thorough` siblings run nightly."""
    return item.get_closest_marker("only_gate") is not None


def _variant_of(item: pytest.Item) -> tuple[bool, ...]:
    values = item.callspec.params.values() if hasattr(item, "callspec") else ()
    words = [item.parent.name if item.cls else "", item.name.partition("[")[2]]
    words += [value for value in values if isinstance(value, str)]
    return tuple(bool(re.search(pattern, " ".join(words), re.IGNORECASE)) for pattern in VARIANTS)
