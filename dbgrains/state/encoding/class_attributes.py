"""Rejects `is_blocked = False` in a stored dataclass: it looks like a field, but an assigned value is not stored."""

import dataclasses
from collections.abc import Iterator
from typing import Any

from dbgrains.errors import ConfigError
from dbgrains.serialization.classes import Form, form_of
from dbgrains.serialization.losses import known_nodes
from dbgrains.serialization.message_copy import is_immutable
from dbgrains.serialization.nodes import Node
from dbgrains.serialization.pydantic_api import is_field_info
from dbgrains.util.introspection import annotations_of, attribute_owners


def check_class_attributes(what: str, tree: Node) -> None:
    """Raise ConfigError if a dataclass in the type of the state `what` has such an attribute."""
    classes = (
        node.cls for node in known_nodes(tree) if isinstance(node.cls, type) and dataclasses.is_dataclass(node.cls)
    )
    for cls in classes:
        for name, value in _unannotated_attributes(cls):
            raise ConfigError(
                f"{what}: {cls.__qualname__}.{name} has no annotation, so it is no field, and a value assigned to it "
                f"would not be stored. Write `{name}: {'...' if value is None else type(value).__name__} = ...`. For a "
                "constant, use upper case or `ClassVar`"
            )


def _unannotated_attributes(cls: Any) -> Iterator[tuple[str, object]]:
    """The attributes of the class and its dataclass bases, except constants, descriptors and private ones."""
    annotated = {name for base in cls.__mro__ for name in annotations_of(base)}
    is_assignable = bool(cls.__dictoffset__) and not cls.__dataclass_params__.frozen
    for name, owner in attribute_owners(cls).items():
        if name in annotated or name.startswith("_") or name.isupper() or not dataclasses.is_dataclass(owner):
            continue
        value = vars(owner)[name]
        is_behavior = callable(value) or hasattr(type(value), "__get__")  # such as a nested class, or a property
        kind: type = type(value)
        could_be_field = form_of(kind) is not Form.UNKNOWN or is_field_info(value)  # unlike a logger
        if could_be_field and not is_behavior and (is_assignable or not is_immutable(value)):
            yield name, value
