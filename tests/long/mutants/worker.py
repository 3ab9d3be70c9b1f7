"""The process that runs tests in the copy, and reports each of them to the `Bench`."""

import os
import resource
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import pytest

from tests.long.mutants.mutation import PROBE_EVENT

MEMORY_MAX_BYTES: Final = 8 << 30
"""Address space of a worker: a loop that never ends may fill the memory before its time is over."""

OPTIONS: Final = (
    *("-q", "--tb=no", "--assert=plain", "--hypothesis-profile", "quick"),
    *("-m", "not thorough or only_slow"),  # a real-time test could fail without the mutant
    *("-p", "no:cacheprovider", "-p", "no:xdist"),
)


@dataclass
class Result:
    """How a test ended, and the numbers of the probes that it passed."""

    test: str
    passed: bool = True
    took_s: float = 0.0
    reached: set[int] = field(default_factory=set[int])

    @property
    def file(self) -> str:
        return self.test.partition("::")[0]


def survey(folder: Path, pipe: Connection, places: Sequence[str]) -> None:
    """Run all tests in `places`, and send the `Result` of each."""
    _enter(folder)
    plugin = _Survey(pipe)
    sys.addaudithook(plugin.note_probe)
    pytest.main([*OPTIONS, "--continue-on-collection-errors", *places], [plugin])


def trial(folder: Path, pipe: Connection, tests: Sequence[Result]) -> None:
    """Send the name of each test as it starts, and None as it ends. Exit with 1 at the first that fails.

    On a busy machine a test may fail for lack of CPU time, so it has to fail twice.
    """
    _enter(folder)
    for file, group in groupby(tests, key=lambda result: result.file):
        plugin = _Trial(pipe, [result.test for result in group])
        failed = set[str]()
        while pytest.main([*OPTIONS, "-x", file], [plugin]) not in (0, pytest.ExitCode.NO_TESTS_COLLECTED):
            if plugin.remaining[0] in failed:
                os._exit(1)  # does not wait for the threads that the test left behind
            failed.add(plugin.remaining[0])
    os._exit(0)


def _enter(folder: Path) -> None:
    """Make this process and its children import from the copy, silently."""
    os.setsid()
    os.chdir(folder)
    os.environ["PYTHONPATH"] = str(folder)
    sys.path.insert(0, str(folder))
    sys.dont_write_bytecode = False
    for name in [name for name in sys.modules if name == "tests" or name.partition(".")[0] == "dbgrains"]:
        del sys.modules[name]
    for stream in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
    if sys.platform == "linux":
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_MAX_BYTES, MEMORY_MAX_BYTES))


class _Survey:
    """A pytest plugin. A probe that is passed during an import counts for all tests of the importing file."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe
        self._current = Result("")
        self._imports: dict[str, set[int]] = {}

    def note_probe(self, event: str, arguments: tuple[int, ...]) -> None:
        if event == PROBE_EVENT:
            self._current.reached.update(arguments)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._imports.setdefault(Result(report.nodeid).file, set()).update(self._current.reached)
        self._current.reached.clear()
        if report.failed:
            self._pipe.send(Result(report.nodeid, passed=False))

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._current = Result(nodeid)
        self._current.reached.update(*(probes for place, probes in self._imports.items() if nodeid.startswith(place)))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._current.passed &= not report.failed
        self._current.took_s += report.duration

    def pytest_runtest_logfinish(self) -> None:
        self._pipe.send(self._current)


class _Trial:
    """A pytest plugin that runs the `remaining` tests, of which the first is the one that started last."""

    def __init__(self, pipe: Connection, tests: list[str]) -> None:
        self._pipe = pipe
        self.remaining = tests

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        by_name = {item.nodeid: item for item in items}
        items[:] = [by_name[test] for test in self.remaining if test in by_name]

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        del self.remaining[: self.remaining.index(nodeid)]
        self._pipe.send(nodeid)

    def pytest_runtest_logfinish(self) -> None:
        self._pipe.send(None)
