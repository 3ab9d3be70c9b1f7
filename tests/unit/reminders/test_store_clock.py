"""Estimating the clock of the reminder store between its responses."""

from dbgrains.reminders import store_clock
from dbgrains.reminders.schedule import SECOND_US
from dbgrains.reminders.store_clock import StoreClock

NOON_US = 1_800_000_000 * SECOND_US


async def test_late_reply_does_not_rewind():
    clock = StoreClock()
    clock.begin_request()(NOON_US)
    note_late_answer = clock.begin_request()
    clock.begin_request()(NOON_US + 10 * SECOND_US)
    before_us = clock.now_us

    note_late_answer(NOON_US)

    assert clock.now_us >= before_us >= NOON_US + 10 * SECOND_US


def test_stays_in_bounds_with_coarse_loop_clock(monkeypatch):
    passed_us = 990
    monkeypatch.setattr(store_clock, "loop_us", lambda: passed_us // 1000 * 1000)
    clock = StoreClock()
    clock.begin_request()(NOON_US + 990)

    for passed_us in range(990, 4000, 10):
        assert NOON_US + 990 <= clock.now_us <= NOON_US + passed_us


async def test_follows_server_clock_rollback():
    clock = StoreClock()
    clock.begin_request()(NOON_US)

    clock.begin_request()(NOON_US - 3600 * SECOND_US)

    assert clock.now_us < NOON_US - 3500 * SECOND_US
