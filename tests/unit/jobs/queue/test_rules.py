"""The state transitions of a reminder. Times are seconds after the due time, `DUE_S`."""

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from dbgrains.jobs.queue.rules import (
    ERROR_LENGTH_MAX,
    LATE_MAX,
    PAUSE_MAX_S,
    SKIPPED_AFTER_S,
    KeepAsFailed,
    Next,
    Over,
    Plan,
    Progress,
    after_failure,
    after_skip,
    after_success,
    due_after_step_back,
    is_skipped,
    is_unchanged,
)
from dbgrains.jobs.reminders.schedule import NEVER_US, SECOND_US

DUE_S = 1_000_000
HEADERS = {"traceparent": "00-1-2-01"}


def plan(**options: Any) -> Plan:
    return Plan("ring", every_us=60 * SECOND_US, **options)


def moment(seconds: float) -> int:
    return round((DUE_S + seconds) * SECOND_US)


@pytest.mark.parametrize(
    ("missed", "pauses", "late_s", "expected"),
    [
        ("skip", 0, SKIPPED_AFTER_S, False),
        ("skip", 0, SKIPPED_AFTER_S + 1, True),
        ("skip", 1, SKIPPED_AFTER_S + 1, False),  # first attempted on time; only the backoff made it late
        ("once", 0, 86_400, False),
        ("all", 0, 86_400, False),
    ],
)
def test_only_untried_due_time_is_skipped(missed: Any, pauses: int, late_s: float, expected: bool):
    assert is_skipped(plan(missed=missed), Progress(pauses=pauses), moment(0), moment(late_s)) is expected


def test_long_backoff_does_not_skip_retry():
    order = plan(missed="skip")

    step = after_failure(order, Progress(pauses=7), moment(0), moment(30), "away", has_run=True, random=0)

    assert isinstance(step, Next)
    assert step.at_us - step.due_us > SKIPPED_AFTER_S * SECOND_US
    assert not is_skipped(order, step.progress, step.due_us, step.at_us)


@pytest.mark.parametrize(
    ("order", "done", "late", "now_s", "expected"),
    [
        # the next due time is in the future
        (plan(), 0, 0, 1, (60, 1, 0)),
        (plan(missed="all"), 0, 0, 1, (60, 1, 0)),
        (plan(missed="skip"), 0, 0, 1, (60, 1, 0)),
        # the due times at 60, 120 and 180 s have already passed
        (plan(), 4, 0, 200, (240, 5, 0)),
        (plan(missed="skip"), 4, 0, 200, (240, 5, 0)),
        (plan(missed="all"), 4, 0, 200, (60, 5, 1)),
        (plan(missed="all"), 4, LATE_MAX - 1, 200, (60, 5, LATE_MAX)),
        (plan(missed="all"), 4, LATE_MAX, 200, (240, 5, 0)),
        # a due time of exactly now has passed
        (plan(), 0, 0, 60, (120, 1, 0)),
        (plan(missed="all"), 0, 0, 60, (60, 1, 1)),
        # the last due time, by count and by end time
        (plan(times=3), 1, 0, 1, (60, 2, 0)),
        (plan(times=3), 2, 0, 1, None),
        (plan(until_us=moment(60)), 0, 0, 1, (60, 1, 0)),
        (plan(until_us=moment(60) - 1), 0, 0, 1, None),
        (plan(until_us=moment(100)), 0, 0, 200, None),
        (plan(until_us=moment(100), missed="all"), 0, 0, 200, (60, 1, 1)),
        # a one-time reminder
        (Plan("ring"), 0, 0, 1, None),
        (Plan("ring", missed="all"), 0, 0, 200, None),
    ],
)
def test_transition_after_success(
    order: Plan, done: int, late: int, now_s: float, expected: tuple[int, int, int] | None
):
    """`expected` is the next due time, the number of due times handled, and the number of consecutive late calls."""
    progress = Progress(done=done, late=late, failures=3, pauses=4, error="away", headers=HEADERS)

    step = after_success(order, progress, moment(0), moment(now_s))

    if expected is None:
        assert step == Over()
    else:
        due_us = moment(expected[0])
        assert step == Next(due_us, due_us, Progress(done=expected[1], late=expected[2], headers=HEADERS))


@pytest.mark.parametrize(("times", "now_s", "following_s"), [(0, 200, 180), (1, 200, 180), (0, 241, 240)])
def test_skipped_due_time_is_not_counted(times: int, now_s: float, following_s: int):
    step = after_skip(plan(missed="skip", times=times), Progress(), moment(0), moment(now_s))

    assert step == Next(moment(following_s), moment(following_s), Progress())


