"""What is accepted comes back the same, on every route. The rest is refused where it enters."""

import asyncio
import dataclasses
import datetime as dt
import random
import re
from collections.abc import Mapping
from decimal import Decimal
from functools import cache
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, ReadOnly, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pendulum
import pydantic
import pytest
from dateutil import tz

from dbgrains import ClusterConfig, DbgrainsError, Grain, LeaseConfig, State, StateMap, workflow
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.parameters import thorough_after_first

PATIENT = ClusterConfig(request_timeout_s=60, lease=LeaseConfig(ttl_s=30.0, margin_s=4.0, quarantine_s=30.0))
"""With this many classes, a garbage collection on a busy machine can outlast the usual lease of tests."""

ZONES = [ZoneInfo(name) for name in ("Europe/Berlin", "Europe/London", "America/St_Johns", "Australia/Lord_Howe")]

CHANGES_OF_CLOCKS = [
    dt.datetime.fromisoformat(text)
    for text in ("2027-03-28T02:30", "2027-10-31T02:30", "2027-10-31T01:30", "2027-11-07T01:30", "1880-01-01T12:00")
]
"""Times that one of the zones skips or repeats, and one at which their offsets had seconds."""


class Precise(dt.datetime):
    """Has nanoseconds, as the timestamps of pandas do."""

    nanosecond = 7


class Tagged(dict):
    owner = ""


class Refused(NamedTuple):
    """A value that no route can keep."""

    value: object


def a_datetime(draw):
    naive = dt.datetime.fromisoformat("2026-01-01") + dt.timedelta(microseconds=draw.randrange(10**14))
    naive = draw.choice([naive, naive.replace(microsecond=0), *CHANGES_OF_CLOCKS]).replace(fold=draw.randrange(2))
    offset = dt.timezone(dt.timedelta(minutes=15 * draw.randint(-48, 56)))
    return draw.choice(
        [
            naive,
            *(naive.replace(tzinfo=zone) for zone in ZONES),
            naive.replace(tzinfo=offset, fold=0),
            naive.replace(tzinfo=dt.UTC, fold=0),
            naive.replace(tzinfo=tz.gettz("UTC"), fold=0),
            pendulum.datetime(2027, 3, 27, 9, tz="Europe/Berlin"),
            Refused(naive.replace(tzinfo=tz.gettz("Europe/Berlin"))),
            Refused(naive.replace(tzinfo=dt.timezone(dt.timedelta(seconds=30)))),
            Refused(Precise(2027, 1, 1, tzinfo=draw.choice([dt.UTC, offset, *ZONES]))),
        ]
    )


def a_time(draw):
    naive = dt.time(draw.randrange(24), draw.randrange(60), fold=draw.randrange(2))
    offset = naive.replace(tzinfo=dt.timezone(dt.timedelta(hours=9)), fold=0)
    return draw.choice([naive, offset, Refused(naive.replace(tzinfo=ZONES[0]))])


def a_tagged_dict(draw):
    value = Tagged(count=draw.randrange(9))
    if draw.randrange(2):
        return value
    value.owner = "ada"
    return Refused(value)


def a_text(draw):
    return draw.choice(
        ["", "grüße", "2027-03-27T09:00:00.000000000955703785+01:00", "2027-03-27T09:00:00.00000000095571"]
    )


LEAVES = {
    dt.datetime: a_datetime,
    dt.time: a_time,
    dt.date: lambda draw: dt.date.fromordinal(draw.randint(1, 3_000_000)),
    dt.timedelta: lambda draw: dt.timedelta(microseconds=draw.randint(-(10**15), 10**15)),
    Decimal: lambda draw: Decimal(draw.randrange(10**6)).scaleb(-draw.randrange(5)),
    UUID: lambda draw: UUID(int=draw.getrandbits(128)),
    int: lambda draw: draw.randint(-(2**63), 2**63),
    float: lambda draw: draw.choice([-0.0, 1.0, draw.random()]),
    str: a_text,
    Tagged: a_tagged_dict,
    re.Pattern: lambda draw: draw.choice([re.compile("(?i)spam"), Refused(re.compile("spam", re.IGNORECASE))]),
    pydantic.SecretStr: lambda draw: pydantic.SecretStr(str(draw.random())),
}

BECOME_TEXT = (dt.datetime, dt.time, dt.date, dt.timedelta, Decimal, UUID)
"""In an untyped position of a call or message, as the manual says. An aware datetime does so only in JSON."""


class Shape(NamedTuple):
    annotation: Any
    wrap: Any
    unwrap: Any


def holder(cls):
    return Shape(cls, lambda value: cls(item=value), lambda value: value.item)


def model(name, **fields):
    config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    return pydantic.create_model(name, __config__=config, **fields)


