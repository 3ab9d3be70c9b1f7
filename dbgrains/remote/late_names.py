"""Late names: a class of pydantic's is not complete while a field names a class that was defined after it."""

from __future__ import annotations

from contextlib import suppress
from typing import Any


def is_complete(cls: Any) -> bool:
    """False for the class of a model in which pydantic has not looked up all names."""
    return getattr(cls, "__pydantic_complete__", True) or getattr(cls, "__base__", object) is object


def completed(cls: Any, names: dict[str, Any] | None = None) -> Any:
    """The class of a model, with the types and aliases of those fields that name a class that was defined after it.

    Pydantic looks them up when the class is first used by itself, and not when it is used within another model.
    """
    if not is_complete(cls):
        with suppress(Exception):  # pydantic raises it again when the class is used
            cls.model_rebuild(_parent_namespace_depth=0, _types_namespace=names)
    return cls


def complete_dataclass(cls: Any) -> None:
    """`completed` for a dataclass of pydantic's, and for such bases of a plain one."""
    for one in cls.__mro__:
        if type(vars(one).get("__pydantic_validator__")).__name__ == "MockValSer":  # older versions have no other sign
            from pydantic.dataclasses import rebuild_dataclass

            with suppress(Exception):  # pydantic raises it again when the class is used
                rebuild_dataclass(one, _parent_namespace_depth=0)
