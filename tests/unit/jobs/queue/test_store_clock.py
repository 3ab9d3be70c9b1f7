"""Estimating the clock of the reminder store between its responses."""

from dbgrains.jobs.queue import store_clock
from dbgrains.jobs.queue.store_clock import StoreClock
from dbgrains.jobs.reminders.schedule import SECOND_US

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


def test_start_of_delay_is_never_behind_the_server(monkeypatch):
    passed_us = 0
    monkeypatch.setattr(store_clock, "loop_us", lambda: passed_us // 1000 * 1000)
    clock = StoreClock()
    starts = []

    # The server reads its clock at once, or only just before it responds.
    for request_us, response_us in ((0, 300_000), (200, 200), (300_000, 0), (0, 300_000)):
        respond = clock.begin_request()
        server_us = NOON_US + passed_us + request_us
        passed_us += request_us + response_us
        respond(server_us)
        starts.append(clock.latest_us() - NOON_US - passed_us)

    assert all(0 <= ahead_us < 3000 for ahead_us in starts)


def test_start_of_delay_needs_a_recent_response_of_its_shard(monkeypatch):
    passed_us = 0
    monkeypatch.setattr(store_clock, "loop_us", lambda: passed_us)
    clock = StoreClock()
    clock.begin_request(0)(NOON_US + 60 * SECOND_US)
    clock.begin_request(1)(NOON_US)

    assert [clock.latest_us(shard) for shard in range(3)] == [NOON_US + 60 * SECOND_US + 1000, NOON_US + 1000, None]
    passed_us = 60 * SECOND_US
    assert clock.latest_us(0) is None
