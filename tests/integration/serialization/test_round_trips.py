"""No value changes silently: it round-trips, is rejected, logs a warning, or changes as documented."""

import dataclasses
import datetime
import enum
from collections import OrderedDict, deque
from typing import Annotated, Any, Generic, TypeVar

import pytest
from pydantic import (
    AwareDatetime,
    Base64Bytes,
    BaseModel,
    BeforeValidator,
    Field,
    PlainSerializer,
    RootModel,
    SecretStr,
    SkipValidation,
    field_validator,
    model_validator,
)
from pydantic.alias_generators import to_camel
from structlog.testing import capture_logs

from dbgrains import DbgrainsError, Grain, State
from dbgrains.json_api.method import to_json
from dbgrains.serialization import large_values
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.message_copy import copied
from dbgrains.serialization.plain import as_shown
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support import sample_values as zoo
from tests.support.serialization import model_as_json, model_from_json, reset_warnings, serializer_without

T = TypeVar("T")

CASES = {"same": zoo.SAME, "refused": zoo.REFUSED, "warned": zoo.WARNED, "documented": zoo.DOCUMENTED}

ALLOWED = {"same": {"same"}, "refused": {"refused"}, "warned": {"warned"}, "documented": {"same", "changed"}}

EXCEPTIONS = {
    ("Based", "result"): {"warned"},
    ("Midnight", "message"): {"same"},
}

NO_MESSAGES = (zoo.Bill, zoo.Node, zoo.Price, zoo.Receipt, zoo.TaxedPages, zoo.Settings, zoo.Session, zoo.Fee)
"""Classes with fields that only the methods of grains take."""


def described(value: Any) -> Any:
    """All observable properties of a value, computed without the comparison under test."""
    if isinstance(value, BaseModel):
        names = type(value).model_fields
        content = [described(getattr(value, name)) for name in names], value.model_extra, value.model_fields_set
    elif dataclasses.is_dataclass(value):
        content = [described(getattr(value, field.name)) for field in dataclasses.fields(value)]
    elif isinstance(value, list | tuple | deque | dict):
        items = value.items() if isinstance(value, dict) else value
        content = list(map(described, items)), getattr(value, "__dict__", None)
    elif isinstance(value, SecretStr):
        content = value.get_secret_value()
    elif isinstance(value, datetime.datetime):
        content = value.isoformat()
    else:
        content = repr(value) if isinstance(value, float) else value
    return type(value), content


def keeper(number: int, value: Any, got: list[Any]) -> Any:
    async def take(self, value):
        got.append(value)

    async def give(self):
        return value

    async def save(self) -> None:
        await self.kept.save(value)
        self.context.deactivate()

    async def look(self) -> None:
        got.append(self.kept.value)

    async def on_receive(self, message):
        got.append(message)
        return True

    take.__annotations__, give.__annotations__ = {"value": type(value), "return": None}, {"return": type(value)}
    methods = {method.__name__: method for method in (take, give, save, look, on_receive)}
    return type(f"Keeper{number}", (Grain,), methods | {"kept": State(type(value), default=None)}, transactional=False)


@pytest.mark.gate
async def test_no_value_changes_silently(monkeypatch: pytest.MonkeyPatch):
    got: list[Any] = []
    values = [(expected, value) for expected, some in CASES.items() for value in some]
    kinds = [keeper(number, value, got) for number, (_, value) in enumerate(values)]
    messages = {type(value) for _, value in values} - set(NO_MESSAGES)

    async def argument(kind, value):
        await cluster.client.grain(kind, "a").take(value)
        return got.pop()

    async def result(kind, _):
        return await cluster.client.grain(kind, "a").give()

    async def message(kind, value):
        await cluster.client.request("a", kind.contract().kind, value)
        return got.pop()

    async def large_value(_, value):
        codec = AnnotationCodec(type(value))
        payload = codec.pack(value)
        with monkeypatch.context() as patch:
            patch.setattr(large_values, "PART_BYTES", 0)
            return await codec.decode_in_parts(payload) if codec.has_parts else codec.decode(payload)

    async def state(kind, _):
        await cluster.members[0].grain(kind, "a").save()
        await cluster.members[0].grain(kind, "a").look()
        return got.pop()

    async def outcome(way, kind, value) -> str:
        reset_warnings()
        with capture_logs() as logs:
            try:
                is_same = described(await way(kind, value)) == described(value)
            except (DbgrainsError, ValueError) as error:
                return "refused" if "would" in str(error) else str(error)
        if any("does not round-trip" in one["event"] for one in logs):
            return "warned for nothing" if is_same else "warned"
        return "same" if is_same else "changed"

    wrong = []
    async with cluster_of(1, kinds=kinds, messages=list(messages), client=True) as cluster:
        for kind, (expected, value) in zip(kinds, values, strict=True):
            for way in (argument, result, message, large_value, state):
                if way is message and type(value) not in messages:
                    continue
                allowed = EXCEPTIONS.get((type(value).__name__, way.__name__), ALLOWED[expected])
                if way is state and expected == "documented":
                    allowed = allowed | {"refused", "warned"}
                if (found := await outcome(way, kind, value)) not in allowed:
                    wrong.append(f"{type(value).__name__} as {way.__name__}: {found}")

    assert not wrong, "\n".join(wrong)


