"""The ages and times that --since and --older-than take."""

from datetime import UTC, datetime

import pytest
import typer

from dbgrains.cli.past_time import parse_past_time

NOW = datetime(2026, 12, 24, 18, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("0s", "2026-12-24 18:00"),
        ("90m", "2026-12-24 16:30"),
        ("1h30m", "2026-12-24 16:30"),
        ("1.5H", "2026-12-24 16:30"),
        ("1 hour, 30 min", "2026-12-24 16:30"),
        ("2 days ago", "2026-12-22 18:00"),
        ("1w", "2026-12-17 18:00"),
        ("9:05", "2026-12-24 09:05"),
        ("18:30+01:00", "2026-12-24 17:30"),
        ("1:00+09:00", "2026-12-24 16:00"),
        ("today", "2026-12-24 00:00"),
        ("Yesterday 22:00", "2026-12-23 22:00"),
        ("2026-12-01", "2026-12-01 00:00"),
        ("2026-12-01 08:15:00 UTC", "2026-12-01 08:15"),
        ("2026-12-01T08:15-05:00", "2026-12-01 13:15"),
    ],
)
def test_age_or_time_is_parsed(text, expected):
    assert parse_past_time("--since", text, NOW) == datetime.fromisoformat(f"{expected}Z")


@pytest.mark.parametrize("text", ["", "30", "-1h", "1h30", "3M", "1 month", "25:00", "12/24/2026", "99999999999d"])
def test_unclear_text_is_rejected(text):
    with pytest.raises(typer.BadParameter, match="expected an age"):
        parse_past_time("--since", text, NOW)


def test_future_time_is_rejected():
    with pytest.raises(typer.BadParameter, match="in the future: it is 2026-12-24 18:00 UTC"):
        parse_past_time("--since", "18:30", NOW)
