"""Generates two releases of a model, of which the second has aliases, and the values that it must load.

Only `StateCodec` is imported from dbgrains, so that released versions can run the same examples.
"""

import copy
import dataclasses
import itertools
import json
import random
import time
import uuid
from typing import Annotated, NamedTuple

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, WrapValidator, field_validator, model_validator
from pydantic.alias_generators import to_camel

from dbgrains.state.encoding.codec import StateCodec

TIMEOUT_MS = 30_000

NAMES = ["unit_cents", "gift_tags", "line_id", "timeout", "address"]

CONVERTERS = ["pops", "adds", "defers", "checks type", "reads clock", "pops from JSON"]

READERS = ["passes", "copies", "strips", "reads", "filters", "normalizes", "derives", "stamps"]

OWN_HOOKS = ["discards", "recognizes"]
"""These apply only in the `before` or `wrap` validator of the line itself."""

CHOICES = {
    "kind": ["model", "model", "model", "dataclass"],
    "extra": ["ignore", "ignore", "allow", "forbid"],
    "is_required": [False, False, True],
    "tidies_in": [None, "after", "post_init", "init"],
    "generates": [None, "uuid", "clock", "coarse clock", "choice"],
    "hook_in": [None, "init", "before", "wrap", "owner init", "owner before", "owner wrap", "field", "annotated"],
    "hook": [*READERS, *OWN_HOOKS, *CONVERTERS],
    "nesting": ["single", "list", "dict"],
    "lines_key": ["all_lines", "allLines"],
    "forwards": [False, False, True],
    "is_enclosed": [False, True],
    "address": [None, "valid"],
    "timeout": [0, 7, 30],  # 30 seconds convert to the default
}


class Example(NamedTuple):
    kind: str
    extra: str
    is_required: bool
    """Whether `unit_cents` lacks a default."""
    tidies_in: str | None
    """The code that assigns all fields after pydantic has read them."""
    generates: str | None
    """The source of a missing `line_id`."""
    hook_in: str | None
    """The code that sees the raw data of a line: in its class, or in the basket that owns it."""
    hook: str
    """What that code does. The `CONVERTERS` turn `timeout` from seconds into milliseconds."""
    nesting: str
    lines_key: str
    """The stored key of the basket's lines. The basket may have had aliases before they did."""
    forwards: bool
    """Whether the code of the basket moves `all_lines` to its alias itself."""
    is_enclosed: bool
    """Whether the basket is inside another model with aliases."""
    address: str | None
    """The old value of a field with the new key `address_v2`."""
    timeout: int


def example_of(seed):
    rng = random.Random(seed)
    example = Example(**{name: rng.choice(values) for name, values in CHOICES.items()})
    if example.kind == "dataclass":
        hook_in = {"init": "owner init", "wrap": "annotated"}.get(example.hook_in, example.hook_in)
        example = example._replace(extra="ignore", hook_in=hook_in, tidies_in=example.tidies_in and "post_init")
        if example.hook == "pops from JSON":  # neither the key nor the dataclass would show a conversion to the default
            example = example._replace(timeout=7)
    if example.hook in OWN_HOOKS and example.hook_in not in ("before", "wrap"):
        example = example._replace(hook="reads")
    if example.extra == "forbid" and example.hook in ("adds", "defers", "pops from JSON"):
        example = example._replace(hook="pops")
    if example.extra != "ignore" and example.hook in ("recognizes", "derives", "stamps"):  # they leave extra keys
        example = example._replace(extra="ignore")
    return example


def expected(example):
    is_converted = example.hook_in and example.hook in CONVERTERS
    line = {
        "unit_cents": 500,
        "gift_tags": ["blue", "red"],
        "line_id": "stored",
        "timeout": example.timeout * (1000 if is_converted else 1),
        "address": ["High Street"] if example.address == "valid" else [],
    }
    if example.hook in OWN_HOOKS:
        line["timeout"] = TIMEOUT_MS
    if example.hook == "recognizes":
        line["gift_tags"] = ["legacy"]
    return [line, line | {"unit_cents": 7}][: 1 if example.nesting == "single" else 2]


def loaded(example):
    """The fields of each line after a load, and after a save and another load."""
    lines = [line | {"timeout": example.timeout} for line in expected(example)]
    for line in lines:
        if example.address != "valid":
            del line["address"]
    basket = {
        example.lines_key: {"single": lines[0], "list": lines, "dict": dict(zip("ab", lines, strict=False))}[
            example.nesting
        ]
    }
    stored = StateCodec("old", dict).encode({"last_basket": basket} if example.is_enclosed else basket)
    codec = StateCodec("new", _root_class(example))
    value = codec.decode(stored)
    saved = codec.encode(value)
    saved = codec.with_unknown_fields(saved, stored) or saved
    return _fields_of(example, value), _fields_of(example, codec.decode(saved))


def _fields_of(example, value):
    basket = value.last_basket if example.is_enclosed else value
    lines = _lines_in(example, basket and basket.all_lines)
    # The converter that reads the clock adds its nanoseconds above the milliseconds.
    return [{name: getattr(line, name) for name in NAMES} | {"timeout": line.timeout % 10**6} for line in lines]


def _lines_in(example, lines):
    if not lines:
        return []
    return [lines] if example.nesting == "single" else list(lines.values() if example.nesting == "dict" else lines)