def test_nested_models_avoid_backtracking():
    checks = []

    class Link(zoo.Login):
        before: "Link | None" = None

        def model_post_init(self, _):
            checks.append(1)

    chain = None
    for _ in range(12):
        chain = Link(password="s3", before=chain)
    codec = AnnotationCodec(Link)

    came = codec.decode(codec.pack(chain))

    assert came == chain
    assert len(checks) < 2**11


@pytest.mark.parametrize(
    ("value", "left_out"),
    [
        (zoo.Patient(ssn="123-45"), []),
        (zoo.Patient(ssn="123-45", pin="77"), [["pin"]]),
        (zoo.Insured(ssn="123-45", age=40), [["age"]]),
    ],
)
def test_encrypting_serializer_runs_and_skipped_one_logs(value, left_out):
    reset_warnings()
    codec = AnnotationCodec(type(value), is_stored=True, writes_defaults=True)

    with capture_logs() as logs:
        payloads = [codec.pack(value), codec.pack(value), model_as_json(value)]

    assert not any(b"123-45" in payload for payload in payloads)
    assert dict(codec.decode(payloads[0])) == dict(value)
    assert [one["fields"] for one in logs if "without their serializer" in one["event"]] == left_out


class Number(BaseModel):
    number: str


class MaskedNumber(zoo.Card, Number):
    pass


def for_grains_and_web(annotation: Any, value: Any) -> tuple[Any, bytes]:
    codec = AnnotationCodec(annotation, adds_web_form=True)
    payload = codec.pack(value)
    return codec.decode(payload), to_json(as_shown(codec.decode, payload))


def test_web_view_honors_subclass_masking():
    card = MaskedNumber(number="4111111111111234", tags="a")

    assert for_grains_and_web(list[Number], [card])[1] == b'[{"number":"****1234"}]'
    assert for_grains_and_web(MaskedNumber, card) == (card, b'{"number":"****1234","tags":"a"}')


class Remark(BaseModel):
    text: str = "fine"
    note: str = "s3"
    shown = serializer_without("note")


def test_models_in_extras_round_trip_and_hide_excluded_fields():
    came, shown = for_grains_and_web(zoo.Envelope[int], zoo.Envelope[int](content=1, more=Remark()))

    assert came.more == {"text": "fine", "note": "s3"}
    assert shown == b'{"content":1,"more":{"text":"fine"}}'


def test_subclass_secrets_do_not_leak_as_extras():
    class Public(BaseModel, extra="allow"):
        name: str

    class Stored(Public):
        password: SecretStr
        salt: str = Field(exclude=True)
        age: int

    came, shown = for_grains_and_web(Public, Stored(name="ada", password="s3", salt="x", age=36, more=1))

    assert came.model_extra == {"age": 36, "more": 1}
    assert shown == b'{"name":"ada","more":1}'


def test_typed_extras_round_trip():
    class Remarks(BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, Remark]

    came, _ = for_grains_and_web(Remarks, Remarks(first=Remark(note="late")))

    assert came.first == Remark(text="fine", note="late")


async def test_subclass_keeps_overridden_fields():
    class Account(BaseModel, extra="forbid"):
        user_name: str = ""
        role: str = "member"

    class Guest(Account, alias_generator=to_camel):
        role: str = "guest"
        visits: int = 0

    class Door(Grain):
        async def enter(self, account: Account) -> str:
            return f"{account.user_name} {account.role}"

    async with cluster_of(1, kinds=[Door]) as cluster:
        assert await cluster.members[0].grain(Door, "a").enter(Guest(userName="bob")) == "bob guest"


def test_subclass_aliases_survive_in_message():
    class Limits(BaseModel):
        items_max: int = 10

    class Asked(Limits, alias_generator=to_camel):
        reason: str = ""

    class Changed(BaseModel):
        limits: Limits

    asked = Asked(itemsMax=3)

    assert model_from_json(Changed, model_as_json(Changed(limits=asked))).limits == Limits(items_max=3)
    assert for_grains_and_web(Limits, asked)[0] == Limits(items_max=3)


