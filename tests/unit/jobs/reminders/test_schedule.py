"""Due times, compared with a plain search through every minute in UTC."""

import zoneinfo
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone
from functools import cache
from zoneinfo import ZoneInfo

import pytest

from dbgrains.errors import ConfigError
from dbgrains.jobs.reminders.schedule import SECOND_US, Cron, Every, from_us, name_of_zone, to_us, zone_of
from tests.support.parameters import thorough_after_first

MINUTE = timedelta(minutes=1)

Matches = Callable[[datetime], bool]
"""Tells whether a reading of the wall clock belongs to a schedule. Written by hand, so that no parser is trusted."""


def at(hour: int, minute: int = 0) -> Matches:
    return lambda shown: (shown.hour, shown.minute) == (hour, minute)


@cache
def minutes(zone: str, begin: datetime, end: datetime) -> list[tuple[datetime, datetime, list[datetime]]]:
    """Each UTC minute, its local time in `zone`, and the local times newly reached (several after a gap)."""
    found = []
    moment = begin
    latest = begin.astimezone(ZoneInfo(zone)).replace(tzinfo=None) - MINUTE
    while moment < end:
        shown = moment.astimezone(ZoneInfo(zone)).replace(tzinfo=None)
        new = []
        while latest < shown:
            latest += MINUTE
            new.append(latest)
        found.append((moment, shown, new))
        moment += MINUTE
    return found


def moments_by_clock(zone: str, matches: Matches, begin: datetime, end: datetime) -> list[datetime]:
    """All minutes at which the clock shows a matching time."""
    return [moment for moment, shown, _ in minutes(zone, begin, end) if matches(shown)]


def moments_by_time_of_day(zone: str, matches: Matches, begin: datetime, end: datetime) -> list[datetime]:
    """The minutes at which a matching local time first occurs, or has just been skipped by a clock change."""
    return [moment for moment, _, new in minutes(zone, begin, end) if any(map(matches, new))]


def due_times(cron: str, zone: str, begin: datetime, end: datetime) -> list[datetime]:
    schedule = Cron(cron, zone)
    due = to_us(begin - MINUTE)
    found: list[datetime] = []
    while (after := schedule.next(due, due)) is not None and after < to_us(end):
        assert after > due
        found.append(from_us(after))
        due = after
    return found


CHANGES = {
    "Europe/Berlin": ("2026-03-29", "2026-10-25"),
    "America/New_York": ("2026-03-08", "2026-11-01"),
    "Australia/Lord_Howe": ("2026-04-05", "2026-10-04"),  # by 30 minutes
    "Antarctica/Troll": ("2026-03-29", "2026-10-25"),  # by two hours
    "Pacific/Chatham": ("2026-04-05", "2026-09-27"),  # at a quarter to three
    "America/Santiago": ("2026-04-05", "2026-09-06"),  # at midnight
    "Africa/Casablanca": ("2026-02-15", "2026-03-22"),  # for a month
    "Asia/Kathmandu": ("2026-04-05", "2026-10-04"),  # never, and 45 minutes off
    "Africa/Cairo": ("2026-04-24", "2026-10-30"),  # forward at midnight, and back to 23:00
    "America/Nuuk": ("2026-03-29", "2026-10-25"),  # on the evening before
    "Europe/Dublin": ("2050-03-27", "2050-10-30"),  # by the rule for the years that no table lists
    "Pacific/Apia": ("2011-12-30", "2011-09-24"),  # skips a whole day
    "UTC": ("2026-03-29", "2026-10-25"),
}
DAYS = [(zone, datetime.fromisoformat(f"{day}T00:00+00:00")) for zone, days in CHANGES.items() for day in days]


@pytest.mark.slow
@pytest.mark.parametrize(("zone", "day"), thorough_after_first(DAYS, 6), ids=lambda value: str(value)[:20])
def test_hourly_follows_dst(zone: str, day: datetime):
    begin, end = day - timedelta(days=1), day + timedelta(days=2)
    schedules: dict[str, Matches] = {
        "0 * * * *": lambda shown: shown.minute == 0,
        "*/20 * * * *": lambda shown: shown.minute % 20 == 0,
        "7 0-23 * * *": lambda shown: shown.minute == 7,
        "* * * * *": lambda shown: True,
        "15 * * * SUN": lambda shown: shown.minute == 15 and shown.isoweekday() == 7,
    }

    for cron, matches in schedules.items():
        assert due_times(cron, zone, begin, end) == moments_by_clock(zone, matches, begin, end), cron


@pytest.mark.slow
@pytest.mark.parametrize(("zone", "day"), DAYS, ids=lambda value: str(value)[:20])
def test_daily_fires_once_across_dst(zone: str, day: datetime):
    begin, end = day - timedelta(days=1), day + timedelta(days=2)
    schedules: dict[str, Matches] = {
        **{f"{minute} {hour} * * *": at(hour, minute) for hour in range(4) for minute in (0, 30, 50)},
        "0 8 * * *": at(8),
        "59 23 * * *": at(23, 59),
        "0,30 1-3 * * *": lambda shown: shown.minute in (0, 30) and 1 <= shown.hour <= 3,
        "0 */2 * * *": lambda shown: shown.minute == 0 and shown.hour % 2 == 0,
        "30 2 * * SUN": lambda shown: at(2, 30)(shown) and shown.isoweekday() == 7,
    }

    for cron, matches in schedules.items():
        assert due_times(cron, zone, begin, end) == moments_by_time_of_day(zone, matches, begin, end), cron


