"""The format of an exception in a journal or a reply. `recorder` writes it, and `failure_copy` reads it."""

import sys
from contextlib import suppress
from pathlib import PurePath
from types import MemberDescriptorType
from typing import Any, Final

import msgspec

from dbgrains.errors import Outcome

NESTED: Final = 1
"""The MessagePack extension type of an exception in `Details`. Its data is a record."""
ITSELF: Final = 2
"""The extension type of an exception in one of its own attributes, as in the `error_list` of Django's errors."""
TUPLE: Final = 3
"""The extension type of a tuple in `Failure.printed`. Elsewhere, a tuple becomes a list."""
PLACEHOLDER: Final = 4
"""The extension type of an object in `Failure.printed`. Its data is the object's `repr`."""
ENUM: Final = 5
"""The extension type of an IntEnum or StrEnum in `Failure.printed`. Its data is its class's name and its value."""


class Details(msgspec.Struct, frozen=True, omit_defaults=True):
    """The parts of an exception beyond its plain arguments and attributes. They may contain exceptions."""

    args: list[Any] | None = None
    attributes: dict[str, Any] = {}
    slots: dict[str, Any] = {}
    """The attributes outside `__dict__`, such as the `filename` of an OSError."""
    cause: Any = None


class Attribute(msgspec.Struct, frozen=True, array_like=True):
    type_name: str
    """The name of a standard type. Empty if the error's class annotates the attribute."""
    payload: bytes


class Kept(msgspec.Struct, frozen=True):
    """The further parts of a GrainError with `keep_class=True`."""

    script: str
    """The writer's `script_name`."""
    attributes: dict[str, Attribute]


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    classes: list[str]
    """The class and its bases. A replay uses the first one that its process can instantiate."""
    text: str
    args: list[Any] | None
    attributes: dict[str, Any]
    outcome: Outcome | None
    details: Details | None = None
    printed: Details | None = None
    """Values that override `details`, so that the class prints the recorded text."""
    uses_printed: bool = False
    """In the outermost record: whether `printed` applies, there and in the records inside it."""
    kept: Kept | None = None


def name_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def script_name() -> str:
    """The name by which other processes import the file that is `__main__` here, without its package."""
    return PurePath(getattr(sys.modules.get("__main__"), "__file__", None) or "").stem


def slots_of(error: BaseException) -> dict[str, object]:
    values = {}
    for name, slot in slots_in(type(error)).items():
        with suppress(AttributeError):  # it has no value
            values[name] = slot.__get__(error)
    return values


def slots_in(cls: type) -> dict[str, MemberDescriptorType]:
    """The slots that a copy does not get from its arguments."""
    return {
        name: slot
        for base in reversed(cls.__mro__)
        if base not in (BaseException, BaseExceptionGroup)
        for name, slot in vars(base).items()
        if type(slot) is MemberDescriptorType
    }