@pytest.mark.parametrize("annotation", [zoo.Envelope, zoo.Envelope[Any]])
def test_web_view_masks_open_generic(annotation):
    came, shown = for_grains_and_web(annotation, zoo.Envelope[Remark](content=Remark()))

    assert came.content["note"] == "s3"
    assert shown == b'{"content":{"text":"fine"}}'


def test_bare_generic_takes_annotated_parameters():
    class Change(BaseModel):
        at: datetime.datetime
        email: str | None = None
        secret: SecretStr

    change = Change(at="2026-01-02T01:00:00+09:00", secret="s3")
    sent = zoo.Envelope(content=change)

    came, shown = for_grains_and_web(zoo.Envelope[Change], sent)

    assert came.content.model_fields_set == {"at", "secret"}
    assert came.content.secret.get_secret_value() == "s3"
    assert shown == b'{"content":{"at":"2026-01-02T01:00:00+09:00","email":null,"secret":"**********"}}'
    assert type(sent) is zoo.Envelope
    with pytest.raises(ValueError, match="clear text"):
        for_grains_and_web(zoo.Envelope[dict], sent)


def test_bare_generic_picks_matching_parameters():
    class Change(BaseModel):
        at: datetime.datetime
        email: str | None = None

    change = Change(at="2026-01-02T01:00:00+09:00")
    contents = [change, change.at, 1, "a"]
    annotation = tuple[tuple(zoo.Envelope[type(content)] for content in contents)]

    came, _ = for_grains_and_web(annotation, tuple(zoo.Envelope(content=content) for content in contents))

    assert described([one.content for one in came]) == described(contents)


def test_encryption_applies_in_lists_and_optionals():
    sealed = Annotated[
        str,
        PlainSerializer(lambda text: f"sealed {text[::-1]}"),
        BeforeValidator(lambda text: text[:6:-1] if text.startswith("sealed ") else text),
    ]

    class Person(BaseModel):
        number: sealed | None
        earlier: list[sealed]

    person, codec = (
        Person(number="1234", earlier=["1234"]),
        AnnotationCodec(Person, is_stored=True, writes_defaults=True),
    )

    assert b"1234" not in codec.pack(person)
    assert codec.decode(codec.pack(person)) == person


def test_validator_chosen_subclass_keeps_fields():
    class Payment(BaseModel):
        fee_cents: int = 0

        @model_validator(mode="wrap")
        @classmethod
        def choose(cls, plain, read):
            return Card.model_validate(plain) if cls is Payment and isinstance(plain, dict) else read(plain)

    class Card(Payment, alias_generator=to_camel):
        cents: int = 0

    assert for_grains_and_web(Payment, Card(feeCents=3, cents=500))[0] == Card(feeCents=3, cents=500)


def test_validator_sees_subclass_defaults():
    class Payment(BaseModel):
        kind: str = "cash"

        @model_validator(mode="wrap")
        @classmethod
        def choose(cls, plain, read):
            is_card = cls is Payment and isinstance(plain, dict) and plain.get("kind") == "card"
            return Card.model_validate(plain) if is_card else read(plain)

    class Card(Payment):
        kind: str = "card"
        cents: int

    assert described(for_grains_and_web(Payment, Card(cents=500))[0]) == described(Card(cents=500))


def test_web_view_honors_parameter_masking():
    masked = Annotated[str, PlainSerializer(lambda _: "****"), BeforeValidator(str)]

    assert for_grains_and_web(zoo.Envelope, zoo.Envelope[masked](content="1234"))[1] == b'{"content":"****"}'


def test_recursive_generic_keeps_secrets():
    class Tree(BaseModel, Generic[T]):
        content: T
        branches: "list[Tree[T]]" = []

    cls = Tree[zoo.Password]
    tree = cls(content=zoo.PASSWORD, branches=[cls(content=zoo.PASSWORD)])

    came, shown = for_grains_and_web(cls, tree)

    assert described(came) == described(tree)
    assert b"s3" not in shown


def test_optional_serializer_does_not_round_under_any():
    class Price(BaseModel):
        amount: Annotated[float, PlainSerializer(lambda amount: round(amount, 2)), BeforeValidator(float)] | None

    assert for_grains_and_web(Any, Price(amount=1.2345))[0] == {"amount": 1.2345}


def test_copy_keeps_cache_order_and_tuple_members():
    class Cache(OrderedDict):
        def __setitem__(self, key, value):
            super().__setitem__(key, value)
            self.move_to_end(key)

    class Corner(zoo.Point, enum.Enum):
        TOP = (0, 0)

    cache = Cache(a=[1], b=[2], c=[Corner.TOP])

    came = copied(cache)

    assert came == cache
    assert came["c"] is not cache["c"]
    assert came["c"][0] is Corner.TOP


class Friend(Grain):
    async def ping(self) -> None: ...


