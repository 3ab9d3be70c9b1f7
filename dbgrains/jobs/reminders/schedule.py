"""Computes the due times of recurring reminders. It has no I/O and reads no clock.

Timestamps are whole microseconds since 1970, as in the database. `Every` measures elapsed time. `Cron` follows the
local time of a zone, whose offset can change, as for daylight saving time:

    the expression matches every hour   it follows the clock: a repeated hour fires twice, and a skipped hour never
    it names specific hours             each time of day fires once a day: at its first occurrence if it is repeated,
                                        and at the end of the gap if it is skipped

cronsim yields the local times that match an expression. This module converts them to timestamps, because cronsim steps
through offset changes in whole hours, and some zones change by 30 minutes.
"""

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Final, Protocol
lazy from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from dbgrains.errors import ConfigError
from dbgrains.util.spelling import did_you_mean

SECOND_US: Final = 1_000_000

LATEST: Final = datetime(2200, 1, 1, tzinfo=UTC)
"""The latest possible due time. Redis represents microsecond timestamps exactly until 2255."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND: Final = timedelta(seconds=1)
_DAY: Final = timedelta(days=1)
_FIELDS: Final = 5

_STEPS: Final = re.compile(r"\*(?=/(?!0*1(?:,|$)))")
"""The star of `*/2`. That of `*/1` means any day, as a star alone does."""

_EXPRESSION_MAX: Final = 1000
"""Length limit of a cron expression. Listing every minute, hour, day and month takes under 400 characters."""

_ZONE_NAME_MAX: Final = 100
"""`ZoneInfo` imports a package for each part of an unknown name, which can take minutes on Python 3.15."""


def to_us(moment: datetime) -> int:
    """Microseconds since 1970 of an aware datetime."""
    return (moment - _EPOCH) // timedelta(microseconds=1)


def from_us(moment_us: int) -> datetime:
    return _EPOCH + timedelta(microseconds=moment_us)


NEVER_US: Final = to_us(LATEST)
"""The scheduled time of a finished reminder that is retained."""


class Schedule(Protocol):
    """A sequence of due times."""

    def next(self, due_us: int, after_us: int) -> int | None:
        """The first due time after both arguments, or None. `due_us` is an earlier due time."""


class Every:
    """Due times at a fixed interval."""

    def __init__(self, period_us: int) -> None:
        self._period_us = period_us

    def next(self, due_us: int, after_us: int) -> int | None:
        periods = max(0, after_us - due_us) // self._period_us + 1
        return due_us + periods * self._period_us


class Cron:
    """Due times from a five-field cron expression, in the time zone `zone`. ConfigError if either is invalid."""

    def __init__(self, expression: str, zone: str = "UTC") -> None:
        self._expression = _with_either_day(expression)
        self._zone = zone_of(zone)
        if len(expression.split()) != _FIELDS:
            raise ConfigError(
                f"cron: got {expression!r:.80}; expected five fields: minute, hour, day of the month, month, day of "
                "the week, such as '0 8 * * MON'"
            )
        if len(expression) > _EXPRESSION_MAX:
            raise ConfigError(f"cron: got {len(expression):,} characters; expected at most {_EXPRESSION_MAX:,}")
        from cronsim import CronSim, CronSimError  # imported lazily: most applications use no cron

        try:
            parsed = CronSim(self._expression, datetime(2000, 1, 1))
        except CronSimError as error:
            raise ConfigError(
                f"cron: got {expression!r:.80}: {str(error).lower()}; expected e.g. '0 8 * * MON'"
            ) from error
        self._read = CronSim
        self._follows_clock = len(parsed.hours) == 24

    def next(self, due_us: int, after_us: int) -> int | None:
        after = from_us(max(due_us, after_us))
        found = self._next_on_clock(after) if self._follows_clock else self._next_time_of_day(after)
        return None if found is None else to_us(found)

    def _next_on_clock(self, after: datetime) -> datetime | None:
        """The first instant after `after` whose local time matches."""
        start, offset = after, _offset(self._zone, after)
        local_start = start + offset
        while True:
            local_time = next(self._local_times(local_start), None)
            if local_time is None:
                return None
            # Correct unless the offset changes before then.
            found = local_time.replace(tzinfo=UTC) - offset
            change = _next_change(self._zone, start, found)
            if change is None:
                return found
            start, offset = change, _offset(self._zone, change)
            local_start = start + offset - _SECOND  # the instant of the change may match

    def _next_time_of_day(self, after: datetime) -> datetime | None:
        """The first instant after `after` that is the first occurrence of a matching time of day."""
        for local_time in self._local_times(after + _offset(self._zone, after)):
            found = first_instant(self._zone, local_time)
            if found > after:
                return found
        return None

    def _local_times(self, after: datetime) -> Iterator[datetime]:
        """Yield the matching local times after the local time `after`."""
        return self._read(self._expression, after.replace(tzinfo=None))


def _with_either_day(expression: str) -> str:
    """Rewrite `*/n` in the two day fields as a range. Otherwise cronsim, like Debian's cron, requires both to match."""
    fields = expression.split()
    if len(fields) == _FIELDS:
        fields[2], fields[4] = _STEPS.sub("1-31", fields[2]), _STEPS.sub("0-6", fields[4])
    return " ".join(fields)