def tagged_union(leaf):
    """Each member has a datetime that the other lacks."""
    since = (dt.datetime, dt.datetime(2027, 1, 1, tzinfo=ZONES[0]))
    first = model("First", kind=(Literal["first"], "first"), since=since)
    second = model("Second", kind=(Literal["second"], "second"), since=since, item=(leaf, ...))
    annotation = Annotated[first | second, pydantic.Field(discriminator="kind")]
    return Shape(annotation, lambda value: second(item=value, since=since[1]), lambda value: value.item)


def item_of(annotation, create=dict, **others):
    return Shape(annotation, lambda value: create(others, item=value), lambda value: value["item"])


def with_missing(cls):
    """The shape of a class whose field `absent` must arrive as MISSING."""
    return holder(cls)._replace(unwrap=lambda value: value.item if value.absent is pydantic.MISSING else value)


def or_missing(leaf):
    return leaf | pydantic.MISSING, pydantic.MISSING


def with_class_variable(leaf):
    fields = [("item", leaf), ("log", ClassVar["OnlyForTypeCheckers"], None)]  # noqa: F821
    return holder(dataclasses.make_dataclass("Record", fields))


def frozen_in_model(leaf):
    cls = model("Model", entries=(frozendict[str, leaf], ...))
    return Shape(cls, lambda value: cls(entries=frozendict(a=value)), lambda value: value.entries["a"])


SHAPES = {
    "frozendict": lambda leaf: item_of(frozendict[str, leaf], frozendict),
    "frozendict as a mapping": lambda leaf: item_of(Mapping[str, leaf], frozendict),
    "frozendict in a model": frozen_in_model,
    "extra items": lambda leaf: item_of(TypedDict("Open", {"name": str}, extra_items=leaf), name="a"),
    "closed": lambda leaf: item_of(TypedDict("Closed", {"item": ReadOnly[leaf]}, closed=True)),
    "missing in a model": lambda leaf: with_missing(model("Model", item=or_missing(leaf), absent=or_missing(leaf))),
    "missing in a dataclass": lambda leaf: with_missing(
        dataclasses.make_dataclass("Record", [("item", *or_missing(leaf)), ("absent", *or_missing(leaf))])
    ),
    "class variable": with_class_variable,
    "bare": lambda leaf: Shape(leaf, lambda value: value, lambda value: value),
    "list": lambda leaf: Shape(list[leaf | None], lambda value: [None, value], lambda value: value[1]),
    "dict": lambda leaf: Shape(dict[str, leaf], lambda value: {"a": value}, lambda value: value["a"]),
    "dataclass": lambda leaf: holder(dataclasses.make_dataclass("Record", [("item", leaf)])),
    "struct": lambda leaf: holder(msgspec.defstruct("Struct", [("item", leaf)], array_like=True)),
    "model": lambda leaf: holder(model("Model", item=(leaf, ...))),
    "union in a model": tagged_union,
    "untyped dict": lambda _: Shape(dict[str, Any], lambda value: {"a": [value]}, lambda value: value["a"][0]),
    "untyped in a dataclass": lambda _: holder(dataclasses.make_dataclass("Record", [("item", Any)])),
    "untyped in a model": lambda _: holder(model("Model", item=(Any, ...))),
}

REFUSAL = re.compile("would|cannot be encoded|depends on|whole number|not registered")

BARE = ("bare", "topic")

MAPPINGS = ("dict", "frozendict", "frozendict as a mapping", "extra items", "closed")

ROUTES = ("argument", "result", "state", "map", "job", "step", "signal", "topic")


def meaning_of(value):
    """All that a program can observe of a value. Equal datetimes may have other zones, and so other next days."""
    if isinstance(value, dt.datetime | dt.time):
        base = dt.datetime if isinstance(value, dt.datetime) else dt.time
        is_named = isinstance(value.tzinfo, ZoneInfo)
        fold = value.fold if value.tzinfo is None else 0  # in a zone, the offset shows it
        return base, base.isoformat(value), is_named and value.tzinfo.key, fold
    if isinstance(value, pydantic.SecretStr):
        return type(value), value.get_secret_value()
    return type(value), repr(value), getattr(value, "__dict__", None)


@cache
def kind_of(leaf, shape_name):
    """A grain that passes values of one type along each route, and the class of its messages."""
    shape = SHAPES[shape_name](leaf)
    annotation, name = shape.annotation, re.sub(r"\W", "", f"{leaf.__name__} {shape_name}".title())

    class Keeper(Grain, kind=name, transactional=True):
        given, got = None, None
        value = State(annotation, default=None)
        entries = StateMap(str, annotation)

        async def take(self, value: annotation) -> None:
            Keeper.got.put_nowait(value)

        async def give(self) -> annotation:
            return Keeper.given

        async def store(self, route: str) -> None:
            if route == "state":
                self.value.value = Keeper.given
            elif route == "map":
                await self.entries.put("a", Keeper.given)
            else:
                await self.outbox.call(self.context.cluster.grain(Keeper, "other").take, Keeper.given)
            self.context.deactivate()

        async def load(self, route: str) -> None:
            Keeper.got.put_nowait(self.value.value if route == "state" else await self.entries.get("a"))

        @workflow
        async def step(self) -> None:
            Keeper.got.put_nowait(await workflow.step("give", give))

        @workflow
        async def wait(self) -> None:
            Keeper.got.put_nowait(await workflow.wait("value", annotation))

    async def give() -> annotation:
        return Keeper.given

    if shape_name == "bare" and leaf in (dt.datetime, dt.time):
        message = None
    elif "model" in shape_name:
        message = model(f"{name}Message", content=(annotation, ...))
    else:
        message = dataclasses.make_dataclass(f"{name}Message", [("content", annotation)])
    return Keeper, shape, message


