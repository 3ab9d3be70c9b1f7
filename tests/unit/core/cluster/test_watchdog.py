"""The watchdog logs a blocked event loop while it is blocked, and reports it once when the loop runs again."""

import asyncio
import gc
import math
import threading
import time
import weakref

import pytest
import structlog
from django.utils.functional import SimpleLazyObject

from dbgrains.core.cluster.watchdog import LoopStalled, Watchdog
from tests.support.waiting import until

STALLED_AFTER_S = 0.2


@pytest.mark.gate
async def test_block_is_logged_live_and_reported_once():
    """The blocking turn itself waits for the log line, so the line cannot come afterwards."""
    logged = threading.Event()
    reports: list[LoopStalled] = []
    lines: list[dict[str, object]] = []

    def keep(_: object, __: str, line: dict[str, object]) -> dict[str, object]:
        if line["event"] == "event loop stalled":
            lines.append(line)
            logged.set()
        raise structlog.DropEvent

    def block_the_loop() -> float:
        began = time.monotonic()
        watchdog.start()
        assert logged.wait(30.0)
        return time.monotonic() - began

    before = structlog.get_config()
    structlog.configure(processors=[keep])
    watchdog = Watchdog(STALLED_AFTER_S, reports.append, cluster="shop", member="a.1")
    try:
        blocked_s = block_the_loop()
        assert reports == [], "the loop has not run since"
        await until(lambda: reports)
    finally:
        watchdog.stop()
        structlog.configure(**before)

    (first,) = [report for report in reports if "block_the_loop" in report.stack]
    assert (lines[0]["cluster"], lines[0]["member"]) == ("shop", "a.1")
    assert "block_the_loop" in str(lines[0]["stack"])
    assert first.for_s >= STALLED_AFTER_S
    assert first.for_s <= blocked_s + 30.0
    assert (first.kind, first.identity) == ("", ""), "no grain's turn is on the stack"


@pytest.mark.gate
async def test_thread_survives_unreadable_stack(monkeypatch, caplog):
    def fail(frame):
        raise RecursionError

    def block_until_logged(text):
        deadline = time.monotonic() + 30
        while text not in caplog.text:
            assert time.monotonic() < deadline

    reports = []
    watchdog = Watchdog(STALLED_AFTER_S, reports.append)
    try:
        with monkeypatch.context() as patch:
            patch.setattr("dbgrains.core.cluster.watchdog._turn_of", fail)
            watchdog.start()
            block_until_logged("unavailable: RecursionError")
            await until(lambda: reports)
        block_until_logged("in block_until_logged")
    finally:
        watchdog.stop()


@pytest.mark.gate
async def test_lazy_objects_on_stack_are_not_evaluated(caplog):
    evaluated = []

    def block_the_loop(user):
        deadline = time.monotonic() + 30
        while "event loop stalled" not in caplog.text:
            assert time.monotonic() < deadline

    watchdog = Watchdog(STALLED_AFTER_S, lambda _: None)
    watchdog.start()
    try:
        block_the_loop(SimpleLazyObject(lambda: evaluated.append("user")))
    finally:
        watchdog.stop()

    assert evaluated == []


@pytest.mark.slow
async def test_each_long_block_is_reported_without_leak():
    reports: list[LoopStalled] = []
    kept: list[weakref.ref[threading.Event]] = []

    def block_the_loop() -> None:
        of_the_turn = threading.Event()
        kept.append(weakref.ref(of_the_turn))
        time.sleep(1.1 * STALLED_AFTER_S)

    watchdog = Watchdog(STALLED_AFTER_S, reports.append)
    watchdog.start()
    try:
        for turn in range(8):
            before = len(reports)
            await asyncio.sleep(0.1 + 0.013 * turn)  # block at a different point of the watchdog's interval
            block_the_loop()
            await until(lambda before=before: len(reports) > before, timeout=2.0)
        gc.collect()
        assert [ref() for ref in kept] == [None] * 8
    finally:
        watchdog.stop()

    assert all(report.for_s > STALLED_AFTER_S for report in reports)


async def test_stopped_watchdog_is_inactive():
    watchdog = Watchdog(STALLED_AFTER_S, lambda report: None)
    before = watching()
    watchdog.start()
    (thread,) = watching() - before

    watchdog.stop()

    await until(lambda: not thread.is_alive())


def watching() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name == "dbgrains watchdog"}


async def test_no_limit_means_no_reports():
    watchdog = Watchdog(math.inf, pytest.fail)
    watchdog.start()
    try:
        thread = next(thread for thread in threading.enumerate() if thread.name == "dbgrains watchdog")
        thread.join(0.05)
        assert thread.is_alive()
    finally:
        watchdog.stop()
