"""A pytest plugin that assigns tests to their tiers, and groups skipped tests by reason."""

import re
from collections import Counter
from pathlib import Path

import pytest

from dbgrains.actor.scheduler import inline
from tests import gate

THOROUGH_FOLDERS = ("examples/", "tests/long/chaos/", "tests/multiprocess/")
"""Tests in these folders are thorough unless they are marked `smoke`."""

THOROUGH_MODULE = re.compile(
    r"^pytestmark = (\[\n(    .*\n)*?)?[^#\n]*pytest\.mark\.(thorough|slow|gate|redis_server)\b", re.MULTILINE
)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """In `make test`, skip the import of files that have only thorough tests. Every worker would pay for it."""
    if config.getoption("markexpr") != "not thorough" or not collection_path.match("test_*.py"):
        return None
    source = collection_path.read_text(encoding="utf-8")
    in_thorough_folder = any(collection_path.is_relative_to(config.rootpath / folder) for folder in THOROUGH_FOLDERS)
    if THOROUGH_MODULE.search(source) or (in_thorough_folder and "mark.smoke" not in source):
        return True
    return None  # False would override `--ignore`


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if marks & {"thorough", "redis_server"} or (item.nodeid.startswith(THOROUGH_FOLDERS) and "smoke" not in marks):
            item.add_marker(pytest.mark.thorough)
            item.add_marker(pytest.mark.short_lease)
        elif marks & {"slow", "gate"}:
            item.add_marker(pytest.mark.thorough)
            item.add_marker(pytest.mark.only_slow)
            if "slow" not in marks:
                item.add_marker(pytest.mark.only_gate)
    if "in_gate" in config.getoption("markexpr"):
        for item in gate.select(items):
            item.add_marker(pytest.mark.in_gate)


def pytest_runtest_setup(item: pytest.Item) -> None:
    if not inline.ENABLED and item.get_closest_marker("inline_turns"):
        pytest.skip("all messages go through the mailbox")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped)
    if reasons:
        terminalreporter.section("skipped")
    for reason, count in reasons.most_common():
        terminalreporter.line(f"{count:4}  {reason}")
