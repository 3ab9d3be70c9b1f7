"""The limit on nested lists and dicts in messages, and in JSON from outside the cluster.

It applies where no type describes them, as under `Any`. A recursive type, such as a tree of dataclasses, may be as deep
as Python's stack allows.
"""

from contextlib import suppress
from itertools import chain
from typing import Any, Final

from dbgrains.serialization.classes import MAPPINGS
from dbgrains.serialization.nodes import Entries, Items, Node, Untyped

DEPTH_MAX: Final = 64

PAST_THE_LIMIT: Final = f"its lists and objects are nested deeper than {DEPTH_MAX} levels. Flatten them"

TOO_DEEP: Final = "it is nested too deeply. Flatten it, for example into a list of items that name their parents"
"""For a value that exhausts the stack."""

_CONTAINERS: Final = frozenset({*MAPPINGS, list, tuple})

_AS_BRACKETS: Final = bytes.maketrans(b"{}", b"[]")
_NOT_STRUCTURE: Final = bytes(byte for byte in range(256) if byte not in b'[]{}"')


def depth_of(plain: object, most: int) -> int:
    """The levels of dicts, lists and tuples in `plain`, up to `most`. A scalar has none, and `[[1]]` has two."""
    depth = 0
    level: list[Any] = [plain] if type(plain) in _CONTAINERS else []
    while level and depth < most:
        parts = chain.from_iterable(item.values() if type(item) in MAPPINGS else item for item in level)
        depth, level = depth + 1, [part for part in parts if type(part) in _CONTAINERS]
    return depth


def is_json_deeper(text: bytes, levels: int) -> bool:
    """True if well-formed JSON has more levels of arrays and objects. Much faster than a walk of its value."""
    if len(text) <= 2 * levels:
        return False
    if b"\\" in text:
        text = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    structure = text.translate(_AS_BRACKETS, _NOT_STRUCTURE).replace(b'""', b"")
    brackets = b"".join(structure.split(b'"')[::2])  # those outside strings
    while brackets and levels:
        brackets, levels = brackets.replace(b"[]", b""), levels - 1
    return bool(brackets)


def is_past_the_limit(node: Node, value: object) -> bool:
    """True if an untyped position of `value` has more than `DEPTH_MAX` levels. A `dict[str, Any]` is the first one."""
    pending = [(node, value)] if any(isinstance(part, Untyped) for part in node.walk()) else []
    seen = {id(value)}  # a validator may link children to their parents
    for declared, part in pending:  # grows during the loop
        with suppress(RecursionError):  # a union of a recursive alias, which is typed
            resolved = declared.resolved(part)
            if not _is_plain(resolved):
                inner = {id(item): (child, item) for _, child, item in resolved.parts(part) if id(item) not in seen}
                seen.update(inner)
                pending += inner.values()
            elif depth_of(part, DEPTH_MAX + 1) > DEPTH_MAX:
                return True
    return False


def _is_plain(node: Node) -> bool:
    """True for `Any`, and for a list or dict of it."""
    if isinstance(node, Entries):
        node = node.item
    elif isinstance(node, Items) and not node.is_fixed:
        node = node.items[0]
    return isinstance(node, Untyped)
