"""Refuses the values that would lose data although msgspec encodes them without an error.

The classes in a value decide. Only a value with a class that can lose data is examined further.
"""

import datetime
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.changes import Cause, changes, warn_of_changes
from dbgrains.serialization.classes import Form, form_of, known, reader_of_field
from dbgrains.serialization.nodes import Node, Timestamp, Untyped, check_attributes
from dbgrains.serialization.object_walk import PLAIN, objects_in
from dbgrains.serialization.pydantic_api import VALIDATORS, is_incomplete, is_secret
from dbgrains.serialization.records import excludable_fields
from dbgrains.serialization.times import needs_text

type TrialCheck = Callable[[object, bytes], None]
"""Takes a value and its bytes."""

_POST_INITS: Final = ("__post_init__", "__attrs_post_init__", "__pydantic_post_init__")

_CONVERTING: Final = VALIDATORS | {"AfterValidator", "Json", "EncodedBytes", "EncodedStr"}
"""The metadata in `Annotated` that may convert a value."""

_TRIAL_BYTES_MAX: Final = 8 * 1024
"""A trial costs about a hundred times as much as the encoding."""


class Unresolved(Untyped):
    """Stands for the part of a tree that cannot be compiled yet, and so may hold any type."""


def known_nodes(tree: Node) -> Iterator[Node]:
    """`walk`, which ends with `Unresolved` at the first class that names one which may not exist yet."""
    with suppress(TypeError, NameError):  # inside a model, those are raised when a value is written
        for node in tree.walk():
            yield node
            if is_incomplete(node.cls):
                break
        else:
            return
    yield Unresolved(Any, tree.mode)


def has_untyped(node: Node) -> bool:
    """True if the tree has an untyped position, or may get one when its forward references are resolved."""
    return any(isinstance(part, Untyped | Timestamp) for part in known_nodes(node))


def check_untyped(plain: object) -> list[Any]:
    """`check_objects` for all objects in a plain form."""
    return check_objects(objects_in([plain]))


def check_objects(found: Iterable[tuple[Any, list[Any]]]) -> list[Any]:
    """Raise TypeError if an object that remains in a plain form would leak or lose data. No annotation has named it.

    Returns the datetimes and times of which msgspec would drop the zone or the fold.
    """
    times: list[Any] = []
    for cls, objects in found:
        if issubclass(cls, datetime.datetime | datetime.time):
            times += [item for item in objects if item.tzinfo is not datetime.UTC and needs_text(item)]
        elif is_secret(cls):
            raise TypeError(
                f"a {cls.__name__} in an untyped position would arrive as clear text; annotate it, or the class that "
                "holds it"
            )
        elif excludable_fields(cls):
            _check_exclusions(cls, objects)
        elif form_of(cls) in (Form.ITEMS, Form.MAPPING):
            for moment in objects:
                check_attributes(moment)
        else:
            known(objects[0])
    return times


def _check_exclusions(cls: type, objects: list[Any]) -> None:
    """Raise TypeError for an excluded field. One that `exclude_if` hides has no data if it is None or empty."""
    for name, info in excludable_fields(cls).items():
        if info.exclude:
            raise _revealed(cls, name, "has `exclude=True`")
        parts = reader_of_field(cls, name)(objects)
        if any(type(part) is not sentinel and part and info.exclude_if(part) for part in parts):
            raise _revealed(cls, name, "is hidden by `exclude_if`")


def _revealed(cls: type, name: str, reason: str) -> TypeError:
    return TypeError(
        f"{cls.__name__}.{name} {reason}, but in an untyped position it would arrive as clear text in a dict; annotate "
        f"the {cls.__name__}, or send a dict without that field"
    )


def check_finite(plain: object) -> None:
    """Raise TypeError for infinity and NaN, which msgspec writes to JSON as null."""
    for cls, objects in objects_in([plain], PLAIN - {float}):
        if cls is float and not all(map(math.isfinite, objects)):
            raise TypeError("JSON has no infinity or NaN; register the class without codec='json'")


def trial_check(node: Node, decode: Callable[[bytes], Any], *, is_result: bool = False) -> TrialCheck | None:
    """The check for the values that only a decoded copy shows to change. None if the classes rule that out.

    A subclass that would lose fields raises TypeError. In a result it logs a warning, because an annotation that names
    the base class is how a method hides those fields, as in FastAPI.

    No type shows whether a validator or `__post_init__` is idempotent. So the first value of such a class is tried too.
    """
    nodes = list(known_nodes(node))
    named = {part.cls for part in nodes if isinstance(part.cls, type) and field_names(part.cls) is not None}
    is_untried = any(map(runs_own_code, nodes))
    reported: set[type] = set()

    @lru_cache(maxsize=256)
    def adds_fields(cls: type) -> bool:
        names = set(field_names(cls) or ())
        return any(names.difference(field_names(base) or ()) for base in named.intersection(cls.__mro__))

    def check(value: object, payload: bytes) -> None:
        nonlocal is_untried
        if is_untried and len(payload) <= _TRIAL_BYTES_MAX:
            is_untried = False
        elif not any(map(type.__subclasses__, named)) or not any(
            adds_fields(cls) and cls not in reported for cls, _ in objects_in([value])
        ):
            return
        try:
            found = [change for change in changes(node, value, decode(payload)) if change.cause is not Cause.UNTYPED]
        except Exception:  # noqa: BLE001 - the receiver rejects an invalid value
            return
        for lost in (change for change in found if change.cause is Cause.MISSING_FIELD):
            if not is_result:
                raise TypeError(
                    f"a {lost.owner.__name__} would lose its field {lost.field!r}, because the annotation names its "
                    "base class; annotate the subclass, or send an instance of the base class"
                )
            reported.add(lost.owner)
        warn_of_changes(found)

    return check if named or is_untried else None


def runs_own_code(node: Node) -> bool:
    """True if decoding runs code that may change the value again."""
    if hooks := getattr(node.cls, "__pydantic_decorators__", None):
        has_own_init = getattr(node.cls, "__pydantic_custom_init__", False)
        if hooks.field_validators or hooks.model_validators or has_own_init:
            return True
    return any(getattr(node.cls, name, None) for name in _POST_INITS) or bool(node.markers & _CONVERTING)
