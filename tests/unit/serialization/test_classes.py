"""Each construct of the running interpreter is either supported or refused, so a new Python cannot add a third case."""

import builtins
import collections
import collections.abc
import datetime as dt
import inspect
import types
import typing
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from dbgrains import ConfigError, SerializationError
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization import classes
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.message_copy import copied
from dbgrains.state.encoding.codec import StateCodec

MODULES = (builtins, collections, collections.abc, types, typing)

CONSTRUCTS = {
    f"{module.__name__}.{name}": getattr(module, name)
    for module in MODULES
    for name in getattr(module, "__all__", dir(module))
    if not name.startswith("_") and name in vars(module) and name != "ByteString"  # it warns of its removal
}

CLASSES = {
    name: one for name, one in CONSTRUCTS.items() if isinstance(one, type) and not issubclass(one, BaseException)
}

MORNING = dt.datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))


@dataclass(frozen=True)
class Receipt:
    """Arrives whole only through the conversions."""

    cents: int = field(default=0, metadata={"stored_as": "amount"})
    at: dt.datetime | None = None


@pydantic.dataclasses.dataclass(frozen=True)
class Login:
    token: str = pydantic.Field(exclude=True)


RECEIPT = Receipt(500, MORNING)


def holding(cls, part):
    """The objects of `cls` that its constructor makes from `part`, in a list or a dict."""
    made = []
    for arguments in ([[part]], [{"a": part}], [None, {"a": part}]):
        with suppress(Exception):
            if type(one := cls(*arguments)) is cls is not str and repr(part) in repr(one):
                made.append(one)
    return made


HOLDERS = [name for name, cls in CLASSES.items() if holding(cls, RECEIPT)]


def receipts_in(value):
    if isinstance(value, Receipt):
        return [(value.cents, value.at.tzinfo)] if value.at else []  # an unrelated dict gives the defaults
    if isinstance(value, str) or not isinstance(value, collections.abc.Iterable):
        return []
    return [one for part in (value.values() if isinstance(value, Mapping) else value) for one in receipts_in(part)]


def test_the_search_finds_the_containers():
    assert {"builtins.frozendict", "builtins.set", "collections.ChainMap", "types.MappingProxyType"} <= set(HOLDERS)


def test_every_collection_is_in_the_table():
    collections_ = [cls for cls in CLASSES.values() if issubclass(cls, collections.abc.Collection)]
    concrete = [cls for cls in collections_ if not inspect.isabstract(cls)]

    assert [cls for cls in concrete if classes.form_of(cls) is classes.Form.UNKNOWN] == [types.FrameLocalsProxyType]


def test_every_class_that_msgspec_supports_is_in_the_table():
    supported = []
    for cls in CLASSES.values():
        with suppress(TypeError):
            if not isinstance(msgspec.inspect.type_info(cls), msgspec.inspect.CustomType | msgspec.inspect.AnyType):
                supported += [] if inspect.isabstract(cls) else [cls]

    assert frozendict in supported
    assert [cls for cls in supported if classes.form_of(cls) in (classes.Form.UNKNOWN, classes.Form.REFUSED)] == []


@pytest.mark.parametrize("name", HOLDERS)
def test_no_container_takes_a_secret_past_the_checks(name):
    for secret in (pydantic.SecretStr("s3"), Login("s3")):
        for value in holding(CLASSES[name], secret):
            with pytest.raises(ValueError, match="cannot be encoded"):
                AnnotationCodec(Any, adds_web_form=True).pack(value)


@pytest.mark.parametrize("name", HOLDERS)
def test_no_container_takes_its_parts_past_the_conversions(name):
    annotations = [Mapping[str, Receipt], list[Receipt], dict[str, Receipt] | str, list[Receipt] | int]
    for value in holding(CLASSES[name], RECEIPT):
        for codec in map(AnnotationCodec, annotations):
            with suppress(ValueError):
                assert receipts_in(codec.decode(codec.pack(value))) == [(500, MORNING.tzinfo)]


def annotations_with(construct):
    """`construct` around a `Receipt`: bare, as the field of a dataclass, and as the item of a TypedDict."""
    for arguments in (Receipt, (str, Receipt), (Receipt, ...)):
        with suppress(Exception):
            annotation = construct[arguments]
            yield annotation, lambda value: value
            yield typing.TypedDict("Item", {"a": annotation}), lambda value: {"a": value}
            holder = make_dataclass("Holder", [("a", annotation)])
            yield holder, holder


