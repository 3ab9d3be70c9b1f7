"""The gateway shows no data that a FastAPI route hides, for each way to hide it and each position in a value."""

import dataclasses
import json
from collections.abc import AsyncIterator
from datetime import datetime
from typing import Annotated, Any, Generic, NamedTuple, TypeVar

import httpx
import pydantic
import pytest
from fastapi import FastAPI
from pydantic import BaseModel, Field, PlainSerializer, SecretStr, SkipValidation, create_model
from typing_extensions import TypedDict

from dbgrains import Cluster, Grain, SerializationError
from dbgrains.asgi import gateway
from dbgrains.json_api.method import to_json
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.plain import as_shown
from tests.support.serialization import serializer_without

T = TypeVar("T")

SECRET, PUBLIC = "hunter2", "ada"

Masked = Annotated[str, PlainSerializer(lambda _: "****")]


class User(BaseModel):
    name: str


class OpenUser(User, extra="allow"):
    pass


class ByFieldSerializer(User):
    word: str

    @pydantic.field_serializer("word")
    def mask(self, _):
        return "****"


class ByModelSerializer(User):
    word: str

    @pydantic.model_serializer
    def mask(self):
        return {"name": self.name}


class ByPairedSerializer(ByFieldSerializer):
    @pydantic.field_validator("word", mode="before")
    @classmethod
    def strip(cls, word):
        return word.strip()


@pydantic.dataclasses.dataclass
class DataclassByExclude:
    name: str
    word: str = Field(exclude=True)


@pydantic.dataclasses.dataclass
class DataclassBySerializer:
    name: str
    word: str

    @pydantic.field_serializer("word")
    def mask(self, _):
        return "****"


class DictByExclude(TypedDict):
    name: str
    word: Annotated[str, Field(exclude=True)]


@dataclasses.dataclass
class Author:
    name: str


@dataclasses.dataclass
class StoredAuthor(Author):
    word: str


class AuthorDict(TypedDict):
    name: str


def user_with(annotation, default=..., base=User):
    return create_model("UserWithWord", __base__=base, word=(annotation, default))


def way(cls, annotation=None):
    return annotation or cls, cls(name=PUBLIC, word=SECRET)


Stored = user_with(str)


class ByOmission(Stored):
    shown = serializer_without("word")


WAYS = {
    "secret": way(user_with(SecretStr)),
    "secret in a union with str": (either := user_with(str | SecretStr), either(name=PUBLIC, word=SecretStr(SECRET))),
    "exclude": way(user_with(str, Field(exclude=True))),
    "exclude_if": way(user_with(str, Field(exclude_if=bool))),
    "omitting serializer": way(ByOmission),
    "annotated serializer": way(user_with(Masked)),
    "field serializer": way(ByFieldSerializer),
    "model serializer": way(ByModelSerializer),
    "serializer with a validator": way(ByPairedSerializer),
    "field of a subclass": way(Stored, User),
    "field of a subclass of an open model": way(user_with(str, base=OpenUser), OpenUser),
    "field of a dataclass subclass": way(StoredAuthor, Author),
    "subclass in a field": (holder := create_model("Post", author=(User, ...)), holder(author=way(Stored)[1])),
    "pydantic dataclass, exclude": way(DataclassByExclude),
    "pydantic dataclass, serializer": way(DataclassBySerializer),
    "dataclass, serializer": way(dataclasses.make_dataclass("Card", [("name", str), ("word", Masked)])),
    "TypedDict, exclude": way(DictByExclude),
}
"""Annotations and values."""


class Page(BaseModel, Generic[T]):
    item: T


def in_model(annotation, value, **options):
    cls = create_model("Holder", __config__=options, item=(annotation, ...))
    return cls, cls.model_construct(item=value)


def in_dataclass(annotation, value):
    cls = dataclasses.make_dataclass("Holder", [("item", annotation)])
    return cls, cls(value)


