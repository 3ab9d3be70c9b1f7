"""Logging of rejected peers."""

import structlog

from dbgrains.logs.logger import get_logger
from dbgrains.remote.authorization import REJECTIONS_LOGGED_MAX, RejectionLog


async def test_rejection_logs_are_throttled():
    refusals = RejectionLog(get_logger("test"))

    with structlog.testing.capture_logs() as logs:
        for number in range(1_000):
            refusals.add("peer not accepted", f"peer {number}", "why")

    assert REJECTIONS_LOGGED_MAX <= len(logs) <= 2 * REJECTIONS_LOGGED_MAX  # a new second may have started
    assert logs[0] == {"event": "peer not accepted", "log_level": "warning", "peer": "peer 0", "reason": "why"}
