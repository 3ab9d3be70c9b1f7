"""Print one line for each of many random values: its digests, its bytes in each mode, and what they decode to.

The arguments are a seed and a count. It runs on 0.6.0 and on the checkout, so it uses only names that both have.
"""

import dataclasses
import datetime
import logging
import math
import random
import re
import sys
import uuid
from decimal import Decimal
from functools import partial
from hashlib import sha256
from typing import Any

import msgspec
import pydantic
import structlog
from typing_extensions import TypedDict

from dbgrains import Grain
from dbgrains.core.messaging.digest import digest_of
from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.messages import message_codec
from dbgrains.serialization.stable_digest import stable_digest
from dbgrains.workflows.steps.function_step import _signature_of
from tests.unit.serialization.nested_types import AT, LAYERS, LEAVES, Colour, built, seen

STORED = {"is_stored": True, "writes_defaults": True}
MODES = [{}, {"adds_web_form": True}, STORED, STORED | {"is_snapshot": True}]

MOMENTS = [AT, AT.replace(tzinfo=None), AT.replace(tzinfo=datetime.UTC), AT.replace(microsecond=0, tzinfo=datetime.UTC)]

FIELDS = [
    (int, [0, 1, True, 2**64 - 1, 2**64, 2 * 10**19, -(2**63) - 1]),
    (float, [1.5, 1, 1e22, 1e-7, 0.0, -0.0, math.inf, math.nan]),
    (str, ["", "tea", "é\x7f\n😀", "\ud800"]),
    (str | None, [None, "tea"]),
    (bytes, [b"", b"tea"]),
    (Decimal, [Decimal("1.5"), Decimal("1.50")]),
    (Colour, [Colour.RED]),
    (uuid.UUID | str, [uuid.UUID(int=7), "tea"]),
    (datetime.datetime, MOMENTS),
    (datetime.datetime | None, [None, *MOMENTS]),
    (datetime.time, [AT.time(), AT.timetz()]),
    (list[int], [[], [1]]),
    (set[str], [set(), {"a", "b", "c"}]),
    (dict[str, datetime.datetime], [{}, {"b": AT, "a": MOMENTS[2]}]),
    (pydantic.SecretStr, [pydantic.SecretStr("s3")]),
    (Any, [None, {"a": [1]}, (1, AT), [pydantic.SecretStr("s3")]]),
]
"""Annotations, each with some of its values."""


def random_default(draw, values):
    value = draw.choice(values)
    factory = {"default_factory": list if value == [] else lambda: value}
    return draw.choice([{}, factory, {"default": value} if type(value).__hash__ else factory])


def random_model(draw, fields):
    declared, given = {}, {}
    for name, (annotation, values) in fields.items():
        default, alias = random_default(draw, values), draw.choice([None, None, f"{name}'s"])
        declared[name] = annotation, pydantic.Field(alias=alias, exclude=draw.random() < 0.1, **default)
        if not default or draw.random() < 0.4:
            given[alias or name] = draw.choice(values)
    extra = draw.choice(["ignore", "ignore", "allow", "forbid"])
    cls = pydantic.create_model("Model", __config__={"extra": extra, "arbitrary_types_allowed": True}, **declared)
    sent = pydantic.create_model("Subclass", __base__=cls, level=(int, 1)) if draw.random() < 0.2 else cls
    value = sent(**given, **{"more": 1} if extra == "allow" else {})
    name = draw.choice(list(fields))
    if draw.random() < 0.3:  # like a mutation, this leaves the field unset
        vars(value)[name] = draw.choice(fields[name][1])
    elif draw.random() < 0.1:
        del vars(value)[name]
    return cls, value


def random_dataclass(draw, fields):
    declared = [(name, kind, dataclasses.field(**random_default(draw, some))) for name, (kind, some) in fields.items()]
    cls = dataclasses.make_dataclass("Data", declared, kw_only=True, slots=draw.random() < 0.3)
    given = {name: draw.choice(values) for name, (_, values) in fields.items()}
    subclass = dataclasses.make_dataclass("Subclass", [("level", int, 1)], bases=(cls,))
    unrelated = dataclasses.make_dataclass("Unrelated", list(fields))
    incomplete = cls(**given)
    delattr(incomplete, draw.choice(list(fields)))
    return cls, draw.choice([cls(**given)] * 6 + [subclass(**given), unrelated(**given), given, incomplete])