@pytest.mark.parametrize(
    ("has_run", "failures", "pauses", "pause_s"),
    [
        (True, 0, 0, 1),
        (True, 1, 1, 2),
        (True, 1, 7, 128),
        (True, 1, 40, PAUSE_MAX_S),
        (True, 2, 2, None),  # the third and last attempt
        (False, 0, 0, 1),
        (False, 2, 2, 4),
        (False, 2, 5000, PAUSE_MAX_S),
    ],
)
def test_failure_backs_off_until_exhausted(has_run: bool, failures: int, pauses: int, pause_s: float | None):
    progress = Progress(done=5, late=2, failures=failures, pauses=pauses, headers=HEADERS)

    step = after_failure(plan(attempts=3, times=6), progress, moment(0), moment(9), "away", has_run=has_run, random=0)

    following = Progress(
        done=5, late=2, failures=failures + has_run, pauses=pauses + 1, error="away", failed=pause_s is None,
        headers=HEADERS,
    )  # fmt: skip
    assert step == (KeepAsFailed(following) if pause_s is None else Next(moment(0), moment(9 + pause_s), following))


def test_long_error_is_truncated():
    step = after_failure(plan(), Progress(), moment(0), moment(1), "x" * 9_999, has_run=True, random=0)

    assert isinstance(step, Next)
    assert step.progress.error == "x" * ERROR_LENGTH_MAX


@pytest.mark.parametrize(
    ("order", "done", "ahead_s", "expected_s"),
    [
        (plan(), 1, 30, 30),
        (plan(), 1, 60, 60),
        (plan(), 1, 61, 1),
        (plan(), 1, 3_600, 60),
        (plan(), 0, 3_600, 3_600),  # the application specified the first due time
        (Plan("ring"), 0, 3_600, 3_600),
        (Plan("ring", cron="* * * * *"), 1, 60, 60),
        (Plan("ring", cron="* * * * *"), 1, 86_400, 20),  # DUE_S is 40 s after a minute
        (Plan("ring", cron="* * * * *"), 0, 86_400, 20),
        (Plan("ring", cron="* * * * *", zone="Europe/Atlantis"), 1, 86_400, 86_400),
    ],
)
def test_clock_rollback_delays_at_most_one_period(order: Plan, done: int, ahead_s: int, expected_s: int):
    assert due_after_step_back(order, Progress(done=done), moment(ahead_s), moment(0)) == moment(expected_s)


ATLANTIS = Plan("ring", cron="0 8 * * *", zone="Europe/Atlantis")


def test_schedule_error_retries_without_call():
    """This happens on a member whose time zone database is older than that of the member that set the reminder."""
    first = after_success(ATLANTIS, Progress(done=4, headers=HEADERS), moment(0), moment(1))
    assert isinstance(first, Next)
    second = after_success(ATLANTIS, first.progress, first.due_us, first.at_us)
    assert isinstance(second, Next)

    for step, at_s in ((first, 2), (second, 4)):
        assert (step.due_us, step.at_us) == (moment(0), moment(at_s))
        assert (step.progress.done, step.progress.called, step.progress.headers) == (5, True, HEADERS)
        assert "unknown time zone" in step.progress.error
    known = replace(ATLANTIS, zone="Europe/Berlin")
    found = after_success(known, second.progress, second.due_us, second.at_us)
    assert isinstance(found, Next)
    assert found.progress == Progress(done=5, headers=HEADERS)


def test_skip_without_next_time_stays_uncounted():
    step = after_skip(ATLANTIS, Progress(done=4), moment(0), moment(200))

    assert isinstance(step, Next)
    found = after_success(replace(ATLANTIS, zone="UTC"), step.progress, step.due_us, step.at_us)
    assert isinstance(found, Next)
    assert found.progress.done == 4


def test_surrogate_in_error_is_storable():
    step = after_failure(plan(), Progress(), moment(0), moment(1), "caf\u00e9 \ud83d", has_run=True, random=0)

    assert isinstance(step, Next)
    assert step.progress.error == "caf\u00e9 \\ud83d"
    assert msgspec.json.decode(step.progress.as_text(), type=Progress) == step.progress


@pytest.mark.parametrize(
    ("progress", "first_s", "is_starting", "expected"),
    [
        (Progress(), None, False, True),
        (Progress(), 60, False, True),
        (Progress(), -86_400, False, True),
        (Progress(), 61, False, False),  # moved to another time
        (Progress(failed=True), None, True, False),
        (Progress(over=True), None, False, False),
        (Progress(over=True), None, True, True),
        (Progress(over=True), 61, True, True),
    ],
)
def test_identical_set_keeps_progress(progress: Progress, first_s: int | None, is_starting: bool, expected: bool):
    first_us = None if first_s is None else moment(first_s)

    assert is_unchanged(plan(), progress, moment(0), first_us, is_starting=is_starting) is expected


def test_finished_startup_reminder_is_retained():
    step = after_success(plan(times=3), Progress(done=2, stays=True), moment(0), moment(1))

    assert step == Next(moment(0), NEVER_US, Progress(done=3, stays=True, over=True))
    assert due_after_step_back(plan(times=3), step.progress, NEVER_US, moment(0)) == NEVER_US
