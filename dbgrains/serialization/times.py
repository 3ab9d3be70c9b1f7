"""Writes datetimes and times so that they keep their offset, zone and fold.

A msgpack timestamp has only the instant, so any other aware datetime is an RFC 3339 string. The zone's name and the
fold are a *suffix* of digits after the microseconds:

    2027-03-27T09:00:00.000000 0009557 0 37858279806915346982767378 +01:00      (without the spaces)
                               mark    fold, then "Europe/Berlin"

The usual `[Europe/Berlin]` would be easier to read, but msgspec and pydantic reject it. Both ignore further digits, so
a reader without this module gets the same instant and offset, in msgpack and in JSON.
"""

import datetime
import re
from functools import lru_cache
from typing import Any, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec

MARK: Final = "0009557"
"""Starts a suffix. The zeros are nanoseconds, so no parser rounds up."""

TIMES: Final = (datetime.date, datetime.time, datetime.timedelta)

_FIRST_CHARACTER: Final = ord(" ")
"""Each character of a zone's name is two digits: its distance from this one."""

_SUFFIXED: Final = re.compile(
    rf"(?P<time>(?:\d{{4}}-\d\d-\d\dT)?\d\d:\d\d:\d\d\.\d{{6}}){MARK}(?P<fold>[01])(?P<zone>(?:\d\d)*)"
    r"(?P<offset>[+-]\d\d:\d\d)?",
    re.ASCII,
)

_ENCODED_MARK: Final = MARK.encode()

_ENCODED_SUFFIX: Final = re.compile(rb"\.\d{6}" + _ENCODED_MARK)

_TIMESTAMP: Final = rb"\xd6\xff.{4}|\xd7\xff.{8}|\xc7\x0c\xff.{12}"

_SUFFIXED_IN_MSGPACK: Final = re.compile(
    rb"(?:\xc7.\x03\x93(?P<instant>%b)(?P=instant))?(?:\xd9.|[\xa0-\xbf])(?P<text>%b)"
    % (_TIMESTAMP, _SUFFIXED.pattern.encode()),
    re.DOTALL,
)
"""A string with a suffix, alone or in the extension that `plain.zoned_extension` writes."""

_MINUTE: Final = datetime.timedelta(minutes=1)

_ZERO: Final = datetime.timedelta()


def plain_time(value: Any) -> Any:
    """Convert a date or time subclass, as from freezegun, pendulum or pandas, to its base class."""
    if (getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0)) % 1000:
        raise TypeError(f"a {type(value).__name__} would lose its nanoseconds; round it to microseconds")
    if isinstance(value, datetime.datetime):
        return datetime.datetime.combine(plain_time(value.date()), plain_time(value.timetz()))
    if isinstance(value, datetime.date):
        return datetime.date(value.year, value.month, value.day)
    if isinstance(value, datetime.time):
        return datetime.time(value.hour, value.minute, value.second, value.microsecond, value.tzinfo, fold=value.fold)
    plain = datetime.timedelta(value.days, value.seconds, value.microseconds)
    seconds = value.total_seconds()  # authoritative if the subclass has redefined the attributes above
    return plain if plain.total_seconds() == seconds else datetime.timedelta(seconds=seconds)


def with_offset(value: object) -> Any:
    """Write a datetime with its offset alone, for a web client or a digest. Other values are unchanged."""
    if isinstance(value, datetime.datetime):
        offset = None if value.tzinfo is datetime.UTC else value.utcoffset()
        if offset and not offset % _MINUTE:  # RFC 3339 has only offsets of whole minutes
            return datetime.datetime.isoformat(value)
    elif isinstance(value, datetime.time):
        _name_of_zone(value)  # msgspec would drop a zone that depends on the date
    return value


def with_zone(value: object) -> Any:
    """Write a datetime or time with its offset, zone and fold. Other values are unchanged."""
    if not isinstance(value, datetime.datetime | datetime.time):
        return value
    time: Any = value if type(value) in (datetime.datetime, datetime.time) else plain_time(value)
    if (zone := _name_of_zone(time)) or (time.fold and time.tzinfo is None):
        return with_suffix(time, zone)
    return with_offset(time)


