"""Finds the parts of a plain form that its annotation leaves open, so that the checks can skip the others.

In `Page(rows: list[Row], meta: dict[str, Any])`, only `meta` is open. In a stored type, so is a dict that has another
class than its annotation, because a subclass may have attributes.
"""

from collections.abc import Sequence
from functools import lru_cache, partial
from itertools import chain
from types import NoneType
from typing import Any

from dbgrains.serialization.classes import COLLECTIONS, MAPPINGS, PartsOf, reader_of_field, reader_of_values
from dbgrains.serialization.losses import has_untyped, known_nodes
from dbgrains.serialization.nodes import NODES_MAX, Container, Entries, Items, Node
from dbgrains.serialization.records import Record


@lru_cache(maxsize=NODES_MAX)
def is_open(node: Node) -> bool:
    """True if a value of this type can have a part that `losses` must check."""
    return has_untyped(node) or (node.mode.is_stored and any(type(part) is Entries for part in known_nodes(node)))


@lru_cache(maxsize=NODES_MAX)
def has_closed_part(node: Node) -> bool:
    """True if `open_parts` can skip more than scalars."""
    return any(isinstance(part, Container | Record) and not has_untyped(part) for part in node.walk(into_models=False))


def open_parts(tree: Node, plain: object) -> list[object]:
    """The outermost parts that need a check. It handles all objects of one position at a time. Encode `plain` first."""
    found: list[object] = []
    todo = [(tree, [plain])]
    for position, column in todo:  # grows during the loop
        if classes := set(map(type, column)) - {NoneType}:
            steps = _steps_from(position, *classes) if len(classes) == 1 else None
            if steps is None:
                found += column
            elif steps:
                objects = [item for item in column if item is not None]
                todo += [(inner, list(parts_of(objects))) for inner, parts_of in steps]
    return found


@lru_cache(maxsize=NODES_MAX)
def _steps_from(position: Node, cls: type) -> Sequence[tuple[Node, PartsOf]] | None:
    """The ways to the open children of a `cls`. None if it must be checked whole, as after a conversion to a dict."""
    if position.in_model or len(position.alternatives) != 1 or not has_closed_part(position):
        return None
    [node] = position.alternatives
    steps: list[tuple[Node, PartsOf]]
    if isinstance(node, Entries) and cls in MAPPINGS:
        steps = [(node.key, chain.from_iterable), (node.item, reader_of_values(cls))]
    elif isinstance(node, Items) and node.is_fixed and cls is tuple:
        steps = [(item, partial(_items_at, index)) for index, item in enumerate(node.items)]
    elif isinstance(node, Items) and not node.is_fixed and cls in COLLECTIONS:
        steps = [(node.items[0], chain.from_iterable)]
    elif isinstance(node, Record) and cls is node.cls:
        steps = [(field.node, reader_of_field(cls, field.name)) for field in node.fields]
    else:
        return None
    return [(inner, parts_of) for inner, parts_of in steps if is_open(inner)]


def _items_at(index: int, tuples: list[Any]) -> list[object]:
    return [item[index] for item in tuples if index < len(item)]
