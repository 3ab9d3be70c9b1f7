"""Values annotated as `Any`, `dict` or `list`. Models deserialize to dicts there, with all their fields."""

import enum
from collections import OrderedDict, deque
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar

import msgspec
import pydantic
import pydantic.dataclasses
import pytest

from dbgrains.json_api.method import to_json
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.plain import as_shown
from dbgrains.state.encoding.codec import StateCodec
from dbgrains.workflows.signal_type import SignalType
from dbgrains.workflows.signal_value import pack_signal
from tests.support.serialization import count_calls, serializer_without

T = TypeVar("T")


class Order(pydantic.BaseModel):
    sku: str
    count: int = 1


class User(pydantic.BaseModel):
    name: str
    note: str = "pays late"
    orders: list[Order] = []
    shown = serializer_without("note")


class Event(pydantic.BaseModel):
    order: Order
    payload: Any = None


@dataclass
class Entry:
    order: Order
    more: dict[str, Any] = field(default_factory=dict)
    about: Any = None


class Pair(NamedTuple):
    order: Order
    other: Any


class Options(TypedDict, total=False):
    order: Order
    other: Any


class Line(msgspec.Struct, frozen=True):
    order: Order
    others: list[list]


class Mixed(pydantic.BaseModel):
    either: Order | dict[str, Any]


class Rate(enum.Enum):
    LOW = 0.07


@dataclass
class Taxed:
    rate: Rate  # msgspec does not support enums of floats, and therefore not this class
    order: Order
    about: Any


@dataclass
class Recent:
    orders: deque[Order]
    others: deque


@dataclass
class Window(Generic[T]):
    latest: deque[T]
    others: deque[Any]
    before: Window[T] | None = None


class Bill(pydantic.BaseModel):
    taxed: Taxed


TEA = Order(sku="tea")
PLAIN = {"sku": "tea", "count": 1}


@pytest.mark.parametrize(
    ("annotation", "value", "arrives"),
    [
        (Any, TEA, PLAIN),
        (dict, {"order": TEA}, {"order": PLAIN}),
        (list[Any] | None, [TEA, 2**80, "a"], [PLAIN, 2**80, "a"]),
        (Event, Event(order=TEA, payload=[TEA]), Event(order=TEA, payload=[PLAIN])),
        (Entry, Entry(TEA, {"a": [TEA]}, TEA), Entry(TEA, {"a": [PLAIN]}, PLAIN)),
        (Pair, Pair(TEA, TEA), Pair(TEA, PLAIN)),
        (Options, {"order": TEA}, {"order": TEA}),
        (Options, {"other": {"a": TEA}}, {"other": {"a": PLAIN}}),
        (Line, Line(TEA, [[TEA]]), Line(TEA, [[PLAIN]])),
        (tuple[Order, dict], (TEA, {"a": TEA}), (TEA, {"a": PLAIN})),
        (dict[str, list[Entry]], {"a": [Entry(TEA, {"b": TEA})]}, {"a": [Entry(TEA, {"b": PLAIN})]}),
        (deque[Any], deque([TEA]), deque([PLAIN])),
        (tuple[Order, OrderedDict[str, Any]], (TEA, OrderedDict(a=TEA)), (TEA, OrderedDict(a=PLAIN))),
        (Taxed, Taxed(Rate.LOW, TEA, TEA), Taxed(Rate.LOW, TEA, PLAIN)),
        (Bill, Bill(taxed=Taxed(Rate.LOW, TEA, TEA)), Bill(taxed=Taxed(Rate.LOW, TEA, PLAIN))),
        (Recent, Recent(deque([TEA]), deque([TEA])), Recent(deque([TEA]), deque([PLAIN]))),
    ],
    ids=str,
)
def test_model_becomes_complete_dict(annotation: Any, value: Any, arrives: Any):
    for adds_web_form in (False, True):
        codec = AnnotationCodec(annotation, adds_web_form=adds_web_form)

        came = codec.decode(codec.pack(value))

        assert came == arrives
        assert type(came) is type(arrives)