def needs_text(value: datetime.datetime | datetime.time) -> bool:
    """True if msgspec would drop the offset, zone or fold. Raises TypeError if `with_zone` cannot keep them either."""
    return isinstance(with_zone(value), str)


def _name_of_zone(value: datetime.datetime | datetime.time) -> str:
    """Empty for a naive value, UTC and a fixed offset. Raises TypeError for a zone that cannot be written."""
    zone = value.tzinfo
    if zone is None or (offset := zone.utcoffset(None)) == _ZERO:
        return ""
    if isinstance(value, datetime.time) and offset is None:
        raise TypeError(f"the offset of a time in {zone} depends on the date; send a datetime")
    if isinstance(zone, ZoneInfo) and zone.key and zone.key.isascii():
        return zone.key
    if offset is not None:
        if offset % _MINUTE:
            raise TypeError(f"the UTC offset {offset} is not a whole number of minutes; convert the value to UTC")
        return ""
    if value.tzname() == "UTC" and not value.utcoffset():  # dateutil reads it from a file, like any other zone
        return ""
    raise TypeError(
        f"a datetime would lose its time zone, a {type(zone).__module__}.{type(zone).__qualname__}; convert it, as in "
        'value.astimezone(zoneinfo.ZoneInfo("Europe/Berlin")) or value.astimezone(datetime.UTC)'
    )


@lru_cache(maxsize=1024)
def _digits_of(name: str) -> str:
    return "".join(f"{ord(character) - _FIRST_CHARACTER:02}" for character in name)


@lru_cache(maxsize=1024)
def _zone_of(digits: str) -> ZoneInfo:
    name = "".join(chr(int(digits[n : n + 2]) + _FIRST_CHARACTER) for n in range(0, len(digits), 2))
    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError:
        raise ZoneInfoNotFoundError(f"this machine lacks the time zone {name!r}; install or upgrade tzdata") from None


def with_suffix(value: Any, zone: str = "") -> str:
    """The string of a datetime or time, with a suffix even if it needs none. `zone` is its zone's name, if known."""
    text: str = value.isoformat(timespec="microseconds")
    end = text.index(".") + len(".000000")
    if len(text) > end + len("+00:00"):  # local mean time, before a zone had a standard time
        text = value.astimezone(datetime.UTC).isoformat(timespec="microseconds")
    return f"{text[:end]}{MARK}{value.fold}{_digits_of(zone or _name_of_zone(value))}{text[end:]}"


def read_time(cls: Any, plain: object) -> Any:
    """The datetime or time in a string with a suffix. None for other data. Raises ZoneInfoNotFoundError."""
    found = _SUFFIXED.fullmatch(plain) if type(plain) is str else None
    if found is None:
        return None
    value = cls.fromisoformat(found["time"] + (found["offset"] or "")).replace(fold=int(found["fold"]))
    if not (digits := found["zone"]):
        return value
    zone = _zone_of(digits)
    local = value.replace(tzinfo=zone)  # unlike `astimezone`, this keeps a time that the change of clocks skips
    # If the zone's rules have changed, keep the instant, so that all members agree on it.
    return local if local.utcoffset() == value.utcoffset() else value.astimezone(zone)


def has_suffix(payload: Any) -> bool:
    """True if encoded data may have a string with a suffix."""
    return _ENCODED_MARK in (data := bytes(payload)) and _ENCODED_SUFFIX.search(data) is not None


def without_zones(payload: bytes) -> bytes:
    """The bytes of a msgpack value without zones and folds. Digests are stored, and cover only these bytes."""
    return _SUFFIXED_IN_MSGPACK.sub(_without_zone, payload) if has_suffix(payload) else payload


def _without_zone(found: re.Match[bytes]) -> bytes:
    cls: Any = datetime.datetime if b"T" in found["time"] else datetime.time
    try:
        return found["instant"] or msgspec.msgpack.encode(with_offset(cls.fromisoformat(found["text"].decode())))
    except ValueError:  # other text that resembles a time
        return found[0]
