"""Converts durations. Every public parameter and setting takes a number of seconds or a `timedelta`.

Convert a duration where it enters the library, so that the code behind that point sees only one form.
"""

import math
from contextlib import suppress
from dataclasses import field, fields
from datetime import timedelta
from typing import TYPE_CHECKING, Any, overload

from dbgrains.config.checks import check_positive

if TYPE_CHECKING:

    class _Converted[Read, Given]:
        """A dataclass field whose argument has a wider type than its attribute. Only a descriptor can express that."""

        def __get__(self, instance: object, owner: type | None = None) -> Read: ...

        def __set__(self, instance: object, value: Given) -> None: ...

    type Seconds = _Converted[float, float | timedelta]
    type OptionalSeconds = _Converted[float | None, float | timedelta | None]
    type SecondsRange = _Converted[tuple[float, float], tuple[float | timedelta, float | timedelta]]
else:
    # At run time the fields are plain attributes, and libraries such as pydantic see the types that they hold.
    Seconds = float
    OptionalSeconds = float | None
    SecondsRange = tuple[float, float]


def seconds(default: float | tuple[float, float] | None) -> Any:
    """Declare a `Seconds` field of a dataclass, with its default."""
    return field(default=default, metadata={"is_range": isinstance(default, tuple)})


def convert_durations(settings: Any) -> None:
    """Replace the timedeltas in the `Seconds` fields of a frozen dataclass. Call it first in `__post_init__`."""
    for setting in fields(settings):
        if (is_range := setting.metadata.get("is_range")) is not None:
            given = getattr(settings, setting.name)
            object.__setattr__(settings, setting.name, tuple(map(in_seconds, given)) if is_range else in_seconds(given))


@overload
def in_seconds(duration: float | timedelta) -> float: ...


@overload
def in_seconds[Given](duration: Given | timedelta) -> Given | float: ...


def in_seconds(duration: object) -> object:
    """Convert a timedelta. Any other value is returned as it is, for the caller to validate."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def check_seconds(name: str, duration: object, *, maximum: float = math.inf) -> float:
    """Return a duration in seconds if it is > 0 and <= `maximum`. Raise ConfigError otherwise."""
    return check_positive(name, in_seconds(duration), maximum=maximum)


def timedelta_or_none(duration: object) -> timedelta | None:
    """Return a duration as a timedelta, or None if it is not a duration: a bool, NaN, infinity or another type."""
    if isinstance(duration, timedelta):
        return duration
    if isinstance(duration, int | float) and not isinstance(duration, bool):
        with suppress(OverflowError, ValueError):
            return timedelta(seconds=duration)
    return None
