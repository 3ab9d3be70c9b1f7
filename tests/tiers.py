"""A pytest plugin that assigns tests to `make test` or `make test-all`, and groups skipped tests by reason."""

from __future__ import annotations

from collections import Counter

import pytest

THOROUGH_FOLDERS = ("tests/chaos/", "tests/multiprocess/")
"""Tests in these folders are thorough unless they are marked `smoke`."""


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if "redis_server" in marks or (item.nodeid.startswith(THOROUGH_FOLDERS) and "smoke" not in marks):
            item.add_marker(pytest.mark.thorough)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped)
    if reasons:
        terminalreporter.section("skipped")
    for reason, count in reasons.most_common():
        terminalreporter.line(f"{count:4}  {reason}")