def test_excluded_fields_reach_only_grains():
    hidden = {"name": "ada", "orders": [PLAIN]}
    open_ = {"name": "ada", "note": "pays late", "orders": [PLAIN]}
    ada = User(name="ada", orders=[TEA])
    for annotation, value, for_grains, for_clients in [
        (Any, ada, open_, hidden),
        (dict[str, Any], {"users": [ada]}, {"users": [open_]}, {"users": [hidden]}),
        (tuple[Order, Any], (TEA, ada), (TEA, open_), (TEA, hidden)),
        (Event, Event(order=TEA, payload=ada), Event(order=TEA, payload=open_), Event(order=TEA, payload=hidden)),
        (Mixed, Mixed(either={"a": ada}), Mixed(either={"a": open_}), Mixed(either={"a": hidden})),
        (deque[Any], deque([ada]), deque([open_]), deque([hidden])),
        (Taxed, Taxed(Rate.LOW, TEA, ada), Taxed(Rate.LOW, TEA, open_), Taxed(Rate.LOW, TEA, hidden)),
        (User, ada, ada, ada),  # the declared class hides the field itself
    ]:
        codec = AnnotationCodec(annotation, adds_web_form=True)
        payload = codec.pack(value)

        assert codec.decode(payload) == for_grains
        assert as_shown(codec.decode, payload) == for_clients


class Key(pydantic.BaseModel):
    key: pydantic.SecretStr


KEY = Key(key="hunter2")


@pytest.mark.parametrize("options", [{}, {"adds_web_form": True}, {"is_stored": True}])
@pytest.mark.parametrize(
    ("annotation", "value", "path"),
    [
        (Any, KEY.key, ""),
        (Any, KEY, ""),
        (dict[str, Any], KEY.model_dump(), "['key']"),
        (dict, {"keys": ([{KEY.key}],)}, "['keys']"),
        (Event, Event(order=TEA, payload={"key": pydantic.SecretBytes(b"hunter2")}), ".payload"),
        (list[Entry], [Entry(TEA), Entry(TEA, about=Entry(TEA, about=KEY))], "[1].about"),
    ],
)
def test_secret_is_refused(annotation, value, path, options):
    with pytest.raises(ValueError, match="in an untyped position would arrive as clear text") as caught:
        AnnotationCodec(annotation, **options).pack(value)

    assert str(caught.value).endswith(f"at `${path}`" if path else "holds it")
    assert "hunter2" not in str(caught.value)


class Customer(pydantic.BaseModel):
    password: str = pydantic.Field(exclude=True)


@pydantic.dataclasses.dataclass
class Session:
    password: str = pydantic.Field(exclude=True)


@pytest.mark.parametrize("options", [{}, {"adds_web_form": True}, {"is_stored": True}])
@pytest.mark.parametrize("cls", [Customer, Session])
def test_excluded_field_is_refused_unless_its_class_is_annotated(cls, options):
    value = cls(password="hunter2")
    codec = AnnotationCodec(tuple[cls, dict[str, Any]], **options)

    with pytest.raises(ValueError, match=rf"{cls.__name__}\.password.*clear text") as caught:
        codec.pack((value, {"user": [value]}))

    assert "hunter2" not in str(caught.value)
    assert codec.decode(codec.pack((value, {}))) == (value, {})


def test_annotated_secret_is_sent_beside_an_untyped_value():
    codec = AnnotationCodec(tuple[Key, pydantic.SecretStr, Any])

    assert codec.decode(codec.pack((KEY, KEY.key, TEA))) == (KEY, KEY.key, PLAIN)


async def test_large_result_with_hidden_field_is_decoded_for_display():
    codec = AnnotationCodec(list, adds_web_form=True)

    payload = codec.pack([User(name="a" * 200_000)])

    with pytest.raises(ValueError, match="receives this value"):
        await codec.decode_in_parts(payload)


class Login(pydantic.BaseModel):
    password: str
    digest: str
    shown = serializer_without("password", "digest")


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


class Notice(pydantic.BaseModel):
    about: Any


class LoginNotice(Notice):
    about: Login


class Report(pydantic.BaseModel):
    latest: Notice
    logins: list[LoginNotice]


LOGIN = Login(password="secret words", digest="secret digest")
LOGINS = Page[Login](items=[LOGIN])
NOTICE = LoginNotice(about=LOGIN)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (tuple[Page[Any], Page[Login]], (LOGINS, LOGINS)),
        (tuple[Page, Page[Login]], (LOGINS, LOGINS)),
        (tuple[Page[Any], Page[Order] | None], (LOGINS, None)),
        (Page[Page[Any]], Page[Page[Login]](items=[LOGINS])),
        (tuple[Notice, LoginNotice], (NOTICE, NOTICE)),
        (Report, Report(latest=NOTICE, logins=[NOTICE])),
    ],
)
def test_model_as_wider_class_hides_secret(annotation, value):
    codec = AnnotationCodec(annotation, adds_web_form=True)

    payload = codec.pack(value)

    assert b"secret" not in to_json(as_shown(codec.decode, payload))
    assert "{'password': 'secret words', 'digest': 'secret digest'}" in repr(codec.decode(payload))


