"""Rejects `items: list[int] = []` on a grain class: it looks like a dataclass field, but the grains share it."""

import re
from collections import deque
from contextlib import suppress
from typing import Final

from dbgrains.errors import ConfigError
from dbgrains.serialization.annotations import resolve_in_class
from dbgrains.util.introspection import annotations_of, attribute_owners

_MUTABLE: Final = (list, dict, set, bytearray, deque)


def check_no_shared_attributes(cls: type) -> None:
    """Raise ConfigError for a mutable collection in the body of `cls`, or in a mixin unless `cls` overrides it."""
    for name, owner in attribute_owners(cls).items():
        value = vars(owner)[name]
        kind = type(value)  # `isinstance` would evaluate a lazy proxy
        if not issubclass(kind, _MUTABLE) or hasattr(kind, "__get__") or _is_shared_on_purpose(cls, owner, name):
            continue
        raise ConfigError(
            f"{owner.__qualname__}.{name}: all grains of {'this class' if owner is cls else cls.__qualname__} in a "
            f"process share this {kind.__name__}. To give each grain its own, declare a `State`, or move it into "
            "`__init__`. To share it, annotate it as `ClassVar`"
        )


def _is_shared_on_purpose(cls: type, owner: type, name: str) -> bool:
    """True for a constant, a declared class variable, and the special attributes of Python and libraries."""
    if name.removeprefix(f"_{owner.__name__.lstrip('_')}__").isupper() or name.startswith("__"):
        return True
    return any(_declares_constant(base, annotations_of(base).get(name)) for base in cls.__mro__)


def _declares_constant(cls: type, annotation: object) -> bool:
    """Annotations are compared as strings, because they may have names that are not defined yet."""
    text = str(annotation)
    with suppress(Exception):  # a string annotation may begin with an alias, as after `import ClassVar as Shared`
        text += f" {resolve_in_class(text.partition('[')[0], cls)}" if isinstance(annotation, str) else ""
    return bool(re.search(r"\b(ClassVar|Final)\b", text))