async def passed(cluster, kind, message, route, value, identity):
    """The value that arrives. Raises if the route refuses it."""
    kind.given, kind.got = value, asyncio.Queue()
    grain = cluster.client.grain(kind, identity)
    match route:
        case "argument":
            await grain.take(value)
        case "result":
            return await grain.give()
        case "state" | "map":
            await grain.store(route)
            await grain.load(route)
        case "job":
            await grain.store(route)
        case "step":
            run = await grain.step.start()
            while kind.got.empty():
                if (status := await run.status()).state == "blocked":
                    raise DbgrainsError(status.problem)
        case "signal":
            await (await grain.wait.start()).signal("value", value)
        case "topic":

            async def listen(context):
                kind.got.put_nowait(context.message if message is None else context.message.content)

            await cluster.members[0].subscribe(identity, listen)
            await cluster.client.publisher().publish(identity, value if message is None else message(content=value))
    return await asyncio.wait_for(kind.got.get(), 30)


def is_local(value):
    return isinstance(value.tzinfo, ZoneInfo) or bool(value.utcoffset())


def text_of(value, route):
    if route == "signal" and getattr(value, "fold", 0) and value.tzinfo is None:
        return value.isoformat(timespec="microseconds") + "00095571"
    return value.isoformat() if isinstance(value, pendulum.DateTime) else msgspec.to_builtins(value)


def expected_of(drawn, shape_name, route):
    """The meaning of the value that must arrive, or None if the route must refuse it."""
    is_untyped, is_stored = "untyped" in shape_name, route in ("state", "map", "step")
    value = drawn.value if isinstance(drawn, Refused) else drawn
    if isinstance(drawn, Refused) or (is_untyped and isinstance(value, pydantic.SecretStr | re.Pattern)):
        return None
    is_subclass = isinstance(value, pendulum.DateTime)
    if is_subclass and ((is_untyped and is_stored and "model" not in shape_name) or (shape_name, route) == BARE):
        return None
    if isinstance(value, pydantic.SecretStr) and shape_name in MAPPINGS and route == "signal":  # it has no type
        return None
    if not is_untyped:
        return meaning_of(value)
    if isinstance(value, Tagged):
        return None if is_stored and "model" not in shape_name else meaning_of(dict(value))
    is_json = route == "topic" and "model" in shape_name
    if isinstance(value, dt.datetime) and value.tzinfo is not None and not is_json:
        return None if route == "topic" and is_local(value) else meaning_of(value)
    if isinstance(value, BECOME_TEXT):
        return None if is_stored else meaning_of(text_of(value, route))
    return meaning_of(value)


def is_supported(leaf, shape_name):
    return (leaf is not re.Pattern or "model" in shape_name) and (leaf, shape_name) != (Tagged, "union in a model")


@pytest.mark.timeout(600)
@pytest.mark.parametrize("count", thorough_after_first([40, 2000]))
async def test_value_comes_back_the_same_or_is_refused(count, seed):
    draw = random.Random(seed)
    types = [(leaf, name) for leaf in [*LEAVES, *[dt.datetime] * 8] for name in SHAPES if is_supported(leaf, name)]
    examples = [draw.choice(types) for _ in range(count)]
    used = [kind_of(*one) for one in dict.fromkeys(examples)]
    kinds, messages = [kind for kind, _, _ in used], [message for _, _, message in used if message]

    wrong = []
    async with cluster_of(1, kinds=kinds, messages=messages, client=True, topics=True, config=PATIENT) as cluster:
        for number, (leaf, shape_name) in enumerate(examples):
            kind, shape, message = kind_of(leaf, shape_name)
            drawn, route = LEAVES[leaf](draw), draw.choice(ROUTES)
            value = drawn.value if isinstance(drawn, Refused) else drawn
            try:
                came = await passed(cluster, kind, message, route, shape.wrap(value), str(number))
                found = meaning_of(shape.unwrap(came))
            except DbgrainsError as error:
                found = None if REFUSAL.search(str(error)) else error
            if found != expected_of(drawn, shape_name, route):
                wrong.append(f"{value!r} in {shape_name} as {route}: {found!r}")

    assert not wrong, "\n".join(wrong[:20])
