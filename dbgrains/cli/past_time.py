"""Parses an option that names a time in the past: an age such as `90 min`, or a date or a time of day."""

import re
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta
from typing import Final

import typer

_UNIT_NAMES: Final = {
    timedelta(seconds=1): "s sec secs second seconds",
    timedelta(minutes=1): "m min mins minute minutes",
    timedelta(hours=1): "h hr hrs hour hours",
    timedelta(days=1): "d day days",
    timedelta(weeks=1): "w week weeks",
}
_UNITS: Final = {name: unit for unit, names in _UNIT_NAMES.items() for name in names.split()}

_AGE_PART: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?) *([a-zA-Z]+),? *")
_TIME_OF_DAY: Final = re.compile(r"[0-9]{1,2}:[0-9]{2}.*")
_DAYS_AGO: Final = {"today": 0, "yesterday": 1}


def parse_past_time(option: str, text: str, now: datetime) -> datetime:
    """`now` is in UTC, as is a time without an offset."""
    found = None
    with suppress(ValueError, OverflowError):
        age = _age_in(text.strip())
        found = _time_in(text.strip(), now) if age is None else now - age
    if found is None:
        raise typer.BadParameter(
            f"{option} is {text!r:.80}; expected an age such as 90s, 15m, 1h30m or '2 days', or a time such as "
            "14:30, yesterday, 2026-12-24 or 2026-12-24T18:00+01:00"
        )
    if found > now:
        raise typer.BadParameter(
            f"{option} is {text!r:.80}, which is in the future: it is {now:%Y-%m-%d %H:%M} UTC. For a local time, add "
            "its offset, as in 14:30+01:00"
        )
    return found


def _age_in(text: str) -> timedelta | None:
    text = text.removesuffix(" ago")
    parts = _AGE_PART.findall(text)
    # A capital M often means months, so reading it as minutes could select far too many runs.
    if not parts or _AGE_PART.sub("", text) or any(unit == "M" or unit.lower() not in _UNITS for _, unit in parts):
        return None
    return sum((float(number) * _UNITS[unit.lower()] for number, unit in parts), timedelta())


def _time_in(text: str, now: datetime) -> datetime:
    """Raises ValueError."""
    text = text.upper().removesuffix("UTC").strip()
    day, _, clock = text.partition(" ")
    if day.lower() in _DAYS_AGO:
        return _at_time_of_day(clock or "0:00", now - timedelta(days=_DAYS_AGO[day.lower()]))
    if _TIME_OF_DAY.fullmatch(text):
        return _at_time_of_day(text, now)
    found = datetime.fromisoformat(text)
    return found.replace(tzinfo=found.tzinfo or UTC).astimezone(UTC)


def _at_time_of_day(text: str, day: datetime) -> datetime:
    clock = time.fromisoformat(f"0{text}" if text[1:2] == ":" else text)
    zone = clock.tzinfo or UTC
    return datetime.combine(day.astimezone(zone), clock, zone).astimezone(UTC)