class Invitation(BaseModel):
    friend: Friend
    text: zoo.Stripped


async def test_grain_reference_is_not_change():
    async with cluster_of(1, kinds=[Friend]) as cluster:
        invitation = Invitation(friend=cluster.members[0].grain(Friend, "a"), text="come")

        with capture_logs() as logs:
            AnnotationCodec(Invitation).pack(invitation)

    assert logs == []


class Logged(BaseModel):
    fee_cents: int = 0
    more: Any = None

    @model_validator(mode="wrap")
    @classmethod
    def log(cls, plain, read):
        return read(plain)


def test_unchosen_subclass_is_encoded_as_base():
    class Camel(Logged, alias_generator=to_camel):
        pass

    class Narrow(Logged):
        more: Remark

    came, shown = for_grains_and_web(Logged, Narrow(more=Remark()))

    assert for_grains_and_web(Logged, Camel(feeCents=3))[0] == Logged(fee_cents=3)
    assert came.more == {"text": "fine", "note": "s3"}
    assert b"s3" not in shown


def test_model_validate_chosen_subclass_keeps_fields():
    class Payment(BaseModel):
        fee_cents: int = 0

        @classmethod
        def model_validate(cls, plain, **options):
            return Card.model_validate(plain) if cls is Payment else super().model_validate(plain, **options)

    class Card(Payment, alias_generator=to_camel):
        pass

    assert for_grains_and_web(Payment, Card(feeCents=3))[0] == Card(feeCents=3)


def test_aliased_subclass_with_union_keeps_base_fields():
    class Returned(Logged, alias_generator=to_camel):
        reason: zoo.Refund | zoo.Cancel = zoo.Refund.DAMAGED

    assert for_grains_and_web(Logged, Returned(feeCents=3))[0] == Logged(fee_cents=3)
    assert for_grains_and_web(Logged, Returned(more=1))[0] == Logged(more=1)


def test_nested_subclasses_avoid_backtracking():
    checks = []

    class Link(BaseModel):
        link_before: "Link | None" = None

        def model_post_init(self, _):
            checks.append(1)

    class Camel(Link, alias_generator=to_camel):
        pass

    chain = expected = None
    for _ in range(12):
        chain, expected = Camel(linkBefore=chain), Link(link_before=expected)

    assert for_grains_and_web(Link, chain)[0] == expected
    assert len(checks) < 2**11


def test_excluded_pydantic_fields_arrive_but_are_hidden():
    class Upload(BaseModel):
        at: AwareDatetime | None = Field(None, exclude=True)
        content: Base64Bytes = Field(exclude=True)
        unchecked: SkipValidation[bytes] = Field(exclude=True)

    upload = Upload(at="2026-01-02T01:00:00+09:00", content=b"YWJj", unchecked=b"a")

    came, shown = for_grains_and_web(Upload, upload)

    assert described(came) == described(upload)
    assert shown == b"{}"


def test_excluded_datetime_validates_as_datetime():
    class Upload(BaseModel):
        at: AwareDatetime = Field(exclude=True)

        @field_validator("at", mode="before")
        @classmethod
        def in_utc(cls, at):
            return at.astimezone(datetime.UTC)

    upload = Upload(at=datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC))

    assert for_grains_and_web(Upload, upload)[0] == upload


def test_nested_bare_generics_avoid_backtracking():
    checks = []

    class Thread(BaseModel, Generic[T]):
        content: T
        answers: "list[Thread[T]]" = []

        def model_post_init(self, _):
            checks.append(1)

    thread = Thread(content=None)
    for _ in range(12):
        thread = Thread(content=None, answers=[thread])

    AnnotationCodec(Thread[tuple[AwareDatetime, Number] | None]).pack(thread)

    assert len(checks) < 2**10


def test_subclass_default_fills_required_field():
    class Event(BaseModel):
        kind: str

    class Paid(Event):
        kind: str = "paid"

    assert for_grains_and_web(Event, Paid())[0].kind == "paid"


def test_pydantic_only_root_round_trips():
    moments = RootModel[dict[str, AwareDatetime]]({"opens": "2026-01-02T09:00:00+09:00"})
    content = RootModel[Base64Bytes](b"WVdKalpBPT0=")

    assert for_grains_and_web(type(moments), moments)[1] == b'{"opens":"2026-01-02T09:00:00+09:00"}'
    assert for_grains_and_web(type(content), content)[0] == content


def test_subclass_default_fills_pydantic_only_field():
    end = datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)

    class Offer(BaseModel):
        ends_at: AwareDatetime | None = None

    class WinterSale(Offer):
        ends_at: AwareDatetime | None = end

    assert for_grains_and_web(Offer, WinterSale())[0].ends_at == end
