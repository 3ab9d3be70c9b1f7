"""Thousands of similar log events are summarized in a few lines."""

from collections.abc import Iterator
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import GrainError
from dbgrains.logs import log_summary
from dbgrains.logs.log_summary import LogSummary
from dbgrains.logs.logger import get_logger
from tests.support.waiting import until


@pytest.fixture
def logs() -> Iterator[list[Any]]:
    with capture_logs() as found:
        yield found


async def test_first_is_logged_and_rest_summarized(logs: list[Any], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(log_summary, "INTERVAL_MIN_S", 0.01)
    summary = LogSummary(get_logger("dbgrains.test"))

    for number in range(5000):
        summary.warning("not delivered", {"subscriber": number}, error="NotHereError")
    assert logs == [{"event": "not delivered", "log_level": "warning", "error": "NotHereError", "subscriber": 0}]

    await until(lambda: len(logs) == 2)
    assert logs[1] == {
        "event": "not delivered",
        "log_level": "warning",
        "error": "NotHereError",
        "more": 4999,
        "examples": [{"subscriber": 1}, {"subscriber": 2}, {"subscriber": 3}],
    }
    summary.close()


async def test_different_events_are_not_delayed(logs: list[Any]):
    summary = LogSummary(get_logger("dbgrains.test"))

    summary.warning("not delivered", {"subscriber": 1}, error="NotHereError")
    summary.warning("not delivered", {"subscriber": 1}, error="ValueError")
    summary.error("not delivered", {"subscriber": 1}, error="ValueError")

    assert len(logs) == 3
    summary.close()


async def test_pending_counts_are_flushed(logs: list[Any]):
    summary = LogSummary(get_logger("dbgrains.test"))
    for number in range(3):
        summary.error("did not stop", {"grain": number})

    summary.close()

    assert [log.get("more") for log in logs] == [None, 2]


async def test_quiet_period_resets_summary(logs: list[Any], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(log_summary, "INTERVAL_MIN_S", 0.01)
    summary = LogSummary(get_logger("dbgrains.test"))
    summary.warning("lost", {"grain": 1})
    await until(lambda: repr(summary) == "LogSummary(0 events not logged)" and not summary._repeats)

    summary.warning("lost", {"grain": 2})

    assert [log["grain"] for log in logs] == [1, 2]
    summary.close()


async def test_only_first_failure_has_traceback(logs: list[Any], monkeypatch: pytest.MonkeyPatch):
    described: list[BaseException] = []
    fields_of = log_summary.failure_fields
    monkeypatch.setattr(log_summary, "failure_fields", lambda error: described.append(error) or fields_of(error))
    summary = LogSummary(get_logger("dbgrains.test"))

    for number in range(100):
        summary.warning("failed", {"grain": number}, ValueError(f"no {number}"), kind="cart")
    summary.close()

    assert len(described) == 1
    first, rest = logs
    assert (first["error"], first["stack"]) == ("ValueError: no 0", "ValueError: no 0")
    assert rest["examples"] == [{"grain": number, "error": f"ValueError: no {number}"} for number in (1, 2, 3)]


@pytest.mark.parametrize(
    ("error", "has_traceback"),
    [
        (GrainError("no tea"), False),
        (ExceptionGroup("steps", [GrainError("no tea", code="sold_out")]), False),
        (GrainError("no tea", type_name="KeyError"), True),
        (KeyError("no tea"), True),
    ],
)
async def test_deliberate_error_has_no_traceback(logs, error, has_traceback):
    summary = LogSummary(get_logger("dbgrains.test"))

    summary.failure("failed", {}, error)
    summary.close()

    assert "no tea" in logs[0]["error"]
    assert ("stack" in logs[0]) == has_traceback