def zone_of(name: str) -> tzinfo:
    """The time zone with this name. Raises ConfigError if it is unknown."""
    if name == "UTC":  # also on a system without time zones
        return UTC
    if len(str(name)) > _ZONE_NAME_MAX:
        raise ConfigError(f"zone: got {name!r:.80}, which is too long; expected a name such as 'Europe/Berlin'")
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError, TypeError) as error:
        hint = did_you_mean(name, _zones(), otherwise="expected a name such as 'Europe/Berlin'")
        if not _zones():
            hint = "this system has no time zones: pip install tzdata"
        raise ConfigError(f"zone: got {name!r:.80}, which is an unknown time zone; {hint}") from error


def name_of_zone(zone: tzinfo) -> str:
    """The name of a `ZoneInfo` or pytz zone. Raises ConfigError if it has none that other members could look up."""
    name = "UTC" if zone is UTC else getattr(zone, "key", None) or getattr(zone, "zone", None)
    if not isinstance(name, str):
        raise ConfigError(f"zone: got {zone!r:.80}, which has no name; expected one such as ZoneInfo('Europe/Berlin')")
    return name


@lru_cache(maxsize=1)
def _zones() -> frozenset[str]:
    return frozenset(available_timezones())


def first_instant(zone: tzinfo, local_time: datetime) -> datetime:
    """The instant at which the zone's clock first shows `local_time`, or skips it."""
    local = local_time.replace(tzinfo=zone)
    moment = local.astimezone(UTC)
    if moment.astimezone(zone).replace(tzinfo=None) == local_time:
        return moment
    # In a gap, `fold=1` gives an instant before the change, and `fold=0` one after it.
    change = _next_change(zone, local.replace(fold=1).astimezone(UTC), moment)
    assert change is not None
    return change


def _next_change(zone: tzinfo, start: datetime, end: datetime) -> datetime | None:
    """The first instant in (`start`, `end`] at which the zone's offset differs from that at `start`."""
    offset = _offset(zone, start)
    before = start
    while before < end:
        after = min(before + _DAY, end)
        if _offset(zone, after) != offset:
            break
        before = after
    else:
        return None
    # `after` has another offset than `before`, and the change is at a whole second.
    first, last = to_us(before) // SECOND_US, -(-to_us(after) // SECOND_US)
    while last - first > 1:
        middle = (first + last) // 2
        if _offset(zone, from_us(middle * SECOND_US)) == offset:
            first = middle
        else:
            last = middle
    return from_us(last * SECOND_US)


def _offset(zone: tzinfo, moment: datetime) -> timedelta:
    offset = moment.astimezone(zone).utcoffset()
    assert offset is not None
    return offset