@pytest.mark.slow
@pytest.mark.parametrize(("zone", "day"), DAYS, ids=lambda value: str(value)[:20])
def test_next_due_time_is_stable(zone: str, day: datetime):
    begin, end = day - timedelta(hours=12), day + timedelta(hours=30)
    for cron in ("0 * * * *", "30 2 * * *", "0 0 * * *"):
        expected = due_times(cron, zone, begin, end)
        schedule = Cron(cron, zone)
        for minute in range(0, 60 * 30, 7):
            moment = begin + minute * MINUTE + timedelta(seconds=11, microseconds=5)

            following = schedule.next(0, to_us(moment))

            assert following == next((to_us(due) for due in expected if due > moment), following), (cron, moment)


def test_either_day_field_matches():
    begin, end = datetime(2026, 7, 1, tzinfo=UTC), datetime(2026, 9, 1, tzinfo=UTC)
    schedules: dict[str, Callable[[datetime], bool]] = {
        "0 8 */2 * MON": lambda day: day.day % 2 == 1 or day.isoweekday() == 1,
        "0 8 31,*/10 * 3": lambda day: day.day in (1, 11, 21, 31) or day.isoweekday() == 3,
        "0 8 1 * */3": lambda day: day.day == 1 or day.isoweekday() % 7 in (0, 3, 6),
        "0 8 */1 * MON": lambda day: day.isoweekday() == 1,  # `*/1` is the same as `*`
        "0 8 */10 * *": lambda day: day.day in (1, 11, 21, 31),
    }

    for cron, is_due in schedules.items():
        days = [begin + timedelta(days=number, hours=8) for number in range(62)]
        assert due_times(cron, "UTC", begin, end) == list(filter(is_due, days)), cron


def test_rare_dates_are_found():
    leap_day = Cron("0 12 29 2 *", "Europe/Berlin")
    assert from_us(leap_day.next(0, to_us(datetime(2096, 2, 29, 12, tzinfo=UTC))) or 0) == datetime(
        2104, 2, 29, 11, tzinfo=UTC
    )
    each_hour_of_it = Cron("0 * 29 2 *", "Europe/Berlin")
    assert from_us(each_hour_of_it.next(0, to_us(datetime(2096, 3, 1, tzinfo=UTC))) or 0) == datetime(
        2104, 2, 28, 23, tzinfo=UTC
    )
    last_of_month = Cron("0 0 L * *")
    assert from_us(last_of_month.next(0, to_us(datetime(2028, 2, 1, tzinfo=UTC))) or 0) == datetime(
        2028, 2, 29, tzinfo=UTC
    )


def test_no_leap_day_in_2100():
    begin, end = datetime(2100, 2, 27, tzinfo=UTC), datetime(2100, 3, 3, tzinfo=UTC)
    schedules: dict[str, Matches] = {
        "0 12 29 2 *": lambda shown: at(12)(shown) and (shown.month, shown.day) == (2, 29),
        "0 12 L * *": lambda shown: at(12)(shown) and (shown + timedelta(days=1)).day == 1,
    }

    expected: list[datetime] = []
    for cron, matches in schedules.items():
        expected = moments_by_time_of_day("Europe/Berlin", matches, begin, end)
        assert due_times(cron, "Europe/Berlin", begin, end) == expected, cron
    assert expected == [datetime(2100, 2, 28, 11, tzinfo=UTC)]


def test_interval_is_anchored_at_due_time():
    hourly = Every(3600)

    assert hourly.next(100, 0) == 3700
    assert hourly.next(100, 100) == 3700
    assert hourly.next(100, 3699) == 3700
    assert hourly.next(100, 3700) == 7300
    assert hourly.next(100, 100 + 3600 * 10**9 + 1) == 100 + 3600 * (10**9 + 1)


@pytest.mark.parametrize(
    ("cron", "zone", "named"),
    [
        ("0 8 * *", "UTC", "five fields"),
        ("0 0 8 * * *", "UTC", "five fields"),
        ("60 8 * * *", "UTC", "bad minute"),
        ("0 8 31 2 *", "UTC", "bad day-of-month"),
        ("every day", "UTC", "five fields"),
        ("0," * 600 + "0 8 * * *", "UTC", "1,209 characters; expected at most 1,000"),
        ("0 8 * * *", "Europe/Berln", "did you mean 'Europe/Berlin'"),
        ("0 8 * * *", "", "unknown time zone"),
        ("0 8 * * *", "../etc/passwd", "unknown time zone"),
        pytest.param("0 8 * * *", "Europe/" * 5000 + "Berlin", "too long", id="long zone"),
    ],
)
def test_invalid_cron_or_zone_is_named(cron: str, zone: str, named: str):
    with pytest.raises(ConfigError, match=named):
        Cron(cron, zone)


def test_zone_may_be_object():
    assert name_of_zone(ZoneInfo("Europe/Berlin")) == "Europe/Berlin"
    assert name_of_zone(UTC) == "UTC"
    with pytest.raises(ConfigError, match=r"expected one such as ZoneInfo"):
        name_of_zone(timezone(timedelta(hours=2)))


def test_utc_works_without_tzdata(monkeypatch: pytest.MonkeyPatch):
    def none(name: str) -> None:
        raise zoneinfo.ZoneInfoNotFoundError(name)

    monkeypatch.setattr(zoneinfo, "ZoneInfo", none)

    assert Cron("0 8 * * *").next(0, 0) == 8 * 3600 * SECOND_US


def test_system_without_zones_needs_tzdata(monkeypatch):
    monkeypatch.setattr("dbgrains.jobs.reminders.schedule._zones", list)

    with pytest.raises(ConfigError, match="pip install tzdata"):
        zone_of("Europe/Atlantis")
