"""The journal record of an exception, from which a replay raises an equivalent one.

A record has class names and plain data. Unlike with pickle, reading it imports nothing and calls no constructor of the
application. Attributes that are not plain data, the traceback and the cause are not restored.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

import msgspec

from dbgrains.errors import DbgrainsError, Outcome
from dbgrains.remote.failure import cut_text
from dbgrains.serialization.stored import decode_stored
from dbgrains.util.failure_text import text_of

VALUE_BYTES_MAX: Final = 16_000
"""Larger arguments and attributes are omitted."""


class _Failure(msgspec.Struct, frozen=True):
    classes: list[str]
    """The class and its bases. A replay uses the first one that its process can instantiate."""
    text: str
    args: list[Any] | None
    attributes: dict[str, Any]
    outcome: Outcome | None


class _Printable:
    """A mixin for an exception whose `__str__` or `__repr__` needs an attribute that was not restored."""

    _recorded_text = ""

    def __init_subclass__(cls) -> None:
        """Skip the hook of the application's class, which may register subclasses or require arguments."""

    def __str__(self) -> str:
        with suppress(Exception):
            return super().__str__()
        return self._recorded_text

    def __repr__(self) -> str:
        with suppress(Exception):
            return super().__repr__()
        return f"{type(self).__name__}({self._recorded_text!r})"


def encode_failure(error: Exception) -> bytes:
    args = list(error.args)
    failure = _Failure(
        classes=[_name_of(cls) for cls in type(error).__mro__ if issubclass(cls, Exception)],
        text=cut_text(text_of(error)),
        args=args if _is_plain(args) else None,
        attributes={name: value for name, value in vars(error).items() if _is_plain(value)},
        outcome=error.outcome if isinstance(error, DbgrainsError) else None,
    )
    return msgspec.msgpack.encode(failure)


def decode_failure(record: bytes) -> Exception:
    failure = decode_stored(msgspec.msgpack.Decoder(_Failure), record, "the record of an exception")
    known = {_name_of(cls): cls for cls in subclasses_of(Exception) if not issubclass(cls, _Printable)}
    for cls in filter(None, map(known.get, failure.classes)):
        with suppress(TypeError):  # a class in C that needs other arguments
            return _printable_copy(cls, failure)
    return _copy(Exception, failure)


def has_recorded_class(error: Exception, record: bytes) -> bool:
    """False if `decode_failure` had to use a base class for `error`."""
    return _name_of(type(error)) == msgspec.msgpack.decode(record, type=_Failure).classes[0]


def _printable_copy(cls: type, failure: _Failure) -> Exception:
    """A copy whose text merely differs keeps it, because a journal may have steps with that text as an argument."""
    error = _copy(cls, failure)
    try:
        str(error)
        repr(error)
    except Exception:  # noqa: BLE001  the application's code
        error = _copy(_printable_subclass(cls), failure)
        vars(error)["_recorded_text"] = failure.text
    try:
        getattr(error, "__notes__", None)  # as `traceback` does
    except Exception:  # noqa: BLE001  `__getattr__` delegates to a lost attribute, as in urllib's HTTPError
        vars(error)["__notes__"] = []
    return error


def _copy(cls: type[Exception], failure: _Failure) -> Exception:
    args = [failure.text] if failure.args is None else failure.args
    # The class's own constructor may take other arguments than `args`, so that of its built-in base is used.
    builtin: Any = next(base for base in cls.__mro__ if base.__module__ == "builtins")
    error: Exception = builtin.__new__(cls, *args)
    builtin.__init__(error, *args)
    vars(error).update(failure.attributes)
    if failure.outcome is not None:
        vars(error)["outcome"] = failure.outcome
    return error


@lru_cache(maxsize=1024)
def _printable_subclass(cls: type) -> type[Exception]:
    return type(cls.__name__, (_Printable, cls), {"__module__": cls.__module__, "__qualname__": cls.__qualname__})


def _is_plain(value: object) -> bool:
    with suppress(Exception):  # `==` of the application's objects may raise anything
        payload = msgspec.msgpack.encode(value)
        return len(payload) <= VALUE_BYTES_MAX and bool(msgspec.msgpack.decode(payload) == value)
    return False


def _name_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def subclasses_of(cls: type[Exception]) -> Iterator[type[Exception]]:
    yield cls
    for subclass in cls.__subclasses__():
        yield from subclasses_of(subclass)
