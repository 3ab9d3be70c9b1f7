"""Validates the time arguments of reminders and the outbox, and converts them to microseconds.

Each function raises a ConfigError that starts with `what` and names the argument.
"""

import math
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from dbgrains.config.durations import timedelta_or_none
from dbgrains.errors import ConfigError
from dbgrains.jobs.reminders.schedule import LATEST, SECOND_US, first_instant, to_us, zone_of

PERIOD_MIN: Final = timedelta(seconds=1)
"""The shortest interval. For more frequent work, use `self.timers`, which needs no database."""

TIMESTAMP_MIN: Final = 1_000_000_000
"""The smallest number that counts as a Unix timestamp: the year 2001, or a delay of 31 years."""


def checked_period(every: object, what: str) -> int:
    if as_timedelta(every, what, "every") < PERIOD_MIN:
        raise ConfigError(
            f"{what}: every is {every}; expected at least {PERIOD_MIN}. For shorter intervals, use self.context.timers"
        )
    return checked_delay(every, what, "every")


def checked_delay(after: Any, what: str, name: str = "after") -> int:
    """Like `checked_timeout_us`, but rejects a number such as `time.time() + 60`, which would wait for decades."""
    if isinstance(after, int | float) and TIMESTAMP_MIN <= after < math.inf:
        raise ConfigError(
            f"{what}: {name} is {after!r:.80}, which looks like a Unix timestamp; expected seconds from now, or a "
            "timedelta. For a point in time, pass a datetime to `call_at`, or as a reminder's `at`"
        )
    return checked_timeout_us(after, what, name)


def as_timedelta(timeout: object, what: str, name: str = "timeout") -> timedelta:
    if (duration := timedelta_or_none(timeout)) is not None:
        return duration
    raise ConfigError(f"{what}: {name} is {timeout!r:.80}; expected a timedelta, or a finite number of seconds")


def checked_timeout_us(timeout: float | timedelta, what: str, name: str = "timeout") -> int:
    duration = as_timedelta(timeout, what, name)
    if duration < timedelta(0) or duration > LATEST - datetime.now(UTC):
        raise ConfigError(f"{what}: {name} is {timeout}; expected a time from now until {LATEST.year}")
    return round(duration.total_seconds() * SECOND_US)


def checked_timestamp(name: str, moment: object, zone: str | None, what: str) -> int:
    """Microseconds since 1970. A naive datetime is interpreted in `zone`."""
    if not isinstance(moment, datetime):
        raise ConfigError(f"{what}: {name} is {moment!r:.80}; expected a datetime with a time zone")
    if moment.tzinfo is None:
        if zone is None:
            raise ConfigError(
                f"{what}: {name} is {moment}, which has no time zone; add one, or pass zone= to a reminder"
            )
        try:
            moment = first_instant(zone_of(zone), moment)
        except ConfigError as error:
            raise ConfigError(f"{what}: {error}") from error
        except OverflowError as error:
            raise ConfigError(f"{what}: {name} is {moment}: {error}") from error
    if moment > LATEST:
        raise ConfigError(f"{what}: {name} is {moment}; expected a time before {LATEST.year}")
    return max(0, to_us(moment))
