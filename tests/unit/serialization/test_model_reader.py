"""A model round-trips with its defaults, and its own code sees only its fields."""

import dataclasses
import typing
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Generic, Literal, TypeAliasType, TypeVar

import msgspec
import pytest
from pydantic import (
    AliasPath,
    AwareDatetime,
    BaseModel,
    ConfigDict,
    Field,
    JsonValue,
    PositiveInt,
    SecretStr,
    create_model,
    field_validator,
)

from dbgrains.json_api.method import to_json
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.plain import as_shown
from dbgrains.serialization.tree import node_of
from tests.support.serialization import count_calls
from tests.unit.serialization.nested_types import as_message, as_result, seen

T = TypeVar("T")

WAYS = pytest.mark.parametrize("way", [as_result, as_message])


class Policy(BaseModel):
    attempts: int = 1


class Exponential(Policy):
    factor: int = 2


class OwnConstructor(BaseModel):
    first: int
    second: int = 2

    def __init__(self, first):
        super().__init__(first=first)


class Numbers(BaseModel):
    policy: Policy

    @field_validator("policy", mode="before")
    @classmethod
    def as_numbers(cls, given):
        return {name: int(text) for name, text in given.items()}


class InMilliseconds(BaseModel):
    model_config = ConfigDict(ser_json_temporal="milliseconds")
    at: AwareDatetime


class Partial(msgspec.Struct):
    policy: Policy
    note: Any = msgspec.UNSET


@WAYS
@pytest.mark.parametrize(
    ("annotation", "default"),
    [
        (Policy, Exponential()),
        (str | Path, Path("a")),
        (Sequence[str], ("a",)),
        (Any, Policy()),
        (BaseModel | None, None),
        (Literal["a"], None),
    ],
)
def test_shared_default_is_unchanged(way, annotation, default):
    settings = create_model("Settings", item=(annotation, default))

    assert seen(way(settings, settings())) == seen(settings())


@WAYS
@pytest.mark.parametrize("model", [OwnConstructor(1), Numbers(policy={}), InMilliseconds(at="1970-03-01T00:00:00Z")])
def test_model_hooks_do_not_alter_value(way, model):
    assert seen(way(type(model), model)) == seen(model)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (tuple[dict[tuple, int], Policy], ({(1, 2): 3}, Policy())),
        (Partial, Partial(Policy())),
        (Counter[PositiveInt], Counter({1: 5})),
    ],
)
def test_union_or_constrained_value_round_trips(annotation, value):
    assert seen(as_result(annotation, value)) == seen(value)


def test_bytearray_round_trips():
    blob = create_model("Blob", data=(bytes, ...))

    assert as_message(blob, blob.model_construct(data=bytearray(b"abcd"))).data == b"abcd"


def test_alias_path_does_not_mutate_model():
    class Nested(BaseModel):
        meta: dict[str, int]
        count: int = Field(validation_alias=AliasPath("meta", "count"))

    model = Nested(meta={"count": 1})
    model.count = 2

    AnnotationCodec(Nested).pack(model)

    assert model.meta == {"count": 1}


class Page(BaseModel, Generic[T]):
    item: T


@dataclasses.dataclass
class Box(Generic[T]):
    page: Page[T]


@dataclasses.dataclass
class Book(Generic[T]):
    pages: list[Page[T]]


def test_generic_class_is_allowed_in_union():
    box, book = Box(Page[Policy](item=Policy())), Book([Page[int](item=1)])

    assert as_result(Box[Policy] | str, box) == box
    assert as_result(Book[int] | str, book) == book


def test_lost_type_argument_reveals_no_secret():
    login = create_model("Login", password=(SecretStr, ...))
    codec = AnnotationCodec(Book[login], adds_web_form=True)

    payload = codec.pack(Book([Page[login](item=login(password="s3"))]))

    assert to_json(as_shown(codec.decode, payload)) == b'{"pages":[{"item":{"password":"**********"}}]}'


def test_consumable_field_is_rejected():
    times = create_model("Times", all=(Iterable[AwareDatetime], ...))

    with pytest.raises(ValueError, match="cannot be encoded"):
        as_result(times, times(all=["2026-01-02T00:00:00Z"]))


OwnJson = TypeAliasType("OwnJson", "list[OwnJson] | None")


@pytest.mark.parametrize("any_json", [JsonValue, OwnJson])
def test_subclass_encodes_as_base_with_json_value(any_json):
    base = create_model("Base", count=(int, 1))
    outer = create_model("Outer", item=(base, ...), data=(any_json, None))
    aliased = create_model("Aliased", __base__=base, count=(int, Field(1, alias="Count")))

    assert as_result(outer, outer(item=aliased(Count=5))).item.count == 5


class AliasedPolicy(Policy):
    attempts: int = Field(1, alias="Attempts")


Policies = TypeAliasType("Policies", "list[Policies] | AliasedPolicy")


@WAYS
def test_subclass_in_string_alias_keeps_class(way):
    outer = create_model("Outer", usual=(Policy, ...), others=(Policies, ...))
    sent = outer(usual=Policy(), others=[AliasedPolicy(Attempts=5)])

    assert way(outer, sent) == sent


@pytest.fixture
def job(monkeypatch):
    """A model whose nested model has a forward reference to a class defined later."""

    class Source(BaseModel, alias_generator=str.upper):
        login: "LateLogin | None" = None  # noqa: F821

    login = create_model("LateLogin", password=(SecretStr, ...), port=(int, 22))
    monkeypatch.setitem(globals(), "LateLogin", login)
    return create_model("Job", __module__=__name__, source=(Source, ...))


@WAYS
def test_nested_model_may_name_later_class(way, job):
    sent = job(source={"LOGIN": {"password": "open sesame"}})

    assert way(job, sent).model_dump(exclude_unset=True) == sent.model_dump(exclude_unset=True)


def test_fresh_receiver_uses_sender_defaults(job):
    payload = msgspec.msgpack.encode({"source": {"LOGIN": {"password": "", "__pydantic_defaults__": {"port": 23}}}})

    assert AnnotationCodec(job).decode(payload).source.login.port == 23


@pytest.mark.parametrize(("name", "value"), [("Dict", {"a": 1}), ("List", [1]), ("Set", {1})])
def test_bare_typing_collection_works(name, value):
    assert as_result(getattr(typing, name), value) == value


def test_list_is_validated_once_and_only_up_to_its_first_error():
    validated = []

    class Count(BaseModel):
        value: int

        @field_validator("value")
        @classmethod
        def check(cls, value):
            validated.append(value)
            if value < 0:
                raise ValueError("it is negative")
            return value

    payload = msgspec.msgpack.encode([{"value": value} for value in (1, -2, -3)])

    with pytest.raises(ValueError, match=r"(?s)it is negative.* - at `\$\[1\]`"):
        AnnotationCodec(list[Count]).decode(payload)
    assert validated == [1, -2]


def test_list_for_web_clients_uses_an_overridden_model_dump():
    class Masked(Policy):
        def model_dump(self, **_):
            return {"attempts": "hidden"}

    assert to_json([Masked()], node_of(list[Masked], is_web=True)) == b'[{"attempts":"hidden"}]'


def test_list_of_models_is_read_and_shown_without_python_code_for_each():
    codec, node = AnnotationCodec(list[Policy]), node_of(list[Policy], is_web=True)

    def calls_for(count):
        payload = codec.pack([Policy(attempts=2)] * count)
        to_json(codec.decode(payload), node)
        return count_calls(lambda: to_json(codec.decode(payload), node))

    assert calls_for(1000) == calls_for(100)