def positions(annotation, value):
    return {
        "result": (annotation, value),
        "optional": (annotation | None, value),
        "list": (list[annotation], [value]),
        "dict": (dict[str, annotation], {"item": value}),
        "model": in_model(annotation, value),
        "generic model": (Page[annotation], Page[annotation](item=value)),
        "dataclass": in_dataclass(annotation, value),
        "TypedDict": (TypedDict("Holder", {"item": annotation}), {"item": value}),
        "dict for a model": (in_model(annotation, value)[0], {"item": value}),
        "Any": (Any, value),
        "untyped list": (list, [value]),
        "untyped dict": (dict[str, Any], {"items": [value]}),
        "Any in a model": in_model(Any, value),
        "Any in a strict model": in_model(dict[str, Any], {"item": value}, extra="forbid"),
        "Any in a dataclass": in_dataclass(Any, value),
        "extra": (OpenUser, OpenUser(name="", item=value)),
        "generic model without its argument": (Page, Page(item=value)),
        "SkipValidation": in_model(SkipValidation[annotation], value),
    }


REFUSED = {"exclude_if", "secret", "secret in a union with str", "exclude", "pydantic dataclass, exclude"}
UNTYPED = list(positions(int, 1))[9:]
"""The positions in which those ways are refused."""


def route(value):
    async def get():
        return value

    return get


def returning(annotation, value):
    async def get(self):
        return value

    get.__annotations__ = {"return": annotation}
    return get


def yielding(annotation, value):
    async def stream(self):
        yield value

    stream.__annotations__ = {"return": AsyncIterator[annotation]}
    return stream


def as_topic_message(message, codec):
    """Return the gateway's JSON for a message from its own process, and for one from another process."""
    serializers = Serializers()
    serializers.register(type(message), codec=codec)
    wire, payload = serializers.encode(message)
    decode = serializers.decoder(wire)
    return to_json(message).decode(), to_json(as_shown(decode, payload)).decode()


def client_of(app):
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost")


@pytest.mark.slow
@pytest.mark.parametrize("name", WAYS)
async def test_gateway_shows_no_more_than_fastapi(name):
    cases, app, methods = positions(*WAYS[name]), FastAPI(), {}
    if name == "model serializer":
        del cases["SkipValidation"]  # the receiver has a dict there, for which this serializer raises
    for number, (annotation, value) in enumerate(cases.values()):
        app.get(f"/{number}", response_model=annotation)(route(value))
        methods |= {f"get{number}": returning(annotation, value), f"stream{number}": yielding(annotation, value)}
    kind = type("Users", (Grain,), methods)

    leaks, hidden_count = [], 0
    async with (
        Cluster("hiding", kinds=[kind]) as cluster,
        client_of(gateway(cluster, kinds=[kind])) as ours,
        client_of(app) as theirs,
    ):
        for number, (position, (annotation, value)) in enumerate(cases.items()):
            expected = (await theirs.get(f"/{number}")).text
            shown = {call: (await ours.post(f"/users/a/{call}{number}", json={})).text for call in ("get", "stream")}
            if name in REFUSED and position in UNTYPED:
                assert all("the call failed" in text for text in shown.values()), (position, shown)
                hidden_count += 1
                continue
            if annotation is type(value) and "subclass" not in name and not isinstance(value, dict | list):
                for codec in ("msgpack", "json"):
                    shown["local message"], shown[f"{codec} message"] = as_topic_message(value, codec)
            assert all(PUBLIC in text for text in (expected, *shown.values())), (position, shown)
            hidden_count += SECRET not in expected
            leaks += [(position, call) for call, text in shown.items() if SECRET in text and SECRET not in expected]

    assert leaks == []
    assert hidden_count >= len(cases) // 2


@pytest.mark.parametrize("codec", ["msgpack", "json"])
@pytest.mark.parametrize("holder", [in_dataclass, in_model])
def test_grain_receives_hidden_fields(holder, codec):
    cls, message = holder(Any, WAYS["omitting serializer"][1])
    serializers = Serializers()
    serializers.register(cls, codec=codec)

    wire, payload = serializers.encode(message)

    assert serializers.decoder(wire)(payload).item == {"name": PUBLIC, "word": SECRET}


