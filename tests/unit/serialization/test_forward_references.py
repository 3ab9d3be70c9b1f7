"""Annotations that name a class defined later, or imported only under `TYPE_CHECKING`."""

import dataclasses
import enum
from datetime import datetime
from typing import Annotated
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, JsonValue, SecretStr, create_model
from typing_extensions import TypedDict

from dbgrains.actor.pid import LOCAL_ADDRESS, PID
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.codec import AnnotationCodec
from tests.unit.serialization.nested_types import AT, as_message, as_result

# ruff: noqa: F821


def test_incomplete_model_skips_nested_builds():
    inner = create_model("Inner", late=("Late | None", None))
    outer = create_model("Outer", inner=(inner, ...))
    inner.model_rebuild = Mock()

    AnnotationCodec(outer)

    inner.model_rebuild.assert_not_called()


def test_incomplete_model_is_not_rebuilt_per_value():
    line = create_model("Line", order=("Order | None", None))
    codec = AnnotationCodec(create_model("Order", lines=(list[line], ...)))
    line.model_rebuild = Mock()

    codec.decode(msgspec.msgpack.encode({"lines": [{}] * 10}))

    assert line.model_rebuild.call_count < 10


@pytest.mark.parametrize("way", [as_result, as_message])
def test_dataclass_keeps_secret(way):
    @dataclasses.dataclass
    class Login:
        password: SecretStr
        job: "Job | None" = None

    class Job(BaseModel):
        login: Login

    sent = Job(login=Login(SecretStr("open sesame")))

    assert way(Job, sent) == sent


def test_datetime_keeps_offset():
    @dataclasses.dataclass
    class Start:
        at: datetime
        job: "Job | None" = None

    class End(TypedDict):
        at: datetime
        job: "Job | None"

    class Job(BaseModel):
        start: Start = Field(exclude=True)
        end: End

    came = as_result(Job, Job(start=Start(AT), end={"at": AT, "job": None}))

    assert came.start.at.isoformat() == came.end["at"].isoformat() == AT.isoformat()


def test_datetime_in_string_union_keeps_type():
    @dataclasses.dataclass
    class Start:
        at: datetime | str
        job: "Job | None" = None

    class Job(BaseModel):
        start: Start = Field(exclude=True)

    assert as_result(Job, Job(start=Start(AT))).start.at == AT


def test_dataclass_may_constrain_later_class(monkeypatch):
    @pydantic.dataclasses.dataclass
    class Order:
        lines: "list[Late]" = Field(min_length=1)

    monkeypatch.setitem(globals(), "Late", int)

    assert AnnotationCodec(Order).decode(msgspec.msgpack.encode({"lines": [1]})).lines == [1]


def test_first_decoded_dataclass_keeps_alias(monkeypatch):
    @pydantic.dataclasses.dataclass
    class Order:
        count: "Annotated[Late, Field(alias='Count')]" = 0
        more: JsonValue = None

    monkeypatch.setitem(globals(), "Late", int)

    assert AnnotationCodec(Order).decode(msgspec.msgpack.encode({"count": 5})).count == 5


def test_pid_in_later_class_gains_address(monkeypatch):
    class Ask(BaseModel):
        reply: "Late"

    serializers = Serializers()
    serializers.identity.address = "here:1"
    serializers.register(Ask)
    monkeypatch.setitem(globals(), "Late", create_model("Late", pid=(PID, ...)))

    wire, payload = serializers.encode(Ask(reply={"pid": PID(LOCAL_ADDRESS, "a")}))

    assert serializers.decoder(wire)(payload).reply.pid.address == "here:1"


def test_model_completed_after_codec_decodes(monkeypatch):
    class Size(enum.Enum):
        SMALL = (1, 2)

    class Order(BaseModel):
        size: "Late"

    codec = AnnotationCodec(Order)
    monkeypatch.setitem(globals(), "Late", Size)

    assert codec.decode(msgspec.msgpack.encode({"size": [1, 2]})).size is Size.SMALL


def test_pid_in_dataclass_gains_address():
    @dataclasses.dataclass
    class Reply:
        pid: PID
        ask: "Ask | None" = None

    class Ask(BaseModel):
        reply: Reply

    serializers = Serializers()
    serializers.identity.address = "here:1"
    serializers.register(Ask)

    wire, payload = serializers.encode(Ask(reply=Reply(PID(LOCAL_ADDRESS, "a"))))

    assert serializers.decoder(wire)(payload).reply.pid.address == "here:1"


@pytest.mark.parametrize("way", [as_result, as_message])
def test_model_may_name_enclosing_model(way):
    class Line(BaseModel):
        voucher: SecretStr
        order: "Order | None" = None

    class Order(BaseModel):
        lines: list[Line]

    sent = Order(lines=[{"voucher": "free tea", "order": {"lines": [{"voucher": "free milk"}]}}])

    assert way(Order, sent) == sent


class Delivery(msgspec.Struct):
    stop: "LaterStop"


def test_message_is_registered_before_a_class_that_its_struct_names(monkeypatch):
    route = create_model("Route", __config__={"arbitrary_types_allowed": True}, delivery=(Delivery, ...))
    serializers = Serializers()
    serializers.register(route)
    stop = msgspec.defstruct("LaterStop", [("at", datetime)])
    monkeypatch.setitem(globals(), "LaterStop", stop)
    at = datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))

    wire, payload = serializers.encode(route(delivery=Delivery(stop(at))))

    assert repr(serializers.decoder(wire)(payload).delivery.stop.at) == repr(at)
