"""Line: one grain in the output of `get`, and in the input of `put`."""

from decimal import Decimal
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from dbgrains.errors import DbgrainsError
from dbgrains.model.identity import ClusterIdentity, grain_name, read_grain_name
from dbgrains.repair.json_state.mistakes import EXACT_INT_MAX, InvalidJsonError, Mistakes, unknown_name
from dbgrains.repair.json_state.to_json import Json
from dbgrains.repair.put import encode_states
from dbgrains.serialization.deep_values import JSON_LEVELS_MAX
from dbgrains.serialization.nesting import TOO_DEEP, depth_of

_EXAMPLE: Final = '{"grain": "ticket/17", "state": {...}}'


class Digests(msgspec.Struct):
    """What `get` has printed. They cover only the JSON of the line, so they reveal nothing that is masked there."""

    grain: str
    state: dict[str, str]
    """By name, the text of each `StateDigest`."""


class Line(msgspec.Struct, omit_defaults=True):
    grain: str
    version: int
    state: dict[str, Json]
    errors: dict[str, str] = {}
    digests: Digests | None = None


class StateDigest(NamedTuple):
    type_version: str
    """Such as `v2`. An upgrade may give the same JSON another meaning."""
    content: str

    @classmethod
    def of(cls, value: Json, type_version: int) -> StateDigest:
        return cls(f"v{type_version}", digest_of(value))

    @classmethod
    def parse(cls, text: str) -> StateDigest:
        type_version, _, content = text.partition(":")
        return cls(type_version, content)

    def __str__(self) -> str:
        return f"{self.type_version}:{self.content}"


class GivenLine(NamedTuple):
    grain: ClusterIdentity
    version: int
    """0 if the line has none."""
    state: dict[str, Json]
    digests: dict[str, StateDigest] | None
    """None if the line has none, or if they were made for another grain."""

    @property
    def name(self) -> str:
        return grain_name(self.grain.kind, self.grain.identity)


def digest_of(value: Json) -> str:
    """Equal for equal JSON, also after a tool has sorted its keys, or written 1.0 as 1."""
    try:
        canonical = msgspec.json.encode(_decode_with_whole_floats_as_ints(encode_states(value)), order="sorted")
    except UnicodeEncodeError:  # half of a surrogate pair, which `get` never prints
        return ""
    return "x" + blake2b(canonical, digest_size=8).hexdigest()  # so that no tool takes it for a number


def parse_line(line: Json) -> GivenLine:
    """Raises InvalidJsonError with all mistakes."""
    if type(line) is not dict:
        raise InvalidJsonError.at("", f"expected an object such as {_EXAMPLE}")
    if depth_of(line, JSON_LEVELS_MAX + 1) > JSON_LEVELS_MAX:
        raise InvalidJsonError.at("", TOO_DEEP)
    mistakes, version = Mistakes(), line.get("version")
    for key in line:
        if key not in Line.__struct_fields__:
            mistakes.add(key, unknown_name(key, Line.__struct_fields__, "a key of a line"))
    if version is not None and (type(version) is not int or not 0 <= version < 2**63):
        mistakes.add("version", "expected the number from `state get`, or no version for a new grain")
    if type(line.get("state")) is not dict:
        mistakes.add("state", "expected an object with the grain's states by name")
    grain = None
    with mistakes:
        grain = _parse_grain(line.get("grain"))
    mistakes.raise_all()
    assert grain is not None
    return GivenLine(grain, version or 0, line["state"], _parse_digests(line.get("digests"), grain))


def _parse_grain(name: Json) -> ClusterIdentity:
    try:
        return ClusterIdentity(*read_grain_name(name if type(name) is str else ""))
    except DbgrainsError as error:
        raise InvalidJsonError.at("grain", str(error)) from None


def _parse_digests(digests: Json, grain: ClusterIdentity) -> dict[str, StateDigest] | None:
    """A tool with one table for all lines gives each line the keys of the others, as nulls."""
    if digests is None:
        return None
    if type(digests) is not dict or type(digests.get("state")) is not dict:
        raise InvalidJsonError.at("digests", "expected the object from `state get`, unchanged, or none")
    if digests.get("grain") != digest_of(grain_name(grain.kind, grain.identity)):
        return None
    return {name: StateDigest.parse(text) for name, text in digests["state"].items() if type(text) is str}


def _whole_float_as_int(text: str) -> float:
    """jq 1.6 prints 1.2345678901234566e17 as 123456789012345660, although the float's exact value ends in 664."""
    number = float(text)
    if not number.is_integer():
        return number
    return int(number) if abs(number) <= EXACT_INT_MAX else int(Decimal(repr(number)))


_decode_with_whole_floats_as_ints: Final = msgspec.json.Decoder(float_hook=_whole_float_as_int).decode
