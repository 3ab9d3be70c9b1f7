"""A datetime with a zone in JSON, as RFC 9557 writes it: `2027-03-27T09:00:00+01:00[Europe/Berlin]`."""

import datetime
from contextlib import suppress
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from dbgrains.serialization.times import read_time


def text_of_time(value: datetime.datetime) -> str:
    return f"{value.isoformat()}[{value.tzinfo.key}]" if isinstance(value.tzinfo, ZoneInfo) else value.isoformat()


def text_of_stored(stored: str) -> str:
    """Spell out the zone of a stored datetime. Other strings are unchanged."""
    with suppress(ValueError, ZoneInfoNotFoundError):
        if (value := read_time(datetime.datetime, stored)) is not None and value.tzinfo is not None:
            return text_of_time(value)
    return stored


def time_of_text(text: str) -> datetime.datetime:
    """With a zone, the offset is needed only in the hour that a change of clocks repeats. Raises ValueError."""
    time, _, name = text.removesuffix("]").partition("[")
    value = datetime.datetime.fromisoformat(time)
    if not name:
        return value
    try:
        zone = ZoneInfo(name)
    except ZoneInfoNotFoundError:
        raise ValueError("unknown time zone") from None
    for fold in (0, 1):
        local = value.replace(tzinfo=zone, fold=fold)
        if value.utcoffset() in (None, local.utcoffset()):
            return local
    raise ValueError("the offset is not that of the zone")
