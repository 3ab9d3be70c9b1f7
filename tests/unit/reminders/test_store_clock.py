"""The time of the reminders' server between its answers."""

from dbgrains.reminders.schedule import SECOND_US
from dbgrains.reminders.store_clock import StoreClock

NOON_US = 1_800_000_000 * SECOND_US


async def test_an_answer_that_was_read_late_does_not_set_the_clock_back():
    clock = StoreClock()
    clock.begin_request()(NOON_US)
    note_late_answer = clock.begin_request()
    clock.begin_request()(NOON_US + 10 * SECOND_US)
    before_us = clock.now_us

    note_late_answer(NOON_US)

    assert clock.now_us >= before_us >= NOON_US + 10 * SECOND_US


async def test_it_follows_a_server_whose_clock_was_set_back():
    clock = StoreClock()
    clock.begin_request()(NOON_US)

    clock.begin_request()(NOON_US - 3600 * SECOND_US)

    assert clock.now_us < NOON_US - 3500 * SECOND_US
