"""Generates the function that writes the fields of one class, which is several times faster than a loop over them.

`records` and `models` supply the statements. For a field `added: datetime` of a dataclass, they are the like of:

    try: part = value.added
    except AttributeError: part = ABSENT
    if part is not ABSENT: plain["added"] = node.writer(part)
"""

import datetime
from collections.abc import Callable
from copy import copy
from keyword import iskeyword
from typing import Any, Final

import msgspec

from dbgrains.serialization.nodes import Leaf, Node, Union
from dbgrains.serialization.times import with_offset, with_zone

ABSENT: Final[Any] = msgspec.UNSET

_TIME_NAMES: Final = {"datetime": datetime.datetime, "UTC": datetime.UTC, "ZERO": datetime.timedelta()}


class WriterSource:
    """The body of a function of `value`. It reads each field into the variable `part`, and fills the dict `plain`."""

    def __init__(self, **scope: object) -> None:
        self._lines: list[str] = []
        self._scope: dict[str, Any] = {"ABSENT": ABSENT, "put": put, **_TIME_NAMES, **scope}

    def add(self, *lines: str) -> None:
        self._lines += lines

    def constant(self, value: object) -> str:
        """A new variable that holds `value`. Keys and defaults are never quoted in the source."""
        name = f"constant_{len(self._scope)}"
        self._scope[name] = value
        return name

    def written(self, node: Node) -> str:
        """An expression for `node.written(part)`, which saves the call where that would return `part`."""
        if not node.has_writer:
            return "part"
        if isinstance(node, Union) and len(node.members) == 1:
            return f"None if part is None else {self.written(node.members[0])}"
        call = f"{self.constant(node)}.writer(part)"  # looked up late, because a class may contain itself
        if isinstance(node, Leaf) and node.write in (with_zone, with_offset):
            is_like_utc = "zone.utcoffset(None) == zone.utcoffset(part) == ZERO"  # pydantic parses `Z` to its own class
            is_simple = f"(zone := part.tzinfo) is UTC or (not part.fold if zone is None else {is_like_utc})"
            return f"part if type(part) is datetime and ({is_simple}) else {call}"
        return call

    def assignment(self, keys: tuple[str | int, ...], node: Node) -> str:
        """A statement that writes `part` to its place in `plain`."""
        if len(keys) == 1:
            return f"plain[{self.constant(keys[0])}] = {self.written(node)}"
        return f"put(plain, {self.constant(keys)}, {self.written(node)})"  # an `AliasPath` into nested dicts

    def compile(self, cls: type) -> Callable[[Any], Any]:
        source = "\n    ".join(["def write(value):", *self._lines])
        exec(compile(source, f"<dbgrains writer of {cls.__qualname__!r}>", "exec"), self._scope)
        write: Callable[[Any], Any] = self._scope["write"]
        return write


def is_plain_name(name: str) -> bool:
    """True if source code can have `name` after a dot."""
    return name.isascii() and name.isidentifier() and not iskeyword(name)


def put(plain: Any, keys: tuple[str | int, ...], value: object) -> None:
    """Set `plain[keys[0]][keys[1]]...`. Copies the containers on the path, because they may belong to the sender."""
    key = keys[0]
    if isinstance(key, int):
        plain.extend([None] * (key + 1 - len(plain)))
    if len(keys) > 1:
        existing = plain[key] if isinstance(key, int) else plain.get(key)
        inner = copy(existing)
        if not inner:
            inner = {} if isinstance(keys[1], str) else []
        put(inner, keys[1:], value)
        value = inner
    plain[key] = value
