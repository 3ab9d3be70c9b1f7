"""Zones and folds in the positions that `test_every_route` lacks, and the bytes that other readers see."""

import dataclasses
import zoneinfo
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from typing import Annotated, Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from dbgrains.remote import large_messages
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.plain import as_shown
from dbgrains.serialization.times import without_zones
from dbgrains.serialization.web import shown_json

BERLIN = ZoneInfo("Europe/Berlin")

AT = datetime(2027, 3, 27, 9, tzinfo=BERLIN)

STORED = "2027-03-27T09:00:00.000000" + "0009557" + "0" + "37858279806915346982767378" + "+01:00"


class Slot(NamedTuple):
    at: datetime


class Entry(TypedDict):
    at: datetime


class Opened(msgspec.Struct, tag=True):
    at: Annotated[datetime, msgspec.Meta(tz=True)]


class Closed(msgspec.Struct, tag=True):
    at: datetime
    reason: bytes = b""


@dataclasses.dataclass
class Shift:
    start: datetime

    def __post_init__(self):
        self.next = self.start + timedelta(days=1)


@dataclasses.dataclass
class Log:
    times: list[datetime]


def model(annotation, field=..., **config):
    return pydantic.create_model("Model", __config__=config, at=(annotation, field))


def in_model(annotation, value=AT, **config):
    cls = model(annotation, **config)
    return cls, cls(at=value)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (dict[datetime, int], {AT: 1}),
        (set[datetime], {AT}),
        (int | datetime, AT),
        (Slot, Slot(AT)),
        (Entry, {"at": AT}),
        (list[Opened | Closed], [Opened(AT), Closed(AT, b"\xff")]),
        (tuple[int, datetime, Any], (2**70, AT, AT)),
        (pydantic.AwareDatetime, AT),
        in_model(pydantic.AwareDatetime),
        in_model(datetime, strict=True),
        in_model(datetime | str),
        in_model(Slot, Slot(AT)),
        in_model(Opened, Opened(AT), arbitrary_types_allowed=True),
        in_model(dict[datetime, list[datetime]], {AT: [AT]}),
        in_model(Annotated[datetime, pydantic.AfterValidator(lambda at: at)]),
        in_model(Annotated[datetime, pydantic.Field(validation_alias=pydantic.AliasChoices("when", "at"))]),
        (cls := model(datetime, pydantic.Field(validation_alias=pydantic.AliasPath("on", 0))), cls(on=[AT])),
    ],
    ids=lambda one: type(one).__name__,
)
def test_zone_is_kept(annotation, value):
    codec = AnnotationCodec(annotation)

    assert repr(codec.decode(codec.pack(value))) == repr(value)


class SummerTime(tzinfo):
    """Returns its standard offset if it gets no date, as in the examples of Python's manual."""

    def utcoffset(self, dt):
        return timedelta(hours=dt is not None and dt.month == 7)


@pytest.mark.parametrize(
    "at",
    [
        pydantic.TypeAdapter(datetime).validate_python("2027-07-01T09:00:00Z"),
        pydantic.TypeAdapter(datetime).validate_python("2027-07-01T09:00:00+02:00"),
        datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/London")),
        datetime(2027, 7, 1, tzinfo=ZoneInfo("UTC")),
        datetime(2027, 7, 1, tzinfo=SummerTime()),
    ],
    ids=["parsed UTC", "parsed offset", "zone without offset", "UTC by name", "custom zone"],
)
def test_field_is_written_like_a_bare_time(at):
    cls, value = in_model(datetime, at)

    assert AnnotationCodec(cls).pack(value) == AnnotationCodec(dict[str, datetime]).pack({"at": at})


def test_post_init_sees_the_zone():
    codec = AnnotationCodec(Shift)

    assert codec.decode(codec.pack(Shift(AT))).next.isoformat() == "2027-03-28T09:00:00+02:00"


def test_stored_form_is_a_time_for_any_parser():
    payload = AnnotationCodec(datetime).pack(AT)

    assert payload == msgspec.msgpack.encode(STORED)
    assert msgspec.msgpack.decode(payload, type=datetime).isoformat() == AT.isoformat()
    assert pydantic.TypeAdapter(datetime).validate_python(STORED).isoformat() == AT.isoformat()


def test_time_without_a_zone_loads_with_its_offset():
    read = AnnotationCodec(datetime).decode(msgspec.msgpack.encode("2027-03-27T09:00:00+01:00"))

    assert (read, read.tzinfo) == (AT, timezone(timedelta(hours=1)))


def test_text_that_resembles_a_zone_stays_text():
    codec, value = AnnotationCodec(tuple[str, Any, bytes, datetime]), (STORED, STORED, STORED.encode(), AT)

    assert codec.decode(codec.pack(value)) == value


def test_changed_rules_keep_the_instant():
    read = AnnotationCodec(datetime).decode(msgspec.msgpack.encode(STORED.replace("+01:00", "+03:00")))

    assert (read.isoformat(), read.tzinfo) == ("2027-03-27T07:00:00+01:00", BERLIN)


@pytest.mark.parametrize("annotation", [datetime, model(datetime)])
def test_unknown_zone_names_the_fix(annotation):
    unknown = STORED.replace("7378+", "7379+")

    with pytest.raises(ValueError, match=r"lacks the time zone 'Europe/Berlio'; install or upgrade tzdata"):
        AnnotationCodec(annotation).decode(
            msgspec.msgpack.encode(unknown if annotation is datetime else {"at": unknown})
        )


def test_every_zone_is_kept_and_leaves_digests_unchanged():
    codec = AnnotationCodec(tuple[datetime, Any])
    for name in zoneinfo.available_timezones():
        at = AT.astimezone(ZoneInfo(name))

        payload = codec.pack((at, at))

        assert {one.isoformat() for one in codec.decode(payload)} == {at.isoformat()}
        assert without_zones(payload) == msgspec.msgpack.encode((at.isoformat() if at.utcoffset() else at, at))


@pytest.mark.parametrize("value", [datetime.fromisoformat("2027-10-31T02:30"), time(2, 30)])
def test_fold_leaves_digests_unchanged(value):
    assert without_zones(AnnotationCodec(type(value)).pack(value.replace(fold=1))) == msgspec.msgpack.encode(value)


@pytest.mark.parametrize("annotation", [datetime, Any])
def test_web_client_gets_the_offset(annotation):
    codec = AnnotationCodec(annotation, adds_web_form=True)

    assert shown_json(as_shown(codec.decode, codec.pack(AT))) == b'"2027-03-27T09:00:00+01:00"'


def test_untyped_key_must_be_in_utc():
    codec = AnnotationCodec(dict)

    assert codec.decode(codec.pack({AT.astimezone(UTC): 1})) == {AT: 1}
    with pytest.raises(ValueError, match="a datetime that is a key must be in UTC"):
        codec.pack({AT: 1})


@pytest.mark.parametrize("codec", ["msgpack", "json"])
async def test_large_message_keeps_its_zones(codec):
    serializers = Serializers()
    serializers.register(Log, codec=codec)
    wire, payload = serializers.encode(Log([AT] * 5000))

    decode = await large_messages._decode_ahead(serializers.decoder(wire), payload)

    assert len(payload) > large_messages.LARGE_BYTES
    assert {one.tzinfo for one in decode(payload).times} == {BERLIN}