def _hook(name, line):
    if not isinstance(line, dict):
        return line
    match name:
        case "copies":
            return copy.deepcopy(line)
        case "strips":
            return {key: part.strip() if isinstance(part, str) else part for key, part in line.items()}
        case "reads" if line.get("unitCents", line.get("unit_cents", 0)) < 0 or line.get("timeout", 0) < 0:
            raise ValueError("negative")
        case "filters":
            known = {spell(name) for name in NAMES for spell in (str, to_camel)} | {"timeoutMs", "address_v2"}
            return {key: part for key, part in line.items() if key in known}
        case "normalizes":
            return line | {key: line[key].lower() for key in ("line_id", "lineId") if key in line}
        case "derives":
            return line | {"label": f"{line.get('unitCents', line.get('unit_cents'))} cents"}
        case "stamps":
            return _hook("reads", line) | {"seenAt": time.monotonic_ns()}
        case "discards":
            line.pop("timeout", None)
        case "recognizes" if "timeout" in line:
            return line | {"giftTags": ["legacy"]}
        case "pops" if "timeout" in line:
            line["timeoutMs"] = line.pop("timeout") * 1000
        case "adds" if "timeout" in line:
            return {**line, "timeoutMs": line["timeout"] * 1000}
        case "defers" if "timeoutMs" not in line and "timeout" in line:
            return {"timeoutMs": line["timeout"] * 1000, **line}
        case "checks type" if type(line.get("timeout")) is int:
            line = copy.deepcopy(line)
            line["timeoutMs"] = line.pop("timeout") * 1000
        case "pops from JSON":
            return _hook("pops", json.loads(json.dumps(line)))
        case "reads clock" if "timeout" in line:
            line["timeoutMs"] = line.pop("timeout") * 1000 + time.monotonic_ns() % 10**9 * 10**6
    return line


def _generator(name):
    ticks, colors = itertools.count(), itertools.cycle(["red", "red", "green"])
    return {
        None: str,
        "uuid": lambda: str(uuid.uuid4()),
        "clock": lambda: str(time.monotonic_ns()),
        "coarse clock": lambda: str(next(ticks) // 3),
        "choice": lambda: next(colors),
    }[name]


def _line_class(example):
    generate = _generator(example.generates)

    def tidy(line):
        line.unit_cents = max(0, line.unit_cents)
        line.gift_tags = sorted(line.gift_tags)
        line.line_id = line.line_id or generate()
        line.timeout = max(0, line.timeout)
        return line

    if example.kind == "dataclass":

        @dataclasses.dataclass(kw_only=True)
        class PlainLine:
            unit_cents: int = dataclasses.field(**{} if example.is_required else {"default": 0})
            gift_tags: list[str] = dataclasses.field(default_factory=list)
            line_id: str = dataclasses.field(default_factory=generate)
            timeout: Annotated[int, Field(alias="timeoutMs")] = TIMEOUT_MS
            address: Annotated[list[str], Field(alias="address_v2")] = dataclasses.field(default_factory=list)

            if example.tidies_in:
                __post_init__ = tidy
            if example.hook_in == "before":
                before = model_validator(mode="before")(classmethod(lambda cls, data: _hook(example.hook, data)))

        return PlainLine

    class Line(BaseModel):
        model_config = ConfigDict(alias_generator=to_camel, extra=example.extra)
        unit_cents: int = ... if example.is_required else 0
        gift_tags: list[str] = []
        line_id: str = Field(default_factory=generate)
        timeout: int = Field(TIMEOUT_MS, alias="timeoutMs")
        address: list[str] = Field([], alias="address_v2")

        if "init" in (example.hook_in, example.tidies_in):

            def __init__(self, **data):
                super().__init__(**_hook(example.hook, data) if example.hook_in == "init" else data)
                if example.tidies_in == "init":
                    tidy(self)

        if example.tidies_in == "post_init":

            def model_post_init(self, _):
                tidy(self)

        if example.tidies_in == "after":
            after = model_validator(mode="after")(tidy)
        if example.hook_in == "before":
            before = model_validator(mode="before")(lambda cls, data: _hook(example.hook, data))
        if example.hook_in == "wrap":
            wrap = model_validator(mode="wrap")(lambda cls, data, handler: handler(_hook(example.hook, data)))

    return Line


def _root_class(example):
    def in_lines(lines):
        if example.nesting == "dict":
            return {key: _hook(example.hook, line) for key, line in lines.items()}
        return [_hook(example.hook, one) for one in lines] if example.nesting == "list" else _hook(example.hook, lines)

    def in_basket(data):
        if example.forwards and "all_lines" in data:
            data["allLines"] = data.pop("all_lines")
        return data | {"allLines": in_lines(data["allLines"])} if "allLines" in data else data

    line = _line_class(example)
    if example.hook_in == "annotated":
        line = Annotated[line, WrapValidator(lambda data, handler: handler(_hook(example.hook, data)))]
    lines = {"single": line, "list": list[line], "dict": dict[str, line]}[example.nesting]

    class Basket(BaseModel):
        model_config = ConfigDict(alias_generator=to_camel)
        all_lines: lines | None = None

        if example.hook_in == "owner init":

            def __init__(self, **data):
                super().__init__(**in_basket(data))

        if example.hook_in == "owner before":
            before = model_validator(mode="before")(lambda cls, data: in_basket(data))
        if example.hook_in == "owner wrap":
            wrap = model_validator(mode="wrap")(lambda cls, data, handler: handler(in_basket(data)))
        if example.hook_in == "field":
            field = field_validator("all_lines", mode="before")(lambda cls, data: in_lines(data))

    class Customer(BaseModel):
        model_config = ConfigDict(alias_generator=to_camel)
        last_basket: Annotated[Basket | None, BeforeValidator(lambda data: data or None)] = None

    return Customer if example.is_enclosed else Basket
