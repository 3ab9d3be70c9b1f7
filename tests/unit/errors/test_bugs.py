"""Which exceptions are bugs, and when a bug is reported again."""

from asyncio import CancelledError

import pytest

from dbgrains.errors import ConfigError, GrainError, StorageUnavailableError
from dbgrains.errors.bugs import BUGS_MAX, REPORT_INTERVAL_S, RecentBugs, is_bug


@pytest.mark.parametrize("error", [KeyError(), ConfigError("no"), ExceptionGroup("", [GrainError(), KeyError()])])
def test_bugs_are_recognized(error):
    assert is_bug(error)


@pytest.mark.parametrize(
    "error", [GrainError(), StorageUnavailableError("down"), CancelledError(), ExceptionGroup("", [GrainError()])]
)
def test_expected_failures_are_not_bugs(error):
    assert not is_bug(error)


def test_bug_is_reported_once_per_interval():
    bugs = RecentBugs()

    reported = [bugs.add("pay", KeyError(at), at * REPORT_INTERVAL_S) for at in (0, 0.9, 1, 1.9)]

    assert reported == [True, False, True, False]


def test_oldest_bug_is_evicted():
    bugs = RecentBugs()

    for origin in range(BUGS_MAX + 1):
        bugs.add(origin, KeyError(), 0)

    assert [bugs.add(origin, KeyError(), 0) for origin in (1, 0)] == [False, True]