def random_struct(draw, fields):
    options = {name: draw.random() < 0.3 for name in ("tag", "array_like", "omit_defaults")}
    cls = msgspec.defstruct("Struct", [(name, kind, msgspec.UNSET) for name, (kind, _) in fields.items()], **options)
    return cls, cls(**{name: draw.choice(values) for name, (_, values) in fields.items() if draw.random() < 0.9})


def random_typed_dict(draw, fields):
    cls = TypedDict("Entries", {f"{name}'s": kind for name, (kind, _) in fields.items()}, total=False)
    return cls, {f"{name}'s": draw.choice(values) for name, (_, values) in fields.items() if draw.random() < 0.9}


def random_record(draw, depth=2):
    fields = {name: draw.choice(FIELDS) for name in draw.sample("abcdé", draw.randint(1, 4))}
    if depth and draw.random() < 0.5:
        cls, value = random_record(draw, depth - 1)
        fields["inner"] = draw.choice(
            [
                (list[cls], [[value, value]]),
                (cls | None, [None, value]),
                (dict[str, cls], [{"a": value}]),
                (Any, [value]),
            ]
        )
    make = draw.choice([random_model] * 3 + [random_dataclass] * 2 + [random_struct, random_typed_dict])
    try:
        return make(draw, fields)
    except ValueError, TypeError:  # the library rejects this class or value
        return random_record(draw, depth)


def random_nesting(draw):
    leaves = [name for name in LEAVES if name != "patch"]  # which has a random ID
    return built(draw.choice(leaves), *draw.choices(list(LAYERS), k=draw.randint(1, 3))) or random_nesting(draw)


REFUSAL = re.compile(
    "would lose its (field|zone)|would arrive as clear text|have the same encoding|JSON has no infinity"
)
"""The errors for values that the compared release accepted, and changed."""


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except Exception as error:  # noqa: BLE001  both versions must fail alike
        return "Refused" if REFUSAL.search(str(error)) else type(error).__name__


def without_local_times(payload):
    """The compared release writes only the instant of a local time in an untyped position."""

    def read(code, data):
        if code != 3:
            return msgspec.msgpack.Ext(code, bytes(data))
        forms = msgspec.msgpack.decode(data, ext_hook=read)
        return forms[0] if len(forms) == 3 else msgspec.msgpack.Ext(code, msgspec.msgpack.encode(forms))

    return msgspec.msgpack.encode(msgspec.msgpack.decode(payload, ext_hook=read)) if b"0009557" in payload else payload


def round_trip(encode, decode, value):
    payload = without_local_times(encode(value))
    again = without_local_times(encode(value))  # with what the first call has cached
    return payload, again, outcome(lambda: seen(decode(payload)))


def as_value(annotation, value, mode):
    codec = AnnotationCodec(annotation, **mode)
    return round_trip(codec.pack, codec.decode, value)


def as_message(annotation, value, is_json):
    cls = type(value) if isinstance(value, pydantic.BaseModel) else annotation  # a message is sent as its own class
    return round_trip(*message_codec(cls, is_json=is_json), value)


def as_keyed_call(annotation, value):
    class Shop(Grain):
        async def order(self, item: annotation, count: int) -> None: ...

    method = Shop.contract().methods["order"]
    payload = method.arguments.pack((value, 1))
    return method.bytes_call(payload).digest(sha256(without_local_times(payload)).digest())


def as_step(value):
    signature = _signature_of("step", partial(print, value, file=sys.stdout))
    return signature.digest, signature.stable_digest


def outcomes(annotation, value):
    return [
        stable_digest([value], [annotation]),
        stable_digest([value], ignores_generated=True),
        digest_of([value]),
        as_step(value),
        outcome(as_keyed_call, annotation, value),
        *(outcome(as_value, annotation, value, mode) for mode in MODES),
        *(outcome(as_message, annotation, value, is_json) for is_json in (False, True)),
    ]


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    seed, count = map(int, sys.argv[1:])
    draw = random.Random(seed)
    for number in range(count):
        case = random_record(draw) if number % 3 else random_nesting(draw)
        for one in outcomes(*case):
            sys.stdout.write(re.sub(r" at 0x\w+", "", ascii(one)) + "\n")