def test_shared_model_takes_each_declared_class():
    page, codec = Page[Order](items=[TEA]), AnnotationCodec(tuple[Page[Any], Page[Order]])

    wide, narrow = codec.decode(codec.pack((page, page)))

    assert wide.items == [PLAIN]
    assert narrow.items[0].model_fields_set == {"sku"}


def test_union_member_is_not_widened_to_base():
    class Told(Notice):
        kind: Literal["told"] = "told"

    class Entered(Told):
        kind: Literal["entered"] = "entered"
        about: Login

    codec = AnnotationCodec(Annotated[Told | Entered, pydantic.Field(discriminator="kind")], adds_web_form=True)

    assert as_shown(codec.decode, codec.pack(Entered(about=LOGIN))) == Entered(about=LOGIN)


def test_subclass_read_via_base_hides_secrets():
    class Chooser(Notice):
        @pydantic.model_validator(mode="wrap")
        @classmethod
        def choose(cls, value, read):
            return Chosen.model_validate(value) if cls is Chooser else read(value)

    class Chosen(Chooser):
        about: Login

    codec, chosen = AnnotationCodec(tuple[Chooser, Chosen], adds_web_form=True), Chosen(about=LOGIN)

    assert as_shown(codec.decode, codec.pack((chosen, chosen))) == (chosen, chosen)


def test_found_in_generic_dataclass_with_deque():
    codec = AnnotationCodec(tuple[Window[Login], Collection[Window[Any]]], adds_web_form=True)
    inner = Window(deque([LOGIN]), deque([LOGIN]))
    window = Window(deque([LOGIN]), deque([TEA]), inner)

    payload = codec.pack((window, [window]))

    narrow, [wide] = codec.decode(payload)
    assert (narrow.latest, narrow.others) == (deque([LOGIN]), deque([PLAIN]))
    assert wide.latest == deque([{"password": "secret words", "digest": "secret digest"}])
    assert b"secret" not in to_json(as_shown(codec.decode, payload))


@pytest.mark.parametrize("step", ["result", "response", "state"])
def test_json_data_runs_no_python_code_for_each_object(step):
    annotation = list[dict[str, Any]]
    encode = {
        "result": AnnotationCodec(annotation, adds_web_form=True).pack,
        "response": to_json,
        "state": StateCodec("state", annotation).encode_and_copy,
    }[step]

    def calls_for(count):
        rows = [{"id": number, "tags": ["a"]} for number in range(count)]
        encode(rows)
        return count_calls(lambda: encode(rows))

    assert calls_for(1000) == calls_for(100)


@pydantic.dataclasses.dataclass
class Remark:
    text: str | None = pydantic.Field(exclude_if=lambda text: text is None or text.startswith("internal"))


class Remarks(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Remark]


def test_exclude_if_is_refused_only_where_it_hides_data():
    codec = AnnotationCodec(dict[str, Any])

    came = codec.decode(codec.pack({"remarks": [Remark("fine"), Remark(None)]}))

    assert came == {"remarks": [{"text": "fine"}, {"text": None}]}
    with pytest.raises(ValueError, match=r"Remark\.text is hidden by `exclude_if`"):
        codec.pack({"remarks": [Remark("fine"), Remark("internal: late")]})


def test_exclude_if_is_accepted_in_typed_extra_fields_and_in_a_signal():
    remark, codec = Remark("internal: late"), AnnotationCodec(Remarks, adds_web_form=True)

    payload = codec.pack(Remarks(first=remark))

    assert codec.decode(payload).first == remark
    assert b"internal" not in to_json(as_shown(codec.decode, payload))
    assert SignalType("remark", Remark).decode(pack_signal(remark), None) == remark


@dataclass
class Session:
    user: str
    token: Annotated[str, pydantic.Field(exclude=True)]


@dataclass
class Review:
    user: str
    token: str = pydantic.Field(exclude_if=bool)


class Visit(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Session]
    review: Review
    more: Any


@pytest.mark.parametrize("cls", [Session, Review])
def test_an_ordinary_dataclass_that_excludes_a_field_needs_its_annotation(cls):
    value = cls("ada", "private")
    visit = Visit(review=Review("ada", "private"), more=1, last=Session("ada", "private"))

    with pytest.raises(ValueError, match=rf"{cls.__name__}\.token .* in an untyped position"):
        AnnotationCodec(dict[str, Any], adds_web_form=True).pack({"found": value})
    for annotation, typed in [(cls | list[Any], value), (Visit, visit)]:
        codec = AnnotationCodec(annotation, adds_web_form=True)
        assert codec.decode(codec.pack(typed)) == typed
    assert SignalType("found", cls).decode(pack_signal(value), None) == value
