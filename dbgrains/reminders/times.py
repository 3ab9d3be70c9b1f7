"""Validates the time arguments of reminders and the outbox, and converts them to microseconds.

Each function raises a ConfigError that starts with `what` and names the argument.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from dbgrains.errors import ConfigError
from dbgrains.reminders.schedule import LATEST, SECOND_US, first_instant, to_us, zone_of

PERIOD_MIN: Final = timedelta(seconds=1)
"""The shortest interval. For more frequent work, use `context.timers`, which needs no database."""


def checked_period(every: Any, what: str) -> int:
    if not isinstance(every, timedelta):
        raise ConfigError(f"{what}: every is {every!r:.80}; expected a timedelta, such as timedelta(days=30)")
    if every < PERIOD_MIN:
        raise ConfigError(
            f"{what}: every is {every}; expected at least {PERIOD_MIN}. For shorter intervals, use self.context.timers"
        )
    return checked_delay(every, what, "every")


def checked_delay(after: Any, what: str, name: str = "after") -> int:
    if not isinstance(after, timedelta):
        raise ConfigError(f"{what}: {name} is {after!r:.80}; expected a timedelta, such as timedelta(minutes=15)")
    if after < timedelta(0) or after > LATEST - datetime.now(UTC):
        raise ConfigError(f"{what}: {name} is {after}; expected a time from now until {LATEST.year}")
    return round(after.total_seconds() * SECOND_US)


def as_timedelta(timeout: object, what: str, name: str = "timeout") -> timedelta:
    """A `timeout=` argument, which may be a number of seconds."""
    if isinstance(timeout, timedelta):
        return timeout
    if isinstance(timeout, int | float) and not isinstance(timeout, bool):
        with suppress(OverflowError, ValueError):  # infinity and nan
            return timedelta(seconds=timeout)
    raise ConfigError(f"{what}: {name} is {timeout!r:.80}; expected a timedelta, or a finite number of seconds")


def checked_timeout_us(timeout: float | timedelta, what: str, name: str = "timeout") -> int:
    return checked_delay(as_timedelta(timeout, what, name), what, name)


def checked_timestamp(name: str, moment: Any, zone: str | None, what: str) -> int:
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