@pytest.mark.gate
def test_every_annotation_converts_its_argument_or_is_refused():
    values = [RECEIPT, *(one for name in HOLDERS for one in holding(CLASSES[name], RECEIPT))]
    supported, wrong = set(), set()
    for name, construct in CONSTRUCTS.items():
        for annotation, wrap in annotations_with(construct):
            try:
                codec = AnnotationCodec(annotation)
            except TypeError:
                continue
            for value in values:
                with suppress(ValueError, TypeError):
                    came = codec.decode(codec.pack(wrap(value)))
                    if found := receipts_in(getattr(came, "a", came)):  # an untyped position has none
                        (supported if found == [(500, MORNING.tzinfo)] else wrong).add(name)

    assert wrong == set()
    assert {"builtins.frozendict", "typing.ReadOnly", "typing.Final", "collections.deque"} <= supported


def test_every_bare_construct_is_supported_or_refused_where_it_is_declared():
    supported = set()
    for name, construct in CONSTRUCTS.items():
        with suppress(ConfigError):
            StateCodec("state", construct)
            supported.add(name.rpartition(".")[2].lower())

    scalars = {"none", "nonetype", "bool", "int", "float", "str", "text", "bytes", "bytearray", "memoryview"}
    mappings = {"dict", "frozendict", "ordereddict", "counter", "mapping", "mutablemapping"}
    sequences = {"list", "tuple", "deque", "sequence", "mutablesequence", "collection", "iterable"}
    sets = {"set", "frozenset", "abstractset", "mutableset"}
    assert supported == scalars | mappings | sequences | sets | {"any", "object", "anystr"}


@pytest.fixture
def table_without_frozendict(monkeypatch):
    """The table as the next Python finds it, which has a container that msgspec encodes."""
    monkeypatch.setattr(classes, "MAPPINGS", (dict,))
    monkeypatch.setattr("dbgrains.serialization.nodes.MAPPINGS", (dict,))
    monkeypatch.setattr("dbgrains.serialization.tree.MAPPINGS", (dict,))
    classes.form_of.cache_clear()
    yield
    classes.form_of.cache_clear()


@pytest.mark.usefixtures("table_without_frozendict")
@pytest.mark.parametrize("annotation", [Any, Mapping[str, Receipt], dict[str, Receipt] | str])
def test_an_unknown_class_is_refused_although_msgspec_encodes_it(annotation):
    class Novelty(frozendict):
        pass

    with pytest.raises(ValueError, match="Novelty cannot be encoded"):
        AnnotationCodec(annotation).pack(Novelty(a=RECEIPT))


@pytest.mark.usefixtures("table_without_frozendict")
def test_a_message_cannot_have_an_unknown_class_that_msgspec_encodes():
    with pytest.raises((ConfigError, SerializationError), match="frozendict"):
        Serializers().register(make_dataclass("Sent", [("limits", frozendict[str, int])]))


@pytest.mark.parametrize(
    ("value", "remedy"), [(range(3), "use a list"), (types.MappingProxyType({}), "use a dict or a frozendict")]
)
def test_a_refusal_names_the_remedy(value, remedy):
    with pytest.raises(ValueError, match=remedy):
        AnnotationCodec(Any).pack(value)


def test_a_serializer_may_write_a_class_that_the_table_lacks():
    class Grid(pydantic.BaseModel, arbitrary_types_allowed=True):
        rows: range

        @pydantic.field_serializer("rows")
        def as_number(self, rows):
            return len(rows)

        @pydantic.field_validator("rows", mode="before")
        @classmethod
        def from_number(cls, rows):
            return range(rows) if isinstance(rows, int) else rows

    codec = AnnotationCodec(dict[str, Any])

    assert codec.decode(codec.pack({"grid": Grid(rows=3)})) == {"grid": {"rows": 3}}


def test_a_local_message_does_not_share_the_parts_of_a_frozendict():
    constant, sent = frozendict(a=(1, 2)), frozendict(tags=["a"])

    came = copied(sent)
    sent["tags"].append("b")

    assert (type(came), came) == (frozendict, {"tags": ["a"]})
    assert copied(constant) is constant
