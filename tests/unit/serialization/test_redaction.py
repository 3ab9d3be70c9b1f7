"""Errors about a wrong value say where it is, and quote it neither in their text nor in their causes."""

import dataclasses
import datetime
import enum
import traceback
from fractions import Fraction
from ipaddress import IPv4Address
from typing import Any, Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    SerializationError,
    State,
    StorageCorruptError,
    WorkflowBlockedError,
    workflow,
)
from dbgrains.model.identity import check_name
from dbgrains.pubsub.messages import decoded
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.redaction import without_values
from dbgrains.state.encoding.codec import StateCodec
from dbgrains.state.encoding.keys import KeyCodec

SECRET = "tok_5f3a9c"


class Color(enum.Enum):
    RED = "red"


class Mixed(enum.Enum):
    ONE = 1
    TWO = "two"


class Card(msgspec.Struct, tag=True):
    color: Color = Color.RED


class Cash(msgspec.Struct, tag=True):
    pass


class Cat(pydantic.BaseModel):
    kind: Literal["cat"]


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]


class Home(pydantic.BaseModel):
    pet: Cat | Dog | None = pydantic.Field(None, discriminator="kind")
    zone: ZoneInfo | None = None
    rooms: int = 1


@pydantic.dataclasses.dataclass
class Box:
    size: int


@dataclasses.dataclass
class Parcel:
    content: dict[str, str]

    def __post_init__(self):
        Cat.model_validate(self.content)


WRONG_VALUES = {
    "scalar": (int, SECRET, "Expected `int`, got `str`"),
    "enum": (Card, {"color": SECRET}, "$.color"),
    "quotes": (Card, {"color": f"'\" - at `$`\n{SECRET}"}, "$.color"),
    "mixed enum": (list[Mixed], [SECRET], "$[0]"),
    "literal": (list[Literal["a"]], ["a", SECRET], "$[1]"),
    "tag": (Card | Cash, {"type": SECRET}, "$.type"),
    "address": (list[IPv4Address], [SECRET], "Invalid IPv4Address string - at `$[0]`"),
    "fraction": (Fraction, SECRET, "Invalid Fraction"),
    "model": (Home, {"rooms": SECRET}, "rooms"),
    "discriminator": (Home, {"pet": {"kind": SECRET}}, "'cat', 'dog'"),
    "time zone": (Home, {"zone": SECRET}, "invalid timezone"),
    "pydantic dataclass": (Box, {"size": SECRET}, "size"),
    "model in __post_init__": (Parcel, {"content": {"kind": SECRET}}, "Input should be 'cat'"),
}

wrong_values = pytest.mark.parametrize(("annotation", "value", "hint"), WRONG_VALUES.values(), ids=WRONG_VALUES)


def assert_redacted(error: BaseException, hint: str) -> None:
    assert hint in str(error)
    assert SECRET not in "".join(traceback.format_exception(error))


@wrong_values
def test_rejected_save(annotation, value, hint):
    with pytest.raises(TypeError) as raised:
        StateCodec("Shop.note", annotation).encode(value)

    assert_redacted(raised.value, hint)


@wrong_values
def test_unreadable_state(annotation, value, hint):
    with pytest.raises(StorageCorruptError) as raised:
        StateCodec("Shop.note", annotation).decode(msgspec.msgpack.encode(value))

    assert_redacted(raised.value, hint)


def test_value_that_would_change_its_type():
    with pytest.raises(TypeError) as raised:
        StateCodec("Shop.note", dict[str, Any]).encode({"tokens": {SECRET}})

    assert_redacted(raised.value, "value['tokens'] is of type set")


def test_map_key_of_another_type():
    with pytest.raises(TypeError) as raised:
        KeyCodec("Shop.notes", str).encode({"token": SECRET})

    assert_redacted(raised.value, "got a key of type dict; expected str")


def test_error_of_the_application_is_unchanged():
    error = ValueError("Invalid value 5 for the age")

    assert without_values(error) is error


def test_message_that_no_receiver_can_read():
    serializers = Serializers()
    serializers.register(Card)
    wire, payload = serializers.encode(Card())

    received = decoded(serializers, wire, payload.replace(b"\xa3red", msgspec.msgpack.encode(SECRET)))

    assert_redacted(received.error, "$.color")


def log_in() -> Card:
    return {"color": SECRET}


class Shop(Grain, transactional=False):
    color = State(Color, default=Color.RED, index=True)
    opened = State(datetime.date | None, default=None, index=True)

    async def paint(self, color: Color) -> None: ...

    async def card(self) -> Card:
        return log_in()

    @workflow
    async def wrong_result(self) -> None:
        await workflow.step("log in", log_in)

    @workflow
    async def called_function(self) -> None:
        await workflow.step("log in", log_in())

    @workflow
    async def choose(self) -> Color:
        return await workflow.wait("color", Color)


@pytest.mark.parametrize(
    ("search", "hint"),
    [
        (lambda: Shop.color == SECRET, "not a valid Color"),
        (lambda: Shop.opened == SECRET, "got str; expected date"),
        (lambda: Shop.opened != SECRET, "an index supports"),
        (lambda: Shop.opened.startswith(SECRET), "needs a string state"),
    ],
)
def test_invalid_search(search, hint):
    with pytest.raises((TypeError, ValueError)) as raised:
        search()

    assert_redacted(raised.value, hint)


@pytest.mark.parametrize(
    ("mistake", "error", "hint"),
    [
        (lambda cluster: cluster.grain(Shop, "1").paint(SECRET), SerializationError, "argument 'color'"),
        (lambda cluster: cluster.grain(Shop, "1").card(), SerializationError, "$.color"),
        (lambda cluster: cluster.grain(Shop, log_in()), TypeError, "must be str, got dict"),
        (lambda cluster: cluster.outbox.call(log_in()), ConfigError, "a value of type dict"),
    ],
    ids=["argument", "result", "identity", "job"],
)
async def test_invalid_call(mistake, error, hint):
    with capture_logs() as logs:
        async with Cluster("shop", kinds=[Shop]) as cluster:
            with pytest.raises(error) as raised:
                await mistake(cluster)

    assert_redacted(raised.value, hint)
    assert SECRET not in str(logs)


@pytest.mark.parametrize(("name", "hint"), [("wrong_result", "$.color"), ("called_function", "a value of type dict")])
async def test_blocked_run(name, hint):
    with capture_logs() as logs:
        async with Cluster("shop", kinds=[Shop]) as cluster:
            run = await getattr(cluster.grain(Shop, "1"), name).start()
            with pytest.raises(WorkflowBlockedError) as raised:
                await run.result()

    assert_redacted(raised.value, hint)
    assert hint in str(logs)
    assert SECRET not in str(logs)


async def test_skipped_signal():
    with capture_logs() as logs:
        async with Cluster("shop", kinds=[Shop]) as cluster:
            run = await cluster.grain(Shop, "1").choose.start()
            await run.signal("color", SECRET)
            await run.signal("color", Color.RED)
            assert await run.result() is Color.RED

    assert "signal of another type skipped" in str(logs)
    assert SECRET not in str(logs)


@pytest.mark.parametrize(
    ("identity", "text"),
    [(None, "NoneType: None"), (5, "int: 5"), (UUID(int=5), f"UUID: {UUID(int=5)!r}"), ({"token": SECRET}, "dict")],
)
def test_only_a_simple_identity_is_quoted(identity, text):
    """Journals of 0.5.0 have these texts, if a workflow caught the error and passed it to a step."""
    with pytest.raises(TypeError) as raised:
        check_name("identity", identity)

    assert str(raised.value) == f"identity must be str, got {text}"
