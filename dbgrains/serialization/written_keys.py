"""Gives stored data the keys that the current classes write, so that it can be compared with their output."""

from contextlib import suppress
from functools import lru_cache
from typing import Any

from dbgrains.serialization import pydantic_api as api
from dbgrains.serialization.aliases import has_aliases, rewritten, with_aliases
from dbgrains.serialization.model_reader import PydanticRoot
from dbgrains.serialization.models import Model
from dbgrains.serialization.name_fallback import fields_by_name
from dbgrains.serialization.nodes import NODES_MAX, Node
from dbgrains.serialization.records import Record
from dbgrains.serialization.references import NO_CALLER, in_name_of


def with_written_keys(tree: Node, plain: Any) -> Any:
    """Return `plain`, with each field only under the key that is written.

    Another of its keys would otherwise be kept as an unknown field, and its stale value would be read by a version of
    the class that prefers that key. A name that loading ignores stays, because an older version may still use it.
    """
    return rewritten(tree, plain, _change, _has_other_keys)


@lru_cache(maxsize=NODES_MAX)
def _has_other_keys(tree: Node) -> bool:
    """True if a field in this type can be read from another key than the one that is written."""
    fields = (field for node in tree.walk() if isinstance(node, Model | Record) for field in node.fields if field.info)
    return has_aliases(tree) or any(key != field.keys[0] for field in fields for key in api.plain_aliases(field.info))


def _change(position: Node, node: Node, plain: Any) -> Any:
    if not position.in_model and has_aliases(position) and (root := _root_of(position, node)) is not None:
        plain = _with_names_moved(root, plain)
    if isinstance(node, Model) and node.is_root:
        return plain
    return _with_one_key_per_field(node, plain) if isinstance(node, Model | Record) and type(plain) is dict else plain


@lru_cache(maxsize=NODES_MAX)
def _root_of(position: Node, node: Node) -> PydanticRoot | None:
    """The node at `position` that passes the data of `node` to pydantic."""
    roots = (part for part in position.walk(into_models=False) if isinstance(part, PydanticRoot))
    return next((root for root in roots if node in root.alternatives), None)


def _with_names_moved(root: PydanticRoot, plain: Any) -> Any:
    """Move the fields that loading reads by name, or all of them if the data does not load."""
    moved = set(fields_by_name(root.inner, plain))
    if not moved:
        return plain
    with suppress(Exception):  # a validator may raise anything
        moved = in_name_of(NO_CALLER, root.validate_with_names, plain).moved
    return with_aliases(root.inner, plain, moved)


def _with_one_key_per_field(node: Model | Record, plain: dict[Any, Any]) -> dict[Any, Any]:
    result, written = dict(plain), {field.keys[0] for field in node.fields}
    for field in node.fields if node.in_model else ():
        if field.info is not None and len(field.keys) == 1:
            key = field.keys[0]
            aliases = [alias for alias in api.plain_aliases(field.info) if alias == key or alias not in written]
            if values := [result.pop(alias) for alias in (*aliases, key) if alias in result]:
                result[key] = values[0]  # the one that pydantic reads
    return result