def test_undeclared_typed_dict_keys_are_hidden():
    _, message = in_dataclass(AuthorDict, {"name": PUBLIC, "word": SECRET})

    assert set(as_topic_message(message, "msgpack")) == {'{"item":{"name":"ada"}}'}


@pytest.mark.parametrize("codec", ["msgpack", "json"])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [(str, SecretStr(SECRET)), (dict[str, str], {"token": SecretStr(SECRET)}), (dict[str, str], WAYS["exclude"][1])],
)
def test_revealing_annotation_is_rejected(annotation, value, codec):
    with pytest.raises(SerializationError, match="web clients would see"):
        as_topic_message(in_dataclass(annotation, value)[1], codec)


def test_model_as_dataclass_hides_secret():
    codec = AnnotationCodec(
        dataclasses.make_dataclass("Login", [("word", str), ("at", datetime | None, None)]), adds_web_form=True
    )

    payload = codec.pack(WAYS["secret"][1])

    assert (codec.decode(payload).word, as_shown(codec.decode, payload).word) == (SECRET, "**********")


def test_untyped_binary_model_hides_secret():
    file = create_model("File", parts=(list[bytes], ...), word=(Masked, ...))(parts=[b"\xff"], word=SECRET)

    shown = as_topic_message(in_dataclass(Any, file)[1], "msgpack")

    assert set(shown) == {'{"item":{"parts":["/w=="],"word":"****"}}'}


def test_revealing_array_message_is_rejected():
    class Pair(NamedTuple):
        item: Any

    serializers = Serializers()
    serializers.register(Pair)

    with pytest.raises(SerializationError, match="cannot hide secrets"):
        serializers.encode(Pair(WAYS["omitting serializer"][1]))


@pytest.mark.parametrize("name", WAYS)
def test_list_message_hides_what_pydantic_hides(name):
    annotation, value = WAYS[name]
    messages = [] if "subclass" in name else [pydantic.RootModel[list[annotation]].model_construct([value])]
    untyped = [pydantic.RootModel[list[Any]]([value, [value], {"user": value}]), pydantic.RootModel[Any](value)]
    for message in untyped:
        if name in REFUSED:
            with pytest.raises(SerializationError, match="would arrive as clear text"):
                as_topic_message(message, "json")
        else:
            messages.append(message)

    for message in messages:
        is_public = SECRET in message.model_dump_json(warnings=False)
        for shown in as_topic_message(message, "json"):
            assert PUBLIC in shown
            assert is_public or SECRET not in shown


def test_list_message_is_plain_json_for_older_members():
    message = pydantic.RootModel[list[Any]]([1, WAYS["omitting serializer"][1]])
    older_payload = b'[1,{"name":"ada","word":"hunter2"}]'
    serializers = Serializers()
    serializers.register(type(message))

    wire, payload = serializers.encode(message)

    decode = serializers.decoder(wire)
    assert json.loads(payload) == decode(payload).root == json.loads(older_payload)
    assert decode(older_payload) == as_shown(decode, older_payload) == decode(payload)
    assert as_shown(decode, payload).root == [1, {"name": PUBLIC}]
    for cut in (1, 4):
        with pytest.raises((ValueError, SerializationError), match="trailer"):
            as_shown(decode, payload[:-cut])


def test_computed_fields_do_not_enlarge_list_message():
    class Line(BaseModel):
        cents: int

        @pydantic.computed_field
        def euros(self) -> float:
            return self.cents / 100

    lines = pydantic.RootModel[list[Any]]
    serializers = Serializers()
    serializers.register(lines)

    _, payload = serializers.encode(lines([Line(cents=50), {"more": [Line(cents=1)]}]))
    with_secret = as_topic_message(lines([Line(cents=50), WAYS["omitting serializer"][1]]), "json")

    assert payload == b'[{"cents":50},{"more":[{"cents":1}]}]'
    assert set(with_secret) == {'[{"cents":50,"euros":0.5},{"name":"ada"}]'}
